"""Follow every piece of advice of `raft doctor`, `raft status` and `raft recover` as printed.

Each test causes a problem in a cluster of a user's own state machine, takes the commands from the
printed message, and runs each on the host that the message names. It ends with a healthy cluster
that has every acknowledged write once, except those in a file that the message names. Each runs
both without and with RAFT_RELEASE.
"""

import ast
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import ExactlyOnce, Raft, RaftClient, RaftError
from raft.backup import open_backup
from raft.consensus.disk_loss.incarnations import COMMIT_FLOOR_KEY
from raft.consensus.state import encode_entry_id
from raft.encoding.health import HostDelays
from raft.engine.diagnostics.slow_hosts import DelayMeter
from raft.errors import LogCorruptError, PeerUnreachableError
from raft.hosting import peer_checks
from raft.shared import Shared, SharedMachine
from raft.shared.inspection import list_schedules
from raft.snapshots import FileSnapshotStore
from raft.testing.cluster import wait_for
from raft.transport import TCPTransport
from raft.types import EntryID
from raftsqlite import SQLiteFSM, SQLiteStore
from tests.integration.cli.hosts import QUICK, TIMEOUT, WAIT_TIMEOUT, Ledger

pytestmark = pytest.mark.timeout(120)

ROOT = Path(__file__).parents[3]
# The sources of the messages that the three commands print.
SOURCES = """
    cli/admin.py:status cli/admin.py:NO_SOCKET_MESSAGE cli/doctor.py cli/offline.py cli/recover.py
    engine/diagnostics/*.py consensus/disk_loss/lost_writes.py engine/lifecycle/recovery*.py
    engine/versions/consent.py engine/versions/upgrades.py bootstrap.py folder.py
    engine/versions/sql_coordinator.py engine/determinism/result_comparison.py
    engine/determinism/digest_comparison.py engine/determinism/recovery_check.py
    engine/determinism/replay_check.py hosting/inspection.py hosting/peer_checks.py
    service/folder_check.py service/operations.py:diagnose_socket
    service/peer_probe.py shared/inspection.py
    util/network_errors.py
"""
NEVER_PRINTED = Counter(
    {
        "time_write: doctor": 1,  # doctor ignores this error
        "_warn_of_size: compare": 1,  # only the log has this warning
        "delays_stop: compare": 1,  # the same
    }
)
FOLLOWED = Counter()
COMMAND = re.compile(r"(?:`|^ +)(raft ([a-z]+)[^`\n]*)", re.MULTILINE)


def follows(**commands):
    """Declare, for each function of the sources, the commands in its text that a test runs."""
    FOLLOWED.update(f"{place}: {word}" for place, text in commands.items() for word in text.split())

    def mark(test):
        test.commands = set(" ".join(commands.values()).split())
        return pytest.mark.slow(test)

    return mark


def commands_in(node, place=""):
    """Yield "function or constant: subcommand" for each command in the strings of a syntax tree."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return  # a docstring
    if isinstance(node, ast.FunctionDef):
        place = place or node.name
    elif isinstance(node, ast.Assign) and not place:
        place = ast.unparse(node.targets[0])
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield from (f"{place}: {word}" for _, word in COMMAND.findall(node.value) if word != "help")
    for child in ast.iter_child_nodes(node):
        yield from commands_in(child, place)


def test_every_command_in_a_message_has_a_test_that_follows_it():
    """test_help.py checks the references to `raft help`."""
    named = Counter()
    for pattern, _, only in (source.partition(":") for source in SOURCES.split()):
        paths = list((ROOT / "raft").glob(pattern))
        assert paths, pattern
        for path in paths:
            found = commands_in(ast.parse(path.read_text()))
            named.update(each for each in found if not only or each.startswith(f"{only}:"))

    assert dict(named - NEVER_PRINTED - FOLLOWED) == {}, "add a test with @follows"
    assert dict(FOLLOWED + NEVER_PRINTED - named) == {}, "no message has these commands"


class Message:
    """A message that a command has printed on `host`."""

    def __init__(self, hosts, host, text):
        self._hosts, self.host, self.text = hosts, host, text

    def find(self, word, position=0):
        """Return the host on which to run the subcommand `word`, and the whole command."""
        found = [each for each in COMMAND.finditer(self.text) if each[2] == word]
        assert found, f"no `raft {word}` in: {self.text}"
        start, end = found[position].span()
        sentence = self.text[:start].rpartition(". ")[2] + self.text[end:].partition(". ")[0]
        self._hosts.followed.add(word)
        host = self.host
        if named := re.search(r"host of (n\d)", sentence):
            host = named[1]
        elif re.search("host of (a|another) (member|voter)", sentence):
            host = next(name for name in self._hosts.nodes if self._is_other_voter(name))
        return host, found[position][1]

    def _is_other_voter(self, name):
        members = self._hosts.nodes[name].get_configuration().result()
        return name != self.host and name not in self.subject() and members.has_vote(name)

    def subject(self):
        return re.findall(r"raft (?:add|move|remove) (n\d)", self.text)

    def run(self, *words, position=0):
        """Run commands until they succeed, and return the last one's output."""
        for word in words:
            host, command = self.find(word, position)
            # A removal may take effect although an election has made the command fail.
            output = self._hosts.until(
                host,
                command,
                lambda status, text, word=word: (
                    status == 0 or (word == "remove" and "there is no server" in text)
                ),
            )
        return output

    def ask(self, word, words, host=None):
        """Run a command that leads to the next message, which contains `words`."""
        named, command = self.find(word)
        return message(self._hosts, host or named, words, command)


