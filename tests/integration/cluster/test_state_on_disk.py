"""Test the `PersistentFSM` contract, with a machine whose "file" outlives its nodes."""

import copy
import errno
import json
import threading
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

import raft
from raft.backup import restore_backup, save_backup
from raft.interfaces import WrappingFSM
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, Cluster, fast_config, wait_for
from raft.transport import InmemTransport

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

WAIT = 10 * SCALE
ALONE = raft.Configuration([raft.Server("n1", "n1:1")])


@dataclass
class File:
    balance: int = 0
    position: str | None = None
    results: dict = field(default_factory=dict)


class Account(raft.PersistentFSM):
    def __init__(self, file):
        self.file, self.calls = file, []

    def load_position(self):
        return self.file.position

    def store_position(self, position):
        self.file.position = position

    def apply(self, log):
        self.calls.append(log.data)
        balance = self.file.balance + int(log.data)
        self.file.position = self.position_after(log)
        if balance < 0:
            self.file.results[log.index] = raft.Raised(ValueError("not enough money"))
            raise ValueError("not enough money")
        self.file.balance = self.file.results[log.index] = balance
        return balance

    def load_result(self, log):
        return self.file.results[log.index]

    def discard_results(self, index):
        self.file.results = {i: each for i, each in self.file.results.items() if i > index}

    def query(self, question):
        return self.file.balance

    def snapshot(self):
        return json.dumps([self.file.balance, self.file.position]).encode()

    def restore(self, reader):
        self.calls.append("restore")
        self.file.balance, self.file.position = json.load(reader)

    def close(self):
        self.calls.append("close")


class BatchingAccount(Account):
    def apply_batch(self, logs):
        return [self._result(log) if log.type is raft.LogType.COMMAND else None for log in logs]

    def _result(self, log):
        try:
            return self.apply(log)
        except ValueError as error:
            return raft.Raised(error)


class Host:
    def __init__(self, wrap=lambda fsm: fsm, kind=Account):
        self.store, self.snapshots = InmemStore(), InmemSnapshotStore()
        self.file, self.wrap, self.kind = File(), wrap, kind

    def machine(self):
        self.account = self.kind(self.file)
        return self.wrap(self.account)

    def start(self, config=None):
        stores = self.store, self.store, self.snapshots
        return raft.Raft(
            config or fast_config("n1"), self.machine(), *stores, InmemTransport("n1:1")
        )

    @contextmanager
    def running(self, config=None):
        with self.start(config) as node:
            if not node.last_index():
                node.bootstrap_cluster(ALONE).result(WAIT)
            node.query(b"", WAIT)
            yield node

    def deposit(self, *amounts, snapshot=False):
        with self.running() as node:
            for amount in amounts:
                node.call(b"%d" % amount, WAIT)
            if snapshot:
                node.snapshot().result(WAIT)

    def balance(self):
        with self.running() as node:
            return node.query(b"", WAIT)

    def recover(self, fsm):
        raft.recover_cluster(fast_config("n1"), fsm, self.store, self.store, self.snapshots, ALONE)


@pytest.fixture(params=[Account, BatchingAccount])
def kind(request):
    return request.param


@pytest.fixture(
    params=[lambda fsm: fsm, ExactlyOnce, SharedMachine], ids=["bare", "once", "shared"]
)
def host(request, kind):
    return Host(request.param, kind)


@pytest.mark.parametrize("snapshot", [False, True])
def test_a_restart_neither_restores_nor_delivers_a_command_again(host, snapshot):
    host.deposit(100, snapshot=snapshot)
    host.deposit(10)

    assert host.balance() == 110
    assert host.account.calls == ["close"]


def test_a_snapshot_that_ends_with_entries_of_the_node_causes_no_restore(host):
    host.deposit(100)
    host.deposit(snapshot=True)

    assert host.balance() == 100
    assert host.account.calls == ["close"]


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_lost_or_older_file_is_brought_up_to_date(host, snapshot, is_lost):
    host.deposit(100)
    older = copy.deepcopy(host.file)
    host.deposit(10, snapshot=snapshot)
    host.deposit(1)
    host.file = File() if is_lost else older

    assert host.balance() == 111
    assert ("restore" in host.account.calls) == snapshot
    assert host.balance() == 111
    assert host.account.calls == ["close"]


