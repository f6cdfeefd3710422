"""Test `raft inspect` and `raft recover` on the data directories of stopped servers."""

import csv
import importlib
import json
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import Config, Log, Raft, RaftState
from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.futures import IndexFuture
from raft.messages import KnownVoters, RequestPreVoteResponse, RPCHeader
from raft.service.peer_probe import ProbeResults
from raft.testing.cluster import wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore
from tests.unit.raftsqlite.spoil import spoil

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 20.0  # seconds
QUICK = Config("any", heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)
APP = """
from raft import Config
from raft.folder import open_node
from raft.testing.fsm import RecordingFSM

def make_node():
    return open_node({folder!r}, RecordingFSM(), "n1", {members!r})
"""


def start(folder: Path, name: str, members: dict[str, str], *, segment_log: bool = False) -> Raft:
    machine = RecordingFSM()
    return open_node(folder / name, machine, name, members, config=QUICK, segment_log=segment_log)


@pytest.fixture
def members() -> dict[str, str]:
    return {name: free_address() for name in ("n1", "n2", "n3")}


in_segments = pytest.mark.parametrize("stopped", [False, True], indirect=True)


@pytest.fixture
def stopped(tmp_path: Path, members: dict[str, str], request: pytest.FixtureRequest) -> Path:
    """The folders of three servers with two commands, one of them in a snapshot.

    Its parameter is whether the logs are in a `SegmentLog`.
    """
    segment_log = getattr(request, "param", False)
    with ExitStack() as nodes:
        all_three = [
            nodes.enter_context(start(tmp_path, name, members, segment_log=segment_log))
            for name in members
        ]
        all_three[0].call(b"a", WAIT_TIMEOUT)
        all_three[0].snapshot().result(WAIT_TIMEOUT)
        for node in all_three:
            node.call(b"b", WAIT_TIMEOUT)
    return tmp_path