def message(hosts, host, words, command="raft doctor"):
    """Repeat a command until a line of its output has `words`, and return it with its steps."""
    output = hosts.read(host, words, command)
    # The steps follow the last line of a finding's summary.
    output = re.sub(r"(.+\n)+  1\. ", lambda found: found[0][:-5].replace("\n", " "), output)
    lines = re.sub(r"\n  \d+\. ", " ", output).splitlines()
    return Message(hosts, host, next(line for line in lines if words in line))


@pytest.fixture(autouse=True)
def _prepare(request, hosts, monkeypatch):
    """Add `assert_healthy`, which also checks that the test has run the commands it declares."""
    monkeypatch.setattr("raft.cli.admin._NODE_WAIT_TIMEOUT", TIMEOUT)
    monkeypatch.setattr("raft.cli.admin._POLL_INTERVAL", 0.01)
    monkeypatch.setattr("raft.ipc.departures._PROCESS_EXIT_GRACE", 0.0)
    hosts.followed = set()
    hosts.elsewhere = []  # acknowledged writes that the test has found in a file instead

    def check():
        assert hosts.followed >= request.function.commands
        hosts.write()
        for name, node in hosts.nodes.items():
            assert "Nothing is wrong" in hosts.succeed(name, "raft doctor")
            members = node.get_configuration().result()
            assert {server.id for server in members.servers} == set(hosts.nodes)
            assert sorted(node.query(b"", WAIT_TIMEOUT)) == sorted(
                {*hosts.acknowledged} - {*hosts.elsewhere}
            )

    hosts.assert_healthy = check


def wipe(hosts, *names):
    for name in names:
        shutil.rmtree(hosts.root / name)


def set_aside(hosts, name):
    return (hosts.root / name).rename(hosts.root / f"{name}.old")


def copy_folder(hosts, name):
    shutil.copytree(hosts.root / name, hosts.root / "copy")


def roll_back(hosts, name):
    wipe(hosts, name)
    (hosts.root / "copy").rename(hosts.root / name)


def restart(hosts, *names):
    for name in names:
        hosts.stop(name)
        hosts.start(name)
        hosts.write()


def wait_until_known(hosts, name, after=-1):
    """Wait until the other servers would notice that `name` lost its data, or an epoch."""

    def knows(node):
        notes = node._core.incarnations.records_for_rollback_check(name)
        return any(note.epoch > after for note in notes)

    wait_for(lambda: all(knows(node) for i, node in hosts.nodes.items() if i != name), WAIT_TIMEOUT)


def start_own_node(hosts, name):
    """Start a node that is built with `Raft(...)`, and so knows nothing of MEMBERS."""
    folder = hosts.root / name
    folder.mkdir(exist_ok=True)
    store = SQLiteStore(folder / "raft.db")
    config = replace(QUICK, local_id=name, release=hosts.release)
    transport = TCPTransport(hosts.members[name])
    node = Raft(config, hosts.make_fsm(), store, store, FileSnapshotStore(folder), transport)
    hosts.serve(name, node, store)


@contextmanager
def service(hosts, host, command):
    """Run a command that does not end by itself in a process of its own."""
    hosts.log_in(host)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(ROOT))
        process = subprocess.Popen([sys.executable, "-m", *shlex.split(command)])
    try:
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(WAIT_TIMEOUT)
        finally:
            process.kill()


# ---- membership ----


@follows(_cluster_problems="bootstrap add")
def test_empty_nodes_of_the_application_form_a_cluster_or_join_it(hosts):
    hosts.members = {"n1": free_address(), "n2": free_address()}
    start_own_node(hosts, "n1")
    advice = message(hosts, "n1", "belongs to no cluster yet", "raft status")

    for name, content in re.findall(r"in (\S+\.json), as in (\[.*\])", advice.text):
        Path(name).write_text(content)
    advice.run("bootstrap")
    hosts.write()
    start_own_node(hosts, "n2")
    message(hosts, "n2", "belongs to no cluster yet").run("add")

    hosts.assert_healthy()


@follows(_cluster_problems="add")
def test_a_removed_server_is_added_again(hosts):
    hosts.form()
    name = hosts.followers()[0]
    hosts.succeed(hosts.leader(), f"raft remove {name}")

    # On a busy machine, the server may miss its removal. It then gets the same command from a peer.
    message(hosts, name, "`raft add").run("add")

    hosts.assert_healthy()


@follows(__init__="add", servers_never_added="add")
def test_new_servers_in_members_are_added(hosts):
    hosts.form(1)
    hosts.members["n2"] = free_address()
    hosts.start("n2")
    restart(hosts, "n1")
    message(hosts, "n1", "MEMBERS names n2").run("add")

    for name in ("n3", "n0"):  # the first id tries to form a cluster, and the others wait for it
        hosts.members[name] = free_address()
        hosts.start(name)
        message(hosts, name, "`raft add").run("add")

    hosts.assert_healthy()


