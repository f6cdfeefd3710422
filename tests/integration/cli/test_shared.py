"""Test the `raft shared` and `raft lock` commands."""

import json
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pytest

from raft.cli.main import main
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import RaftError
from raft.shared import Shared, SharedMachine
from raft.shared.client.connection import SharedConnection
from raft.shared.fsm.commands import AcquireLease, DeleteKeys, Enqueue, SetKeys, SetTTL
from raft.status.findings import Finding, Kind
from raft.testing.cluster import Cluster
from tests.integration.cli.hosts import Hosts, Ledger

pytestmark = pytest.mark.slow

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    address = f"unix://{tmp_path}/s"
    with Cluster(1, make_fsm=SharedMachine) as cluster, Endpoint(cluster.leader().node, address):
        yield address


@pytest.fixture
def run(address: str, capfd: pytest.CaptureFixture[str]) -> Run:
    """Run a command; return its exit status, and what it prints."""

    def run(*arguments: str) -> tuple[int, str, str]:
        status = main(["--socket", address, *arguments])
        return status, *capfd.readouterr()

    return run


def test_an_operator_sees_who_has_a_lock_and_frees_it(run: Run, address: str) -> None:
    shared = Shared(address)
    shared.dict("flags").set("dark\n", True)
    shared.dict("raft jobs").set("clean", [500_000, "done", 3600.0])
    lock = shared.lock("report", ttl=1.0).__enter__()

    _, text, _ = run("shared")
    assert "lock/report: " in text
    assert "MainThread" in text
    assert "job clean: done, due 2027-01-15" in text
    found = json.loads(run("shared", "--json")[1])
    assert [row["token"] for row in found["held"]] == [lock.token]
    assert found["jobs"]["clean"]["due"] == 1.8e9

    assert "lock/report is free: 1 holder(s)" in run("shared", "--free", "lock/report")[1]
    while lock.is_held():
        time.sleep(0.01)
    assert run("shared", "dict/flags")[1] == "dark\\n: True\n"
    assert run("shared", "--free", "dict/flags")[0] == 1
    assert run("shared", "queue/mails")[0] == 1


@pytest.mark.parametrize(
    "key",
    [":1:page", "::1", "  two", "k" * 5000, "C:\\new\n", "\x1b[2J", "é"],
    ids=lambda key: ascii(key[:9]),
)
def test_a_key_is_printed_whole_and_can_be_pasted_back(run: Run, address: str, key: str) -> None:
    Shared(address).dict("cache").update({key: 1, "zzz": 2})
    (line,) = (each for each in run("shared", "dict/cache")[1].splitlines() if each != "zzz: 2")

    printed = line.removesuffix(": 1")

    assert printed == key or (printed.isprintable() and not key.isprintable())
    assert json.loads(run("shared", "dict/cache", printed, "--json")[1]) == {key: 1}


def test_long_names_are_printed_whole(run: Run, address: str) -> None:
    shared, name = Shared(address), "n" * 1000
    shared.dict("raft jobs").set(name, [1, "done"])
    shared.durable(lambda: 1, name="sell").using(id=name).start()

    with shared.lock(name):
        text, found = run("shared")[1], json.loads(run("shared", "--json")[1])

    assert text.count(f"lock/{name}: ") == 2  # among the sizes, and with its holder
    assert (found["held"][0]["part"], list(found["jobs"])) == (f"lock/{name}", [name])
    assert name in run("runs", "sell")[1]


def test_a_counter_may_have_any_number_of_digits(run: Run, address: str) -> None:
    Shared(address).counter("big").add(10**5000)

    assert run("shared", "counter/big")[1] == f"1{'0' * 5000}\n"
    assert "0" * 5000 in run("shared", "counter/big", "--json")[1]


def test_all_values_of_a_dict_can_be_shown_as_json(run: Run, address: str) -> None:
    value = [b"\xff", datetime(2026, 1, 2, tzinfo=UTC), Decimal("1.10"), {3}, {b"\1": None, 2: 0.5}]
    Shared(address).dict("all").set("kinds", value)

    assert json.loads(run("shared", "dict/all", "--json")[1]) == {
        "kinds": [{"hex": "ff"}, "2026-01-02T00:00:00+00:00", "1.10", [3], {"01": None, "2": 0.5}]
    }
    assert json.loads(run("shared", "dict/empty", "--json")[1]) == {}


def test_a_command_runs_under_a_lock_and_its_status_counts(run: Run, address: str) -> None:
    program = "import os, sys; print(int(os.environ['RAFT_LOCK_TOKEN']) > 0); sys.exit(3)"

    assert run("lock", "report", "--", sys.executable, "-c", program)[:2] == (3, "True\n")
    with Shared(address).lock("report"):
        status, _, errors = run("lock", "report", "--wait", "0", "--", "true")
        assert (status, "could not acquire report" in errors) == (75, True)
        assert run("lock", "report", "--wait", "0", "--quiet", "--", "true") == (75, "", "")
    assert run("lock", "report", "--", "no-such-command")[0] == 127
    assert run("lock", "report", "--places", "2", "--", "sh", "-c", "kill -TERM $$")[0] == 143