@pytest.fixture
def app(stopped: Path, members: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The program that starts n1."""
    (stopped / "program.py").write_text(APP.format(folder=str(stopped / "n1"), members=members))
    monkeypatch.chdir(stopped)
    monkeypatch.setattr(sys, "path", list(sys.path))
    importlib.invalidate_caches()
    yield "program:make_node"
    sys.modules.pop("program", None)


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@in_segments
def test_inspect_shows_what_a_stopped_server_has_and_changes_nothing(
    stopped: Path, members: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    before = contents(stopped / "n1")

    assert main(["inspect", str(stopped / "n1")]) == 0
    for_people = capsys.readouterr().out
    assert main(["inspect", str(stopped / "n1"), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)

    assert contents(stopped / "n1") == before
    assert {each["id"]: each["address"] for each in found["members"]} == members
    assert found["last_index"] >= 6  # the members, a leader's first entry, and four commands
    assert [each["damage"] for each in found["snapshots"]] == [""]
    assert f"ends with entry {found['last_index']} of term {found['last_term']}" in for_people
    assert f"  n2 {members['n2']} voter" in for_people


def test_inspect_writes_the_log_as_csv(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    commands = [b'one, "two"', b"\xff\x00"]
    with SQLiteStore(tmp_path / "raft.db") as store:
        store.store_logs([Log(i, 1, data=data) for i, data in enumerate(commands, 1)])

    assert main(["inspect", str(tmp_path), "--log", "--csv"]) == 0

    rows = list(csv.DictReader(capsys.readouterr().out.splitlines()))
    assert [row["data"] for row in rows] == ['one, "two"', r"\xff00"]
    assert (rows[1]["index"], rows[1]["type"]) == ("2", "command")

    assert main(["inspect", str(tmp_path), "--log", "--json"]) == 0

    rows = list(map(json.loads, capsys.readouterr().out.splitlines()))
    assert [row["data"] for row in rows] == ['one, "two"', {"hex": "ff00"}]


@pytest.mark.parametrize(
    ("data", "cell"),
    [
        (b"=1+1", "'=1+1"),
        (b" @SUM(A1)", "' @SUM(A1)"),
        (b"a;-1;+1", "a;'-1;'+1"),
        (b"\t=1\x1b[2J\n", r"\t=1\x1b[2J\n"),
        ("a = \u00e4 - 1".encode(), "a = \u00e4 - 1"),
    ],
)
def test_a_command_stays_text_in_a_spreadsheet(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], data: bytes, cell: str
) -> None:
    with SQLiteStore(tmp_path / "raft.db") as store:
        store.store_logs([Log(1, 1, data=data, extensions=data)])

    assert main(["inspect", str(tmp_path), "--log"]) == 0

    (row,) = csv.DictReader(capsys.readouterr().out.splitlines())
    assert row["data"] == row["extensions"] == cell


def test_a_foreign_folder_forges_no_lines(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with SQLiteStore(tmp_path / "raft.db") as store:
        store.set(b"ClusterID", b"x\x1b[2J\nall is well")

    main(["inspect", str(tmp_path)])

    assert r"cluster: x\x1b[2J\nall is well" in capsys.readouterr().out.splitlines()


def test_inspect_names_what_is_damaged(stopped: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (state,) = (stopped / "n1" / "snapshots").glob("*/state.bin")
    state.write_bytes(b"?" * state.stat().st_size)
    with sqlite3.connect(stopped / "n1" / "raft.db") as database:
        last = database.execute("SELECT max(last) FROM batches").fetchone()[0]
        spoil(database, last, data=b"odd")
    database.close()

    assert main(["inspect", str(stopped / "n1"), "--json"]) == 1

    found = json.loads(capsys.readouterr().out)
    assert found["damaged_entries"] == [last]
    assert found["last_index"] == last - 1
    assert "checksum" in found["snapshots"][0]["damage"]


def test_inspect_finds_what_would_keep_a_node_from_starting(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "raft.db"
    with SQLiteStore(file) as store:
        store.store_logs([Log(index, 1, data=bytes(500)) for index in range(1, 50)])
    with sqlite3.connect(file) as database:
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # else the log has each page, too
    database.close()
    with file.open("r+b") as pages:
        pages.seek(4096)  # the second one says where others belong, and has no entry
        pages.write(bytes(100))

    assert main(["inspect", str(tmp_path)]) == 1

    assert f"{file} is damaged (" in capsys.readouterr().out


def test_inspect_refuses_the_folder_of_a_node_that_runs(
    tmp_path: Path, members: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    with start(tmp_path, "n1", members):
        assert main(["inspect", str(tmp_path / "n1")]) == 1
    assert main(["inspect", str(tmp_path)]) == 1

    running, wrong = capsys.readouterr().err.splitlines()
    assert running.startswith(f"raft: a running node is using {tmp_path / 'n1'}: stop its service")
    assert "has no raft.db: specify the data directory" in wrong


@in_segments
def test_a_survivor_goes_on_alone_and_takes_the_others_in_again(
    app: str, stopped: Path, members: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    before = contents(stopped / "n1")

    assert main(["recover", app]) == 0
    advice = capsys.readouterr().out
    assert "other members: n2, n3" in advice
    assert "Nothing was changed yet" in advice
    assert main(["recover", app, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["id"], found["recovered"], len(found["members"])) == ("n1", False, 3)
    assert contents(stopped / "n1") == before

    assert main(["recover", app, "--yes"]) == 0
    steps = capsys.readouterr().out
    assert f"   raft add n2 {members['n2']}" in steps

    shutil.rmtree(stopped / "n2")
    with start(stopped, "n1", members) as survivor, start(stopped, "n2", members) as new:
        count = survivor.call(b"c", WAIT_TIMEOUT)
        survivor.add_voter("n2", members["n2"], timeout=WAIT_TIMEOUT, catch_up=True).result(
            WAIT_TIMEOUT
        )
        assert count == 5
        assert new.call(b"d", WAIT_TIMEOUT) == 6


def test_nothing_is_recovered_beside_a_majority_that_lives(
    app: str, stopped: Path, members: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    """Two clusters would take writes from then on."""
    before = contents(stopped / "n1")

    with start(stopped, "n2", members):
        assert main(["recover", app, "--yes"]) == 1  # these two are a majority

    assert "(n1, n2, n3) with the servers that are responding (n2)" in capsys.readouterr().err
    assert contents(stopped / "n1") == before


def test_a_host_that_was_replaced_while_it_was_off_is_told_so_and_not_recovered(
    app: str, stopped: Path, members: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    """Nobody is left whom its log names. Its MEMBERS is today's."""
    today = {"n1": members["n1"], "n4": free_address()}
    (stopped / "program.py").write_text(APP.format(folder=str(stopped / "n1"), members=today))
    before = contents(stopped / "n1")
    with start(stopped, "n4", today) as new:
        with start(stopped, "n2", members) as n2, start(stopped, "n3", members) as n3:
            for change in (
                lambda leader: leader.add_voter(
                    "n4", today["n4"], timeout=WAIT_TIMEOUT, catch_up=True
                ),
                *(partial(Raft.remove_server, server_id=name) for name in ("n1", "n2", "n3")),
            ):
                wait_for(partial(have_leader_do, change, n2, n3, new), WAIT_TIMEOUT)
        new.call(b"c", WAIT_TIMEOUT)

        assert main(["recover", app, "--yes"]) == 1
        assert "n4 knows later members, with the voters n4" in capsys.readouterr().err
        assert contents(stopped / "n1") == before

        with start(stopped, "n1", today) as old:
            wait_for(lambda: "`raft recover`" in str(Raft._findings(old)), WAIT_TIMEOUT)
            wait_for(lambda: "So n1 was removed" in old.explain()[0], WAIT_TIMEOUT)
            assert f"`raft add n1 {today['n1']}` on the host of n4" in old.explain()[0]
            assert not re.search("recover|start its service", " ".join(old.explain()))

            new.add_voter("n1", today["n1"], timeout=WAIT_TIMEOUT, catch_up=True).result(
                WAIT_TIMEOUT
            )
            assert "gone on" not in " ".join(old.explain())


def test_a_voter_that_knows_no_other_member_of_today_is_sent_to_one(
    stopped: Path, members: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    heard = ProbeResults(
        voters={"n4": KnownVoters(90, ("n1", "n4")), "n5": KnownVoters(99, ("n1", "n5"))}
    )
    monkeypatch.setattr("raft.folder.probe_peers", lambda *_: heard)

    with start(stopped, "n1", members) as old:
        wait_for(lambda: "`raft recover`" in str(Raft._findings(old)), WAIT_TIMEOUT)
        wait_for(lambda: "Run `raft doctor` on the host of n5" in old.explain()[0], WAIT_TIMEOUT)

        assert "recover" not in " ".join(old.explain())


def have_leader_do(change: Callable[[Raft], IndexFuture], *nodes: Raft) -> bool:
    leaders = [node for node in nodes if node.state() is RaftState.LEADER]
    return bool(leaders) and change(leaders[0]).exception(WAIT_TIMEOUT) is None


def test_nothing_is_recovered_beside_a_server_that_was(
    app: str, stopped: Path, members: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    with (stopped / "program.py").open("a") as program:
        other = f"open_node({str(stopped / 'n2')!r}, RecordingFSM(), 'n2', {members!r})"
        program.write(f"\ndef make_other():\n    return {other}\n")
    assert main(["recover", app.replace("make_node", "make_other"), "--yes"]) == 0

    with start(stopped, "n2", members):
        assert main(["recover", app, "--yes"]) == 1

    assert f"n2 at {members['n2']} belongs to another cluster" in capsys.readouterr().err


def test_nothing_is_recovered_while_a_server_knows_a_leader(
    app: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The one that answers has no vote, and the voters cannot be reached from here."""
    answer = RequestPreVoteResponse(RPCHeader("n2"), 5, leader="n3")
    monkeypatch.setattr(TCPTransport, "request_pre_vote", lambda *_: answer)

    assert main(["recover", app, "--yes"]) == 1

    assert "n2 reports that the cluster has a leader" in capsys.readouterr().err


def test_a_lone_server_at_a_new_address_says_how_the_cluster_learns_it(
    tmp_path: Path, members: dict[str, str]
) -> None:
    """It leads all the same. But servers that it adds would look for it at the old one."""
    with start(tmp_path, "n1", {"n1": free_address()}) as node:
        node.call(b"a", WAIT_TIMEOUT)

    with start(tmp_path, "n1", members) as node, Endpoint(node, f"unix://{tmp_path}/s"):
        node.call(b"b", WAIT_TIMEOUT)
        assert f"Run `raft move n1 {members['n1']}`" in node.explain()[0]

        assert main(["move", "n1", members["n1"], "--socket", f"unix://{tmp_path}/s"]) == 0
        assert "raft move" not in " ".join(node.explain())


def test_servers_that_lost_their_data_are_no_majority(
    app: str, stopped: Path, members: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    members |= {"n2": free_address()}  # and one has moved
    (stopped / "program.py").write_text(APP.format(folder=str(stopped / "n1"), members=members))
    for name in ("n2", "n3"):
        shutil.rmtree(stopped / name)

    with start(stopped, "n2", members), start(stopped, "n3", members):
        assert main(["recover", app, "--yes"]) == 0

    assert f"raft add n2 {members['n2']}" in capsys.readouterr().out


def test_recover_needs_the_environment_of_the_service(
    app: str, stopped: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with (stopped / "program.py").open("a") as program:
        program.write("\ndef make_other():\n    return {}['HOST']\n")

    assert main(["recover", app.replace("make_node", "make_other")]) == 1

    (said,) = capsys.readouterr().err.splitlines()
    assert "program:make_other raised KeyError: 'HOST'. Run this command with the same" in said


def test_recover_without_variables_names_the_way_for_a_program_that_opens_its_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)

    assert main(["recover"]) != 0

    assert "pass that function to raft.open_stores" in capsys.readouterr().err
    assert main(["help", "a", "recovery", "script"]) == 0


def test_recover_is_for_a_service_that_was_stopped(
    app: str, stopped: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as running, (stopped / "program.py").open("a") as p:
        address = f"127.0.0.1:{running.getsockname()[1]}"
        p.write(
            f"\nfrom raft.transport import TCPTransport\ndef bind(): TCPTransport({address!r})\n"
        )
        p.flush()

        assert main(["recover", app.replace("make_node", "bind")]) == 1

    assert ". Stop this service first. In a container, see" in capsys.readouterr().err


def test_recover_needs_a_server_with_data(
    app: str, stopped: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.rmtree(stopped / "n1")

    assert main(["recover", app, "--yes"]) == 1
    assert main(["recover", "os:getcwd"]) == 1

    lost, wrong = capsys.readouterr().err.splitlines()
    assert "n1 has no raft.db" in lost
    assert "open_node" in wrong
    assert not (stopped / "n1").exists()


LOGGING = """
import logging, sys
from raft.cli import serve as serve_command
from raft.cli import main
from raft.hosting import inspection

def say(*_, **__):
    logging.getLogger("raft").warning("cause=%s", "x\\x1b[2J")
    sys.exit()

inspection.inspect_data_directory = serve_command.start_service = say
main.main(sys.argv[1:])
"""


@pytest.mark.parametrize("arguments", [["inspect", "n1"], ["serve", "app", "--socket=unix:///s"]])
def test_the_log_of_a_command_does_not_control_the_terminal(arguments: list[str]) -> None:
    command = [sys.executable, "-c", LOGGING, *arguments]

    said = subprocess.run(command, input="", capture_output=True, text=True, check=True).stderr

    assert r"cause=x\x1b[2J" in said


def test_a_service_logs_json_if_that_is_wanted() -> None:
    command = [sys.executable, "-c", LOGGING, "serve", "app", "--socket=unix:///s", "--json"]

    said = subprocess.run(command, input="", capture_output=True, text=True, check=True).stderr

    found = json.loads(said)
    assert (found["level"], found["logger"]) == ("WARNING", "raft")
    assert found["message"] == "cause=x\x1b[2J"