@follows(servers_never_removed="remove")
def test_a_server_that_has_left_members_is_removed(hosts):
    hosts.form()
    hosts.stop("n1", "n2", "n3")
    del hosts.members["n3"]
    hosts.start("n1", "n2")

    message(hosts, hosts.followers()[0], "MEMBERS does not list n3").run("remove")

    hosts.assert_healthy()


@follows(describe_missed_changes="add")
@pytest.mark.parametrize("command", ["doctor", "recover"])
def test_a_server_that_was_removed_while_it_was_down_comes_back(hosts, command):
    hosts.form()
    hosts.stop("n3")
    hosts.write()
    hosts.succeed(hosts.leader(), "raft remove n3")
    restart(hosts, hosts.leader())  # it would tell n3 of its removal

    if command == "doctor":
        hosts.start("n3")
    advice = message(hosts, "n3", "The cluster has gone on", f"raft {command}")
    if command == "recover":
        hosts.start("n3")
    advice.run("add")

    hosts.assert_healthy()


@follows()
def test_a_removed_nonvoter_is_told_to_come_back_without_a_vote(hosts):
    hosts.form()
    hosts.members["n4"] = free_address()
    hosts.start("n4")
    hosts.succeed(hosts.leader(), f"raft add n4 {hosts.members['n4']} --nonvoter")
    hosts.read("n4", "this non-voter follows", "raft ping")
    hosts.stop("n4")
    hosts.succeed(hosts.leader(), "raft remove n4")
    restart(hosts, hosts.leader())  # it would tell n4 of its removal
    hosts.start("n4")

    said = hosts.read("n4", "The cluster has gone on", "raft doctor")

    assert "not in a cluster" in said.splitlines()[0]
    assert f"`raft add n4 {hosts.members['n4']} --nonvoter`" in said


@follows(_describe_failing_peer="remove")
def test_a_deleted_host_whose_address_has_passed_to_another_is_removed(hosts):
    hosts.form()
    hosts.members["n4"] = free_address()
    hosts.start("n4")
    hosts.succeed(hosts.leader(), f"raft add n4 {hosts.members['n4']} --nonvoter")
    hosts.stop("n4")
    hosts.members["n5"] = hosts.members.pop("n4")
    hosts.start("n5")

    message(hosts, hosts.leader(), "If n4 is permanently lost").run("remove")

    hosts.succeed(hosts.leader(), f"raft add n5 {hosts.members['n5']} --nonvoter")
    hosts.assert_healthy()


@follows(describe_missed_changes="doctor")
def test_a_server_that_has_missed_a_change_is_sent_to_one_that_knows_it(hosts):
    hosts.form()
    hosts.stop("n3")
    hosts.members["n4"] = free_address()
    hosts.start("n4")
    hosts.succeed(hosts.leader(), f"raft add n4 {hosts.members['n4']}")

    advice = message(hosts, "n3", "The cluster has gone on", "raft recover")
    assert "n3" in advice.ask("doctor", "start its service").text
    hosts.start("n3")

    hosts.assert_healthy()


# ---- addresses ----


def move(hosts, name):
    hosts.stop(name)
    hosts.write()
    hosts.members[name] = free_address()
    hosts.start(name)


@follows(address_problems="move")
def test_a_server_with_a_new_address_is_moved(hosts):
    hosts.form()
    move(hosts, "n3")

    message(hosts, "n3", "and MEMBERS at").run("move")

    hosts.assert_healthy()


@pytest.mark.slow
def test_a_sole_voter_is_moved_on_its_own_host(hosts):
    hosts.form(1)
    hosts.members["n1"] = free_address()
    restart(hosts, "n1")

    message(hosts, "n1", "` on the host of n1").run("move")

    hosts.succeed("n1", "raft doctor")


@follows(advise_on_peer="move")
def test_the_leader_finds_the_new_address_in_members(hosts):
    hosts.form()
    hosts.stop("n1", "n2", "n3")
    hosts.members["n3"] = free_address()
    hosts.start("n1", "n2", "n3")
    hosts.succeed("n1", "raft status")

    advice = hosts.until("n1", "raft doctor", lambda _, text: "raft move n3" in text)
    Message(hosts, "n1", next(t for t in advice.splitlines() if "raft move n3" in t)).run("move")

    hosts.assert_healthy()


@follows(_describe_unheard_leader="doctor move")
def test_a_server_that_its_leader_does_not_reach_is_moved(hosts):
    hosts.form()
    hosts.stop("n3")
    hosts.write()
    hosts.members["n3"] = free_address()
    start_own_node(hosts, "n3")

    advice = message(hosts, "n3", "does not reach n3")
    advice.ask("doctor", "n3 has been missing")
    advice.run("move")

    hosts.assert_healthy()


@follows(election_problems="move")
def test_servers_that_have_all_moved_go_back_and_move_one_by_one(hosts):
    hosts.form()
    hosts.stop("n1", "n2", "n3")
    old, new = hosts.members, {name: free_address() for name in hosts.members}
    hosts.start("n1", "n2", "n3", members=new)

    assert "old addresses again" in message(hosts, "n1", "`raft move` needs a leader").text
    hosts.stop("n1", "n2", "n3")
    hosts.start("n1", "n2", "n3", members=old)
    for name in new:
        hosts.stop(name)
        hosts.write()
        hosts.members[name] = new[name]
        hosts.start(name)
        message(hosts, name, "and MEMBERS at").run("move")
    restart(hosts, "n1", "n2")

    hosts.assert_healthy()