@pytest.mark.parametrize(
    ("line", "printed"),
    [
        ("report -- echo a -- b -q", "a -- b -q"),
        ("report --wait 5 -- echo a --wait 1", "a --wait 1"),
        ("--ttl=30 --pl 2 report -q echo a -x", "a -x"),
        ("report echo a -- b", "a -- b"),
        ("-- -report echo a --json", "a --json"),
        ("-- report -- echo a", "a"),
    ],
)
def test_the_command_gets_its_arguments_as_typed(run: Run, line: str, printed: str) -> None:
    assert run("lock", *line.split()) == (0, f"{printed}\n", "")


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["report", "make", "-q"], "`-q`"),
        (["report", "helm", "upgrade", "--wait"], "`--wait`"),
        (["report", "ls", "--", "-l"], "`--`"),
        (["", "--", "true"], "the name of the lock is empty"),
        (["a\nb", "--", "true"], "the name of the lock has"),
        (["report", "--wait", "nan", "--", "true"], "--wait"),
        (["report", "--kill-after", "-1", "--", "true"], "--kill-after"),
    ],
)
def test_bad_lock_arguments_are_refused_in_one_line(
    words: list[str], named: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["lock", *words])

    (line,) = capfd.readouterr().err.splitlines()
    assert named in line


def test_a_file_that_is_not_executable_differs_from_a_missing_one(run: Run, tmp_path: Path) -> None:
    (tmp_path / "script").write_text("true")

    assert run("lock", "report", "--", f"{tmp_path}/script")[0] == 126
    assert run("lock", "report", "--", f"{tmp_path}/none")[0] == 127
    assert run("lock", "report", "--", "")[0] == 127


NASTY = "x\x1b[2J\nall is well"


@pytest.mark.parametrize("command", ["shared", "status"])
def test_stored_control_characters_are_escaped(run: Run, address: str, command: str) -> None:
    shared = Shared(address)
    shared._parts.apply(SetKeys(f"dict/{NASTY}", {"a": b"\1"}, None, None))
    shared._parts.apply(AcquireLease(f"lock/{NASTY}", b"0 " + NASTY.encode(), 60.0, 1))
    shared.dict("raft jobs").set(NASTY, [1, NASTY])

    _, text, _ = run(command)

    assert r"dict/x\x1b[2J\nall is well: 1" in text
    assert "\x1b" not in text
    assert "\nall is well" not in text


def test_no_answer_or_error_of_a_node_controls_the_terminal(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: RaftClient) -> None:
        raise RaftError(NASTY)

    monkeypatch.setattr("raft.node.find_problems", lambda *_: [Finding(Kind.OTHER, NASTY)])
    monkeypatch.setattr(RaftClient, "history", fail)

    assert r"x\x1b[2J\nall is well" in run("doctor")[1]
    assert r"x\x1b[2J" in run("status")[1]
    assert r"x\x1b[2J" in run("history")[2]


def test_a_job_of_8be7f14_has_no_due_time(run: Run, address: str) -> None:
    Shared(address).dict("raft jobs").set("clean", [20_000, "done"])

    assert "job clean: done, due time unknown" in run("shared")[1]
    assert json.loads(run("shared", "--json")[1])["jobs"]["clean"]["due"] is None


@pytest.mark.parametrize("ttl", [None, 600.0])
def test_freeing_a_queue_requeues_its_leased_items_out_of_their_owners_reach(
    run: Run, address: str, ttl: float | None
) -> None:
    shared = Shared(address)
    mails, other = shared.queue("mails"), shared.queue("mails2")
    mails.put("leased")
    mails.put("waiting")
    other.put("other")
    _, token, key, *_ = shared._parts.apply(AcquireLease("queue/mails", b"owner", ttl, 0))

    with other.take():
        assert json.loads(run("shared", "--free", "queue/mails", "--json")[1]) == {"freed": 1}

    assert not shared._parts.apply(SetTTL("queue/mails", key, token, 0.0))  # a late renewal
    for expected in ("waiting", "leased"):
        with mails.take(wait=0) as work:
            assert work.value == expected
    assert len(mails) == 0


@pytest.mark.parametrize(("failing", "left"), [(Enqueue, 1), (DeleteKeys, 2)])
def test_a_failure_while_freeing_a_queue_loses_no_item(
    run: Run, address: str, monkeypatch: pytest.MonkeyPatch, failing: type, left: int
) -> None:
    shared, apply = Shared(address), SharedConnection.apply
    shared.queue("mails").put("leased")
    shared._parts.apply(AcquireLease("queue/mails", b"owner", None, 0))

    def apply_or_fail(connection: SharedConnection, command: Enqueue | DeleteKeys) -> int:
        if isinstance(command, failing):
            raise RaftError("the node has stopped")
        return apply(connection, command)

    monkeypatch.setattr(SharedConnection, "apply", apply_or_fail)

    assert run("shared", "--free", "queue/mails")[0] == 1
    assert len(shared.queue("mails")) == left


def test_a_missing_quorum_is_named(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.cli.shared._LEADER_TIMEOUT", 0.0)
    hosts.make_fsm = lambda: SharedMachine(Ledger())
    hosts.form(2)
    hosts.crash("n1", "n2")
    hosts.start("n1")

    status, output = hosts.run("n1", "raft shared")

    assert status == 1
    assert "quorum" in output
    assert "`raft doctor`" in output
