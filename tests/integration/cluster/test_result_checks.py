"""Test the comparison of results between servers, and between a server's starts."""

import itertools
import json
import subprocess
import sys
from concurrent.futures import Future
from contextlib import contextmanager

import pytest

from raft import ExactlyOnce
from raft.engine.determinism.result_checks import CHECK
from raft.engine.fsm.runner import FsmRunner
from raft.ipc.node_internals import accept_results
from raft.metrics import InmemSink
from raft.snapshots import FileSnapshotStore
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_all, hand_over, setting, stays_so

pytestmark = pytest.mark.slow


class Users:
    snapshots = 0

    def __init__(self):
        self.names = []

    def apply(self, log):
        self.names.append(self.spell(log.data.decode()))
        return self.result()

    def spell(self, name):
        return name

    def result(self):
        return {"id": len(self.names), "name": self.names[-1]}

    def snapshot(self):
        self.snapshots += 1
        return json.dumps(self.names).encode()

    def restore(self, reader):
        self.names = json.load(reader)


class Lowering(Users):
    def spell(self, name):
        return name.lower()


class Refusing(Users):
    def spell(self, name):
        assert name.islower()
        return name


class Timed(Users):
    clock = itertools.count()

    def result(self):
        return next(self.clock)


class Wider(Users):
    def result(self):
        return super().result() | {"likes": 0}

    def snapshot(self):
        return super().snapshot() + b" "


class Large(Timed):
    def __init__(self):
        super().__init__()
        self.tables = {"pictures": [bytes(17 << 20)]}


class Digesting(Large):
    def digest(self):
        (future := Future()).set_result(repr(self.names).encode())
        return future


class Servers:
    def __init__(self, cluster, wrap, folder):
        self.cluster, self.wrap, self.folder = cluster, wrap, folder

    def add(self, code):
        snapshots = FileSnapshotStore(self.folder / f"n{len(self.cluster.members) + 1}")
        self.cluster.add(snapshots=snapshots, make_fsm=lambda: self.wrap(code()))

    def deploy(self, name, code, *, crash=False):
        member, path = self.cluster[name], self.folder / name / "raft.results"
        before = path.read_bytes()
        self.cluster.stop(member)
        if crash:
            path.write_bytes(before)
        member.make_fsm = lambda: self.wrap(code())
        self.cluster.restart(member)
        self.cluster.followers()
        member.node.read_barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)

    def call(self, command):
        self.cluster["n1"].node.call(command, WAIT_TIMEOUT)
        return self.find(lambda log: log.data == command)[-1]

    def find(self, matches):
        logs = self.cluster["n1"].logs
        wait_for(lambda: logs.last_index() >= self.cluster["n1"].node.applied_index())
        return [i for i in range(1, logs.last_index() + 1) if matches(logs.get_log(i))]

    def finding(self):
        return " ".join(each for each in self.cluster.leader().node.explain() if "result" in each)

    def wait_for_reports(self):
        """A check does not wait for a server that has never reported, which needs another."""
        core = self.cluster.leader().node._core
        wait_for(lambda: sum(bool(each.results) for each in core.peer_reports().values()) == 2)

    def wait_until_judged(self, index):
        records = [member.node._core.fsm.checks.record for member in self.cluster.running()]
        wait_for(lambda: all(each.findings.checked >= index for each in records))
        return [each.findings.disputed for each in records]


@pytest.fixture(params=[ExactlyOnce, lambda fsm: fsm], ids=["sessions", "plain"])
def running(request, tmp_path):
    @contextmanager
    def run(*codes, **settings):
        with Cluster(0, bootstrap=False, configure=setting(**settings)) as cluster:
            servers = Servers(cluster, request.param, tmp_path)
            for code in codes:
                servers.add(code)
            cluster.bootstrap()
            cluster.followers()
            yield servers

    return run


@contextmanager
def diverged(running, wrong=Lowering, right=2, **settings):
    """With one server that is `right`, there is no majority, and so nobody is outvoted."""
    with running(*[Users] * right, wrong, **settings) as servers:
        sides = "n1 and n2, another on n3" if right == 2 else "n1, another on n2"
        servers.call(b"ada")
        servers.expected = f"Entry {servers.call(b'Bob')} had one result on {sides}"
        apply_all(servers.cluster.leader(), [b"later"] * 100)
        wait_for(lambda: servers.expected in servers.finding(), 5)
        yield servers