# ---- servers that are down or differ ----


@follows(_ADVICE="doctor", diagnose_socket="serve inspect")
def test_a_stopped_server_is_found_inspected_and_started(hosts):
    # The advice is for host names, and only `localhost` in lower case is known to be none.
    hosts.members = {f"n{i}": free_address().replace("127.0.0.1", "LOCALHOST") for i in (1, 2, 3)}
    hosts.start(*hosts.members)
    hosts.write()
    hosts.settle()
    hosts.stop("n3")
    hosts.write()

    advice = message(hosts, "n1", "on that host").ask("doctor", "no node serves", host="n3")
    assert "n3" in advice.run("inspect")
    with service(hosts, *advice.find("serve")):
        hosts.succeed("n3", "raft status")
        hosts.succeed("n1", "raft doctor")
    hosts.start("n3")

    hosts.assert_healthy()


@follows(_describe_failing_peer="doctor")
def test_a_server_that_refuses_the_leader_is_asked_for_the_reason(hosts, monkeypatch):
    hosts.form()
    leader, (follower, _) = hosts.leader(), hosts.followers()
    transport = hosts.nodes[follower]._core.transport

    with monkeypatch.context() as fault:
        for handler in "heartbeat_handler", "put":
            fault.setattr(
                transport._delivery, handler, lambda rpc: rpc.respond(None, ValueError("never"))
            )
        message(hosts, leader, "log entries: never").ask("doctor", "does not reach")

    hosts.assert_healthy()


@follows(diagnose_socket="doctor")
def test_the_other_hosts_name_the_cause_when_the_leader_has_no_descriptors(hosts, monkeypatch):
    hosts.form()
    leader, (follower, _) = hosts.leader(), hosts.followers()
    endpoint = Path(hosts.socket(leader).removeprefix("unix://"))

    with monkeypatch.context() as leak, socket.socket(socket.AF_UNIX) as deaf:
        leak.setattr(
            "raft.engine.diagnostics.monitor._lacks_descriptors",
            lambda: leader in threading.current_thread().name,
        )
        leak.setattr(hosts.nodes[leader]._core, "admin_request_handler", None)
        working = endpoint.rename("working.sock")
        deaf.bind(str(endpoint))
        deaf.listen()
        advice = message(hosts, leader, "on another host")
        advice.ask("doctor", f"{leader}: This process has no file descriptors", host=follower)
        working.replace(endpoint)

    hosts.assert_healthy()


@follows(NO_SOCKET_MESSAGE="serve")
def test_a_developer_without_a_node_starts_one(hosts):
    hosts.variables = {"RAFT_SOCKET": "", "MEMBERS": "", "HOST": "", "FOLDER": ""}
    hosts.variables["RAFT_TEST_SOCKET"] = f"unix://{hosts.root}/data/raft.sock"

    with service(hosts, *message(hosts, "n1", "give --socket", "raft status").find("serve")):
        assert "Nothing is wrong" in hosts.succeed("n1", "raft doctor")


@follows(_compare_timeouts="config")
def test_different_timeouts_are_made_equal(hosts):
    hosts.form()
    hosts.stop("n3")
    longer = dict.fromkeys(("heartbeat_timeout", "election_timeout", "leader_lease_timeout"), 0.5)
    hosts.start("n3", **longer)
    doctor = "raft doctor " + " ".join(f"--socket {hosts.socket(name)}" for name in hosts.nodes)

    message(hosts, "n1", "election_timeout differ", doctor).run("config")

    assert "differ" not in hosts.run("n1", doctor)[1]
    hosts.assert_healthy()


@follows(_fsm_problems="snapshot")
def test_a_failed_snapshot_is_repeated_on_the_right_host(hosts, monkeypatch):
    hosts.form()
    name = hosts.followers()[0]
    with monkeypatch.context() as patch:
        patch.setattr(Ledger, "snapshot", lambda _: 1 / 0)
        assert hosts.nodes[name].snapshot().exception(WAIT_TIMEOUT)

    message(hosts, hosts.leader(), "The last snapshot").run("snapshot")

    assert hosts.nodes[name].stats()["last_snapshot_index"] != "0"
    hosts.assert_healthy()


@follows(_overdue_backup="backup")
def test_an_overdue_backup_is_taken(hosts):
    hosts.config = replace(QUICK, max_backup_age=3600)
    hosts.form()

    message(hosts, hosts.followers()[0], "no backup").run("backup")

    hosts.assert_healthy()


@follows(_cluster_problems="doctor")
def test_a_leader_that_commits_nothing_points_to_the_disks_of_the_others(hosts, monkeypatch):
    hosts.config = replace(QUICK, commit_stall_timeout=TIMEOUT, disk_stall_timeout=4 * TIMEOUT)
    hosts.form()
    leader, others, is_repaired = hosts.leader(), hosts.followers(), threading.Event()
    with ExitStack() as repair:
        repair.callback(is_repaired.set)
        for name in others:
            hosts.nodes[name]._core.disk.submit("hang", is_repaired.wait)
        hosts.nodes[leader].barrier()

        advice = message(hosts, leader, "committed nothing")
        advice.ask("doctor", "this server's disk takes longer", host=others[0])

    hosts.assert_healthy()


# ---- lost disks ----