@pytest.mark.parametrize("deposits", [1, 3, 9], ids=["behind", "level", "ahead"])
def test_a_file_of_another_cluster_is_refused_and_left_unchanged(host, deposits):
    other = Host(host.wrap)
    other.deposit(*[7] * deposits)
    host.deposit(1, 1, snapshot=True)
    host.deposit(1)
    host.file = copy.deepcopy(other.file)

    with pytest.raises(raft.StateMismatchError, match="move the state machine's files away"):
        host.start()
    assert (host.file, host.account.calls) == (other.file, ["close"])


def test_a_file_without_its_log_is_refused(host):
    host.deposit(100)
    host.store = InmemStore()

    with pytest.raises(raft.StateMismatchError, match="log ends at entry 0"):
        host.start()


def test_a_file_from_another_history_of_the_same_cluster_is_refused():
    host, twin = Host(), Host()
    host.deposit(100)
    for log in map(host.store.get_log, range(1, host.store.last_index() + 1)):
        twin.store.store_log(log)
    twin.file = copy.deepcopy(host.file)
    host.deposit(1)
    twin.deposit(2)
    twin.file = host.file

    with pytest.raises(raft.StateMismatchError, match="another log"):
        twin.start()


def test_a_position_that_the_node_did_not_issue_is_refused():
    host = Host()
    host.file.position = 17

    with pytest.raises(raft.StateMismatchError, match="not a position"):
        host.start()


@pytest.mark.parametrize("wrap", [ExactlyOnce, SharedMachine])
def test_a_retry_after_a_restart_gets_the_first_result_or_error(wrap, kind):
    host = Host(wrap, kind)
    host.deposit(5, snapshot=True)
    for _ in range(2):
        with host.running() as node:
            with pytest.raises(ValueError, match="not enough money"):
                node.call(b"-50", WAIT, operation_id="withdrawal")
            assert node.call(b"100", WAIT, operation_id="deposit") == 105
    assert host.account.calls == ["close"]


def test_a_retry_says_so_if_the_machine_has_not_stored_the_result(kind):
    host = Host(ExactlyOnce, kind)
    with host.running() as node:
        node.call(b"100", WAIT, operation_id="deposit")
    host.file.results.clear()

    with host.running() as node, pytest.raises(raft.AnswerLostError):
        node.call(b"100", WAIT, operation_id="deposit")
    assert host.balance() == 100


def test_results_are_discarded_once_the_oldest_snapshot_covers_them():
    host = Host(ExactlyOnce)
    host.deposit(1, snapshot=True)
    host.deposit(1, snapshot=True)

    assert list(host.file.results.values()) == [2]


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("uses_the_file", [False, True])
def test_a_recovered_cluster_has_each_command_once(host, snapshot, uses_the_file):
    host.deposit(100, snapshot=snapshot)
    older = copy.deepcopy(host.file)
    host.deposit(10)
    host.file = older

    host.recover(host.machine() if uses_the_file else host.wrap(Account(File())))

    assert host.balance() == 110
    assert ("restore" in host.account.calls) != uses_the_file


def test_the_backup_of_another_cluster_survives_restarts_and_an_older_file(host, tmp_path):
    other = Host(host.wrap)
    other.deposit(*[7] * 9)
    with other.running() as node:
        save_backup(node, tmp_path / "backup")
    host.deposit(100)
    older = copy.deepcopy(host.file)
    with host.running() as node:
        restore_backup(node, tmp_path / "backup", WAIT)

    assert (host.balance(), host.account.calls) == (63, ["close"])
    host.file = older
    assert host.balance() == 63


def test_a_start_that_dies_between_restore_and_position_restores_again(tmp_path):
    class Dying(Account):
        def store_position(self, position):
            raise KeyboardInterrupt

    host, other = Host(), Host()
    other.deposit(7)
    with other.running() as node:
        save_backup(node, tmp_path / "backup")
    with host.running() as node:
        restore_backup(node, tmp_path / "backup", WAIT)
    host.file, host.kind = File(), Dying
    with pytest.raises(KeyboardInterrupt):
        host.start()

    host.kind = Account
    assert host.balance() == 7


class Migrating(Account, raft.VersionedFSM):
    version = 1

    def use_version(self, version):
        pass

    def migrate(self, log, version):
        self.file.balance, self.file.position = self.file.balance * 100, self.position_after(log)


def test_a_migration_runs_once_for_a_state(host):
    host.deposit(3)
    host.kind = Migrating
    with host.running():
        wait_for(lambda: host.file.balance != 3)

    assert host.balance() == 300
    host.file = File()
    assert host.balance() == 300