@pytest.mark.parametrize("wrong", [Lowering, Refusing])
def test_a_difference_is_reported_with_its_entry_and_every_server_takes_calls(
    running, wrong, caplog
):
    with diverged(running, wrong) as servers:
        wait_for(servers.cluster["n3"].node._core.fsm.standby)
        assert all(
            m.node.call(b"cy", WAIT_TIMEOUT)["name"] == "cy" for m in servers.cluster.running()
        )
    assert servers.expected in caplog.text


@pytest.mark.slow
def test_a_gauge_is_raised_while_the_finding_stands(running):
    sink = InmemSink()
    sink.set_gauge = lambda name, value, *_: seen.add((name, value))
    seen = set()
    with diverged(running, metrics=sink):
        wait_for(lambda: ("raft.fsm.resultsDiffer", 1) in seen, 15)


def test_a_finding_survives_snapshots_restarts_and_the_wrong_server_as_leader(running):
    with diverged(running, right=1) as servers:
        for member in servers.cluster.running():
            member.node.snapshot().result(WAIT_TIMEOUT)
            servers.deploy(member.id, Users, crash=True)
        if not servers.cluster["n2"].is_leader():
            hand_over(servers.cluster, servers.cluster["n2"])

        wait_for(lambda: servers.expected in servers.finding())


def restore(servers):
    meta, reader = servers.cluster["n1"].node.snapshot().open()
    with reader:
        servers.cluster.leader().node.restore(meta, reader, WAIT_TIMEOUT)


def make_equal(servers):
    states = [getattr(member.fsm, "fsm", member.fsm) for member in servers.cluster.running()]
    states[1].names[1] = states[0].names[1]


def accept(servers):
    accept_results(servers.cluster.leader().node)


@pytest.mark.parametrize("cure", [restore, make_equal, accept, lambda s: s.deploy("n2", Users)])
def test_a_cure_ends_the_finding(running, cure):
    with diverged(running, right=1) as servers:
        cure(servers)

        wait_for(lambda: not servers.finding())


@pytest.mark.parametrize("codes", [[Timed] * 3, [Digesting] * 3, [Users, Users, Wider]])
def test_a_harmless_difference_is_judged_once_and_not_reported(running, codes):
    with running(*codes) as servers:
        servers.wait_for_reports()
        assert servers.wait_until_judged(servers.call(b"ada")) == [0, 0, 0]

        def is_checked_once():
            return len(servers.find(lambda log: log.extensions == CHECK)) == 1

        stays_so(servers.cluster, "one check", 2, is_checked_once)
        assert not servers.finding()


def test_a_large_state_is_never_serialized_for_a_comparison(running):
    with running(Large, Large, Large) as servers:
        servers.call(b"ada")

        assert "`digest`" in wait_for(servers.finding)
    assert not any(getattr(m.fsm, "fsm", m.fsm).snapshots for m in servers.cluster.members.values())


def test_a_server_that_was_down_is_compared_when_it_returns(running):
    with running(Users, Users, Lowering) as servers:
        servers.cluster.stop(servers.cluster["n3"])
        servers.cluster.followers()
        index = servers.call(b"Bob")
        servers.cluster.restart(servers.cluster["n3"])

        assert f"Entry {index} " in wait_for(servers.finding)


@pytest.mark.parametrize("crash", [False, True])
@pytest.mark.parametrize("code", [Lowering, Refusing])
def test_a_replay_that_changes_a_result_is_reported_until_the_rollback(running, code, crash):
    with running(Users) as servers:
        servers.call(b"ada")
        index = servers.call(b"Bob")
        for _ in range(2):
            servers.deploy("n1", code, crash=crash)
            assert f"entry {index} has another result than n1 had" in servers.finding()

        servers.deploy("n1", Users)
        assert not servers.finding()


def test_after_a_rollback_that_has_worked_no_restore_is_advised(running):
    with running(Users) as servers:
        servers.call(b"Bob")
        servers.deploy("n1", Lowering)
        index = servers.call(b"Eve")
        servers.deploy("n1", Users)

        assert f"are back. But it has acknowledged entry {index} " in servers.finding()
        assert "restore" not in servers.finding()


def test_a_changed_state_in_a_snapshot_stays_reported_until_it_is_accepted(running):
    with running(Users) as servers:
        servers.call(b"Bob")
        servers.deploy("n1", Lowering)
        servers.cluster["n1"].node.snapshot().result(WAIT_TIMEOUT)
        servers.deploy("n1", Users)
        assert "Since a restart" in servers.finding()

        accept(servers)
        servers.deploy("n1", Users)
        assert not servers.finding()