@follows(peer_problems="remove add", _ignored_vote="doctor")
def test_a_wiped_voter_that_does_not_ask_for_its_vote_is_rebuilt(hosts, monkeypatch):
    monkeypatch.setattr("raft.consensus.append_entries.wants_vote", lambda _: False)
    hosts.form()
    wait_until_known(hosts, "n3")
    hosts.stop("n3")
    wipe(hosts, "n3")
    hosts.write()
    hosts.start("n3")

    advice = message(hosts, "n3", "Stop no other server", "raft ping")
    advice.ask("doctor", "has lost some or all of its data", host="n1").run("remove", "add")

    hosts.assert_healthy()


@follows(_disk_problems="remove add")
def test_a_voter_that_was_rolled_back_is_rebuilt(hosts):
    hosts.form()
    epoch = hosts.nodes["n3"]._core.epochs
    hosts.stop("n3")
    copy_folder(hosts, "n3")
    hosts.start("n3")
    wait_until_known(hosts, "n3", after=epoch.latest())
    hosts.stop("n3")
    roll_back(hosts, "n3")
    hosts.write()
    hosts.start("n3")

    message(hosts, "n3", "n3 was started on an older copy").run("remove", "add")

    hosts.assert_healthy()


def lose_writes(hosts, on_n1=lambda: None):
    """Let n2 and n3 go on without two writes that only the disk of n1 has. Return those."""
    hosts.form()
    hosts.stop("n1", "n2", "n3")
    copy_folder(hosts, "n3")
    hosts.start("n1", "n3")
    lost = [hosts.write(), hosts.write()]
    hosts.nodes["n1"].call(lost[0].encode(), WAIT_TIMEOUT, operation_id=lost[0])  # a retry
    on_n1()
    term = hosts.nodes["n1"].current_term()
    hosts.stop("n1", "n3")
    roll_back(hosts, "n3")
    hosts.start("n2", "n3")

    def is_past_n1():
        if min(node.current_term() for node in hosts.nodes.values()) > term + 1:
            return True
        hosts.nodes[hosts.leader()].leadership_transfer().exception(WAIT_TIMEOUT)

    wait_for(is_past_n1, WAIT_TIMEOUT)
    hosts.write()
    # A campaign of n1 would reveal the rollback, and leave the cluster without a leader.
    hosts.start("n1", heartbeat_timeout=600, election_timeout=600)
    hosts.read("n1", "Acknowledged writes are lost", "raft status")
    hosts.nodes["n1"]._core.transport.request_pre_vote = drop_request
    hosts.nodes["n1"].reload_config(hosts.nodes["n2"].reloadable_config())
    return lost


def drop_request(*_):
    raise PeerUnreachableError("the test has dropped this request")


def read_manual(hosts, advice):
    return json.loads(hosts.succeed(advice.host, f"{advice.find('help')[1]} --json"))["text"]


def read_lost_writes_page(hosts, advice):
    """Return the steps to which the section "Lost writes" of the advised page leads."""
    section = read_manual(hosts, advice).partition("\n## Lost writes\n")[2].partition("\n## ")[0]
    return read_manual(hosts, Message(hosts, "n2", section))


def repeat_lost_writes(hosts):
    """Run the manual's call on the lost commands in the file that doctor names, and move it."""
    advice = message(hosts, "n2", "saved them in")
    path = Path(re.search(r"saved them in (\S+jsonl)", advice.text)[1])
    steps = read_lost_writes_page(hosts, advice)
    (call,) = re.findall(r"`lost` and the `type` `command`, call `(.*?)`", steps)
    with RaftClient(hosts.socket("n2")) as client:
        for entry in map(json.loads, path.read_text().splitlines()):
            if entry["status"] == "lost" and entry["type"] == "command":
                exec(call, {"client": client, "entry": entry})
    path.rename(hosts.root / path.name)


def back_up_and_rebuild(hosts, lost):
    """Follow the advice for n1 if its snapshot has the lost writes."""
    advice = message(hosts, "n1", "n1 does not follow")
    host, command = advice.find("backup")
    hosts.read(host, "may be stale", command)
    link = re.search(r"\[rebuild it\]\((.*?)\)", read_lost_writes_page(hosts, advice))[1]
    steps = json.loads(hosts.succeed("n2", f"raft help messages.md{link} --json"))["text"]
    steps = steps.replace("n3", "n1")
    steps = Message(hosts, "n2", steps.replace("10.0.0.3:7000", hosts.members["n1"]))
    steps.run("remove")
    hosts.stop("n1")
    set_aside(hosts, "n1")
    hosts.start("n1")
    steps.run("add")

    with open_backup(command.split()[-1]) as (_, reader):
        saved = reader.read().decode(errors="replace")
    assert all(f'"{row}"' in saved for row in lost)


@follows()
def test_lost_writes_are_repeated_once_by_the_loop_of_the_manual(hosts):
    lost = lose_writes(hosts)
    hosts.nodes["n2"].call(
        lost[1].encode(), WAIT_TIMEOUT, operation_id=lost[1]
    )  # its client was first

    repeat_lost_writes(hosts)
    back_up_and_rebuild(hosts, lost)  # n1 took a snapshot at its stop

    hosts.assert_healthy()