def test_a_migration_that_no_version_could_trigger_is_refused():
    class Unversioned(Account):
        version, migrate = 1, Migrating.migrate

    with pytest.raises(TypeError, match=r"inherit from raft\.VersionedFSM too"):
        Host(ExactlyOnce, Unversioned).start()


def test_a_migration_that_fails_halts_the_node_until_it_is_fixed():
    class Broken(Migrating):
        def migrate(self, log, version):
            raise ValueError("no such column")

    host = Host()
    host.deposit(3)
    host.kind = Broken
    node = host.start()
    wait_for(lambda: node.failure)
    node.shutdown().exception(WAIT)
    assert "migration to version 1 raised ValueError('no such column')" in str(node.failure)

    host.kind = Migrating
    assert host.balance() == 300


def test_a_leader_applies_no_entry_before_its_own_disk_has_it():
    class SlowStore(InmemStore):
        may_write = threading.Event()

        def store_logs(self, logs):
            if logs[-1].data == b"100":
                self.may_write.wait(WAIT)
            super().store_logs(logs)

    store = SlowStore()
    with Cluster(0, bootstrap=False, make_fsm=lambda: Account(File())) as cluster:
        leader = cluster.add(logs=store, stable=store)
        cluster.bootstrap()
        leader.node.query(b"", WAIT)
        followers = cluster.add(), cluster.add()
        for each in followers:
            leader.node.add_voter(each.id, each.address).result(WAIT)
        future = leader.node.apply(b"100")
        wait_for(lambda: all(each.fsm.file.balance for each in followers))

        assert leader.fsm.file.balance == 0
        store.may_write.set()
        wait_for(lambda: leader.fsm.file.balance == 100)
        future.exception(WAIT)


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, SharedMachine])
def test_a_digest_that_finishes_later_does_not_stall_commands(wrap):
    digests = []

    class Hashing(Account):
        def digest(self):
            digests.append(Future())
            return digests[-1]

    with Cluster(make_fsm=lambda: wrap(Hashing(File()))) as cluster:
        node = cluster.leader().node
        comparison = Future()
        thread = threading.Thread(target=lambda: comparison.set_result(node.compare_replicas(WAIT)))
        thread.start()
        wait_for(lambda: len(digests) == 3)

        assert node.call(b"1", WAIT) == 1
        for each in digests:
            each.set_result(b"same")
        thread.join()
        assert comparison.result(0)[1:] == ((), ())


def test_a_machine_that_stores_no_position_is_warned_once(kind, caplog):
    class Forgetful(kind):
        def apply(self, log):
            self.file.balance += int(log.data)

    Host(ExactlyOnce, kind).deposit(1, 1)
    assert "position_after" not in caplog.text

    Host(ExactlyOnce, Forgetful).deposit(1, 1)
    assert caplog.text.count("position_after") == 1


def test_a_wrapper_of_the_application_is_refused():
    class Logging(WrappingFSM, raft.testing.fsm.RecordingFSM):
        def __init__(self, fsm):
            self.fsm = fsm

    with pytest.raises(TypeError, match="only ExactlyOnce and SharedMachine"):
        Host(Logging).start()


def test_a_machine_that_a_wrapper_hides_halts_before_it_applies_a_command_twice():
    account = Account(File())
    account.apply(raft.Log(3, 1, data=b"100"))

    with pytest.raises(raft.FSMHaltError, match="delivered twice"):
        account.apply(raft.Log(3, 1, data=b"100"))
    assert account.file.balance == 100


def test_a_batch_raises_only_what_it_wraps_in_raised():
    class Batching(raft.testing.fsm.RecordingFSM):
        def apply_batch(self, logs):
            errors = [KeyError(log.data) for log in logs]
            return [raft.Raised(e) if e.args == (b"raise",) else e for e in errors]

    with Cluster(1, make_fsm=Batching) as cluster:
        node = cluster.leader().node
        assert isinstance(node.call(b"return", WAIT), KeyError)
        with pytest.raises(KeyError):
            node.call(b"raise", WAIT)


def test_a_batch_that_meets_a_full_disk_blames_the_machine_and_not_the_code():
    class Full(Account):
        def apply_batch(self, logs):
            raise OSError(errno.ENOSPC, "No space left on device")

    node = Host(kind=Full).start()
    node.bootstrap_cluster(ALONE).result(WAIT)
    wait_for(lambda: node.failure)
    node.shutdown().exception(WAIT)

    assert "a fault of this machine" in str(node.failure)