def test_an_accepted_replay_is_what_the_next_one_is_compared_with(running):
    with running(Users) as servers:
        servers.call(b"Bob")
        servers.deploy("n1", Lowering)
        accept(servers)
        servers.deploy("n1", Lowering, crash=True)
        assert not servers.finding()

        servers.deploy("n1", Users)
        assert "Since a restart" in servers.finding()


def test_a_refusal_that_a_replay_carries_out_is_reported_although_it_has_no_result(running):
    class Silent(Users):
        def result(self):
            return None

    with running(Refusing) as servers:
        with pytest.raises(AssertionError):
            servers.call(b"Bob")
        servers.deploy("n1", Silent)

        assert "Since a restart" in servers.finding()


def test_equal_snapshots_do_not_excuse_a_command_that_fails_for_a_field_which_they_lack(running):
    class Forgetful(Users):
        def apply(self, log):
            self.coupons = 1 if log.data == b"create" else self.coupons - 1

    with running(Forgetful) as servers:
        servers.call(b"create")
        servers.cluster["n1"].node.snapshot().result(WAIT_TIMEOUT)
        servers.call(b"redeem")
        servers.deploy("n1", Forgetful)

        assert "snapshots lack a part of the state" in servers.finding()


@pytest.mark.parametrize("running", [lambda fsm: fsm], indirect=True)
@pytest.mark.parametrize("crash", [False, True])
def test_a_machine_that_skips_replayed_commands_by_itself_is_not_reported(running, crash):
    on_disk = {}

    class Skipping(Users):
        def apply(self, log):
            if log.index in on_disk:
                return None
            on_disk[log.index] = log.data
            return int(log.data)

        def snapshot(self):
            return repr(on_disk).encode()

    with running(Skipping) as servers:
        servers.call(b"1")
        with pytest.raises(ValueError, match="invalid literal"):
            servers.call(b"ada")
        servers.deploy("n1", Skipping, crash=crash)

        assert not servers.finding()


@pytest.mark.parametrize("running", [lambda fsm: fsm], indirect=True)
def test_the_first_command_is_no_replay_if_the_fsm_thread_starts_late(running, monkeypatch):
    run = FsmRunner.run

    def run_late(runner, *args):
        wait_for(lambda: runner._log.last_index() >= 3, WAIT_TIMEOUT, "the first command")
        run(runner, *args)

    monkeypatch.setattr(FsmRunner, "run", run_late)
    with running(Users) as servers:
        index = servers.call(b"ada")

        *_, mark, acknowledged = servers.cluster["n1"].node._core.fsm.checks.record.slot(index)
        assert acknowledged == mark != 0


def test_a_machine_that_answers_that_it_has_a_command_is_not_reported_after_a_crash(running):
    on_disk = set()

    class Idempotent(Users):
        def apply(self, log):
            is_new = log.index not in on_disk
            on_disk.add(log.index)
            return is_new

        def snapshot(self):
            return repr(sorted(on_disk)).encode()

    with running(Idempotent) as servers:
        servers.call(b"ada")
        servers.deploy("n1", Idempotent, crash=True)

        assert not servers.finding()


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_replay_that_ignores_an_acknowledged_command_is_reported_after_a_crash(
    running, has_snapshot
):
    class Ignoring(Users):
        def apply(self, log):
            return super().apply(log) if log.data.islower() else False

    with running(Users) as servers:
        servers.call(b"ada")
        if has_snapshot:
            servers.cluster["n1"].node.snapshot().result(WAIT_TIMEOUT)
        servers.call(b"Bob")
        servers.deploy("n1", Ignoring, crash=True)

        assert "Since a restart" in servers.finding()


EXITING = """
import atexit, os, sys, time
from raft import open_node
from raft.transport import InmemTransport

class Timed:
    total = 0

    def apply(self, log):
        self.total += 1
        return time.monotonic_ns()

    def snapshot(self):
        return b"%d" % self.total

    def restore(self, reader):
        self.total = int(reader.read())

pid = os.getpid()
atexit.register(lambda: os.getpid() == pid and print(node.state().name))
node = open_node("data", Timed(), "n1", {"n1": "n1:1"}, transport=InmemTransport("n1:1"))
node.call(b"x", 60)
print(*(each for each in node.explain() if "result" in each), end="", flush=True)
if not os.fork():
    sys.exit()
os.wait()
"""


def test_varying_results_are_no_finding_after_an_exit_without_shutdown(tmp_path):
    command = [sys.executable, "-W", "ignore", "-c", EXITING]

    for _ in range(2):
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=WAIT_TIMEOUT)
        assert (done.stdout, b"result" in done.stderr) == (b"LEADER\n", False), done.stderr