@follows()
def test_lost_writes_that_cannot_be_saved_are_kept_until_they_can(hosts):
    obstacle = hosts.root / "n1" / "lost-entries.tmp"
    lost = lose_writes(hosts, obstacle.mkdir)

    message(hosts, "n2", "cannot save them")
    obstacle.rmdir()
    back_up_and_rebuild(hosts, lost)  # n1 took a snapshot at its stop
    hosts.elsewhere = lost

    hosts.assert_healthy()


@follows(describe_lost_writes="backup")
def test_a_server_that_rejects_the_leader_is_backed_up_and_rebuilt(hosts):
    hosts.config = replace(QUICK, trailing_logs=0)

    def compact():
        hosts.nodes["n1"].snapshot().result(WAIT_TIMEOUT)
        wait_for(lambda: not hosts.nodes["n1"]._core.log_store.first_index(), WAIT_TIMEOUT)

    lost = lose_writes(hosts, compact)

    back_up_and_rebuild(hosts, lost)

    hosts.elsewhere = lost
    hosts.assert_healthy()


# ---- recovery ----


def confirm_recovery(hosts, name, command):
    """Run a dry run, and then the command that it asks for. Return the next steps."""
    assert "run this command again with --yes" in hosts.succeed(name, command)
    status, steps = hosts.run(name, f"{command} --yes")
    assert status == 0, steps
    return Message(hosts, name, steps)


def rebuild_from(hosts, steps, *others):
    assert "give that folder another name" in steps.text
    for name in others:
        with suppress(FileNotFoundError):
            set_aside(hosts, name)
    hosts.start(steps.host, *others)
    for position in range(len(others)):
        steps.run("add", position=position)


@follows(election_problems="recover", _next_steps="add")
@pytest.mark.parametrize("are_others_running", [False, True])
def test_the_last_server_with_data_is_recovered(hosts, are_others_running):
    hosts.form()
    for name in ("n2", "n3"):
        wait_until_known(hosts, name)
    hosts.stop("n2", "n3")
    wipe(hosts, "n2", "n3")
    if are_others_running:
        hosts.start("n2", "n3")

    host, command = message(hosts, "n1", "permanently lost").find("recover")
    hosts.stop(*hosts.nodes)
    rebuild_from(hosts, confirm_recovery(hosts, host, command), "n2", "n3")

    hosts.assert_healthy()


def corrupt(hosts, name, row):
    """Change one byte of a command in the store of a stopped server."""
    store = hosts.root / name / "raft.db"
    store.write_bytes(store.read_bytes().replace(row.encode(), row.upper().encode()))


@follows(_incomplete_log="recover")
def test_a_damaged_server_without_a_leader_points_to_the_recovery_of_an_intact_one(hosts):
    hosts.form(2)
    row = hosts.write()
    hosts.settle()
    hosts.crash("n1", "n2")
    corrupt(hosts, "n1", row)
    hosts.start("n1")

    host, command = message(hosts, "n1", "lacks entries").find("recover")
    hosts.stop("n1")
    assert "But its log is damaged" in hosts.run(host, command)[1]
    assert "But " not in hosts.run("n2", command)[1]
    rebuild_from(hosts, confirm_recovery(hosts, "n2", command), "n1")

    hosts.assert_healthy()


@follows()
def test_a_recovery_warns_of_a_server_that_had_not_caught_up(hosts):
    hosts.form(2)
    hosts.stop("n1", "n2")
    with SQLiteStore(hosts.root / "n2/raft.db") as store:
        store.set(COMMIT_FLOOR_KEY, encode_entry_id(EntryID(1, 500)))

    assert "entries up to at least 500 were committed" in hosts.run("n2", "raft recover")[1]


@follows()
def test_one_of_two_voters_is_rebuilt_without_a_removal(hosts):
    hosts.form(2)
    hosts.stop("n2")

    set_aside(hosts, "n2")
    hosts.start("n2")

    hosts.assert_healthy()


@follows()
def test_a_sole_server_with_a_corrupt_entry_is_restored_from_a_backup(hosts):
    hosts.form(1)
    hosts.succeed("n1", "raft backup intact.raft")
    row = hosts.write()
    hosts.crash("n1")
    corrupt(hosts, "n1", row)
    with pytest.raises(LogCorruptError, match="raft help damaged files"):
        hosts.start("n1")
    assert "raft help damaged files" in hosts.run("n1", "raft inspect n1")[1]

    set_aside(hosts, "n1")
    hosts.start("n1")
    hosts.succeed("n1", "raft restore intact.raft --yes")

    hosts.elsewhere.append(row)
    hosts.assert_healthy()


@follows()
def test_a_non_voter_stays_one_after_a_recovery(hosts):
    hosts.form()
    hosts.succeed("n1", "raft demote n3")
    hosts.write()
    hosts.settle()
    assert "this non-voter follows" in hosts.succeed("n3", "raft ping")
    hosts.stop("n1", "n2", "n3")
    wipe(hosts, "n2", "n3")

    rebuild_from(hosts, confirm_recovery(hosts, "n1", "raft recover"), "n2", "n3")

    assert not hosts.nodes["n1"].get_configuration().result().has_vote("n3")
    hosts.assert_healthy()


@follows(_describe_joining="add inspect")
def test_a_second_survivor_joins_the_recovered_server_and_keeps_its_writes(hosts):
    hosts.form()
    hosts.stop("n1")
    hosts.elsewhere = [hosts.write()]
    hosts.stop("n2", "n3")
    wipe(hosts, "n3")
    steps = confirm_recovery(hosts, "n1", "raft recover")  # without a look at n2
    hosts.start("n1")

    advice = message(hosts, "n2", "belongs to another cluster", "raft recover")
    Path.rename(*map(Path, re.search(r"rename (\S+) to (\S+),", advice.text).groups()))
    hosts.start("n2", "n3")
    advice.run("add")
    steps.run("add", position=1)

    assert hosts.elsewhere[0] in advice.run("inspect")
    hosts.assert_healthy()


@follows(check_quorum_lost="doctor")
@pytest.mark.parametrize("words", ["forms a majority", "has a leader"])
def test_a_recovery_that_is_not_needed_leads_to_a_start(hosts, monkeypatch, words):
    hosts.form(3 if "majority" in words else 5)
    hosts.stop("n1")
    hosts.write()
    probe = peer_checks.probe_peers  # a firewall lets this host reach only n2
    monkeypatch.setattr(peer_checks, "probe_peers", lambda *given: probe(*given[:2], given[2][:2]))

    advice = message(hosts, "n1", words, "raft recover")
    hosts.start("n1")
    advice.run("doctor")

    hosts.assert_healthy()


@follows(open_read_only="status backup")
def test_the_folder_of_a_running_node_is_read_through_the_node(hosts):
    hosts.form(1)

    message(hosts, "n1", "a running node is using", "raft recover").run("status", "backup")

    hosts.assert_healthy()


@follows()
def test_a_recovery_is_undone_as_its_message_says(hosts):
    hosts.form()
    hosts.stop("n1", "n2", "n3")
    steps = confirm_recovery(hosts, "n1", "raft recover")
    assert "mv -T" in read_manual(hosts, steps)

    kept = Path(re.search(r"is kept in (\S+)\. ", steps.text)[1])
    (set_aside(hosts, "n1") / kept.name).rename(hosts.root / "n1")
    hosts.start("n1", "n2", "n3")

    hosts.assert_healthy()


@follows()
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change an owner")
def test_a_folder_of_another_user_is_taken_over(hosts):
    hosts.form(1)
    hosts.stop("n1")
    subprocess.run(["chown", "-R", "12345", hosts.root / "n1"], check=True)

    with pytest.raises((OSError, RaftError), match="belongs to user 12345") as refusal:
        hosts.start("n1")
    subprocess.run(shlex.split(re.search("`(chown [^`]*)", str(refusal.value))[1]), check=True)
    hosts.start("n1")

    hosts.assert_healthy()


# ---- durable functions beside the user's state machine ----

TASKS = """
from raft.shared import Shared

shared = Shared()
shared.durable(lambda: 7, name="sell")
shared.durable(lambda: None, name="new year", cron="@yearly")
"""


@pytest.fixture
def shared(hosts):
    hosts.make_fsm = lambda: SharedMachine(Ledger())
    hosts.form(1)
    with closing(Shared(hosts.nodes["n1"], timeout=WAIT_TIMEOUT)) as shared:
        yield shared


def abandon_schedule(shared, name):
    shared.durable(lambda: None, name=name, cron="@yearly")
    with shared.work(1):
        wait_for(lambda: list_schedules(shared._parts, time.time()), WAIT_TIMEOUT)


@follows(_functions_without_workers="work", diagnose_functions="work")
def test_a_worker_is_started_for_a_run_and_a_schedule(hosts, shared):
    Path("tasks.py").write_text(TASKS)
    abandon_schedule(shared, "new year")
    run = shared.durable(lambda: 7, name="sell").start()

    advice = [message(hosts, "n1", words) for words in ("no worker knows", "No worker follows")]
    ((host, command),) = {each.find("work") for each in advice}
    # The cluster cannot know the module, because workers report only the names of functions.
    with service(hosts, host, command.replace("MODULE", "tasks")):
        assert run.result(WAIT_TIMEOUT) == 7
        hosts.assert_healthy()


@follows(diagnose_functions="runs")
def test_a_retired_schedule_is_removed(hosts, shared):
    abandon_schedule(shared, "old year")

    message(hosts, "n1", "No worker follows").run("runs")

    hosts.assert_healthy()


@follows(diagnose_functions="run run", _describe_blocked_key="run run")
@pytest.mark.parametrize("words", ["of sell waits for other code", "for the key"])
def test_a_run_that_waits_for_other_code_is_shown_and_cancelled(hosts, shared, words):
    keyed = shared.durable(lambda order: 1, name="sell").using(key="ada")
    keyed.start(1)
    second = shared.durable(lambda: 2, name="sell").using(key="ada").start()

    with shared.work(1):
        advice = message(hosts, "n1", words)
        assert "sell" in advice.run("run")
        advice.run("run", position=1)

        assert second.result(WAIT_TIMEOUT) == 2
        hosts.assert_healthy()


class Counting(Ledger):
    def apply(self, log):
        super().apply(log)
        return len(self.rows)


class Doubling(Counting):
    def apply(self, log):
        super().apply(log)
        return super().apply(log)


def deploy(hosts, code, *names):
    """Start other code under the same name, after a crash, so that it replays the log."""
    hosts.make_fsm = lambda: ExactlyOnce(code())
    for name in names:
        hosts.crash(name)
        hosts.start(name)
        hosts.write()


class Tripling(Doubling):
    def apply(self, log):
        Counting.apply(self, log)
        return super().apply(log)


@follows(_describe_outvoting="restore")
def test_the_state_of_a_correct_server_that_was_outvoted_is_restored(hosts):
    codes = [Counting, Doubling, Doubling]
    hosts.check_out("wrong")
    hosts.make_fsm = lambda: ExactlyOnce(codes.pop(0)())
    hosts.form()

    advice = message(hosts, "n1", "differs from that of a majority")
    wait_for(lambda: "outvoted-" in hosts.nodes["n1"].stats().get("kept_states", ""))
    hosts.read("n1", "is outvoted, and", "raft status")  # `deploy-node` looks for these words
    for name in ("n2", "n3"):
        hosts.read(name, "(outvoted)", "raft status")
    codes += [Counting] * 3
    hosts.check_out("correct")
    for name in ("n1", "n2", "n3"):
        hosts.stop(name)
        hosts.start(name)
        hosts.succeed(name, "raft ping")
    advice.run("restore")

    hosts.assert_healthy()


@follows(_describe="log", REPAIR_ADVICE="backup restore")
def test_the_state_of_the_only_correct_server_is_restored(hosts):
    codes = [Counting, Doubling, Tripling]
    hosts.check_out("wrong")
    hosts.make_fsm = lambda: ExactlyOnce(codes.pop(0)())
    hosts.form()
    hosts.succeed("n2", "raft snapshot")

    advice = message(hosts, "n1", "had one result on n1, another on n2, another on n3")
    assert "row 0" in advice.run("log")
    advice.run("backup")
    codes += [Counting] * 3
    hosts.check_out("correct")
    for name in ("n1", "n2", "n3"):
        hosts.stop(name)
        hosts.start(name)
        hosts.succeed(name, "raft ping")
    advice.run("restore")

    hosts.assert_healthy()


@follows(_describe="accept")
def test_a_harmless_difference_between_servers_is_accepted(hosts):
    class Unordered(Ledger):
        def apply(self, log):
            super().apply(log)
            return id(self) if len(self.rows) == 1 else None

        def snapshot(self):
            return b"%d" % id(self)

    hosts.make_fsm = lambda: ExactlyOnce(Unordered())
    hosts.form()

    message(hosts, hosts.followers()[0], "had one result").run("accept")

    hosts.assert_healthy()


@follows(describe="backup restore accept")
def test_a_changed_history_is_undone_from_the_copy_that_the_node_has_kept(hosts):
    hosts.make_fsm = lambda: ExactlyOnce(Counting())
    hosts.variables["RAFT_APP"] = f"{__name__}:Counting"
    hosts.form(1)
    deploy(hosts, Doubling, "n1")
    hosts.succeed("n1", "raft snapshot")
    deploy(hosts, Counting, "n1")

    advice = message(hosts, "n1", "has another result")
    advice.run("backup", "restore")
    del hosts.acknowledged[1:]  # the message says that later writes are dropped
    hosts.succeed("n1", "raft doctor")
    advice.run("accept")

    hosts.assert_healthy()


@follows(describe="log accept")
def test_the_writes_between_a_change_and_its_rollback_are_kept(hosts):
    hosts.make_fsm = lambda: ExactlyOnce(Counting())
    hosts.form(1)
    deploy(hosts, Doubling, "n1")
    deploy(hosts, Counting, "n1")

    message(hosts, "n1", "are back").run("log", "accept")

    hosts.assert_healthy()


@follows(slow_hosts="transfer")
def test_a_transfer_takes_the_leadership_from_a_slow_host(hosts, monkeypatch):
    hosts.form()
    slow = hosts.leader()

    def report_delays(meter, seconds):
        core = meter._core
        core.status.delays = HostDelays(processor=0.0, disk=0.2 if core.local_id == slow else 0.001)
        return not core.main_exited.wait(seconds)

    monkeypatch.setattr(DelayMeter, "sleep", report_delays)
    advice = message(hosts, slow, "It leads, so it may slow all hosts down")

    advice.run("transfer")

    assert hosts.leader() != slow
    assert "It leads" not in hosts.read(hosts.leader(), "probably because of its disk")


@follows(_describe_postponement="transfer")
def test_a_transfer_retries_a_migration_after_the_data_was_corrected(hosts, monkeypatch):
    def deploy(*migrations):
        names = ["n1", "n2", "n3"]
        hosts.check_out(f"schema-{len(migrations)}")
        hosts.make_fsm = lambda: ExactlyOnce(
            SQLiteFSM(hosts.root / names.pop(0), add_row, migrations=migrations)
        )

    def add_row(db, command):
        db["rows"].insert({"row": command})

    def needs_two_rows(db):
        assert db["rows"].count >= 2

    monkeypatch.setattr("raft.engine.versions.sql_coordinator._RETRY_FACTOR", 10**6)
    deploy()
    hosts.form()
    hosts.stop("n1", "n2", "n3")
    deploy(needs_two_rows)
    hosts.start("n1", "n2", "n3")
    advice = message(hosts, hosts.leader(), "tries again in")
    hosts.write()

    advice.run("transfer")

    hosts.read("n1", "state machine: version 1", "raft status")
    hosts.succeed("n1", "raft doctor")
