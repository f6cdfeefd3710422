"""Test that the log, and not a server's wrapper, decides which client sessions are evicted."""

import pytest

from raft import Config
from raft.engine.forwarding.forwarded_commands import admit_forwarded_commands
from raft.engine.fsm.state_machine import Applier
from raft.engine.lifecycle.recovery import recover
from raft.engine.versions.legacy_sessions import FEATURE_RECORDS_KEY, load_legacy_limit
from raft.errors import FSMFailedError
from raft.messages import ForwardRequest, ProgramInfo
from raft.sessions import ExactlyOnce, Operation, encode_open_session
from raft.shared import SharedMachine
from raft.snapshots import FileSnapshotStore, InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.script import ScriptedNode, servers
from raft.types import EntryID, Log
from tests.unit.adders import Adder, BatchingAdder
from tests.unit.roles.mixed_versions import THREE, Led, program

OPEN = encode_open_session("n2", b"abcd", 3600.0)
WRAPPERS = [ExactlyOnce, SharedMachine]
# The programs with each wrapper
NEW_ONCE, NEW_SHARED = ProgramInfo(64), ProgramInfo(1024, shared=4)


def history(data, others=64):
    """Open a session, then `others` more, and then add 100 in the first one."""
    first = Operation(f"n2/1-{OPEN.decode().rpartition('/')[2]}", 1, 1).encode()
    opens = [Log(index, 1, data=data, extensions=OPEN) for index in range(1, others + 2)]
    return [*opens, Log(others + 2, 1, data=b"100", extensions=first)]


def replay(fsm, logs, legacy_limit=0):
    fsm._legacy_limit = legacy_limit
    Applier(fsm, InmemSnapshotStore(), halt_on=()).apply(logs)


# ---- applying ----


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("machine", [Adder, BatchingAdder])
@pytest.mark.parametrize(
    ("limit", "others", "total"), [(64, 63, 100), (64, 64, 0), (1024, 64, 100)]
)
def test_every_wrapper_applies_the_limit_in_the_entry(wrapper, machine, limit, others, total):
    adder = machine()

    replay(wrapper(adder), history(b"limit %d 0" % limit, others))

    assert adder.total == total


@pytest.mark.parametrize(("wrapper", "total"), [(ExactlyOnce, 0), (SharedMachine, 100)])
@pytest.mark.parametrize("data", [b"", b"limit 0 0", b"limit x"])
@pytest.mark.parametrize("is_known", [False, True])
def test_an_entry_without_a_limit_is_applied_as_in_0_2_0(wrapper, total, data, is_known):
    adder = Adder()

    replay(wrapper(adder), history(data), wrapper._max_sessions * is_known)

    assert adder.total == total


@pytest.mark.parametrize("machine", [Adder, BatchingAdder])
@pytest.mark.parametrize(
    ("wrapper", "limit", "former"),
    [(SharedMachine, 64, "ExactlyOnce"), (ExactlyOnce, 1024, "SharedMachine")],
)
def test_another_wrapper_halts_before_it_decides_differently(machine, wrapper, limit, former):
    adder = machine()

    with pytest.raises(FSMFailedError, match=f"entry 65 .* Start this server with {former}"):
        replay(wrapper(adder), history(b""), limit)

    assert adder.total == 0


def test_another_wrapper_replays_legacy_entries_that_evict_nothing():
    adder = Adder()

    replay(SharedMachine(adder), history(b"", others=63), 64)

    assert adder.total == 100


def test_legacy_entries_are_not_ambiguous_once_the_shared_parts_are_used():
    fsm = SharedMachine(adder := Adder())
    fsm.apply(Log(1, 1, data=fsm.fsm.farewell(b"nobody")))

    replay(fsm, history(b""), 64)

    assert adder.total == 100


def test_a_new_server_halts_when_an_entry_shows_that_it_had_the_wrong_limit():
    logs = [*history(b""), Log(67, 1, data=b"limit 1024 64", extensions=OPEN)]

    with pytest.raises(FSMFailedError, match=r"entry 65 .* rebuild this server"):
        replay(SharedMachine(Adder()), logs)


# ---- the record in the stable store ----


def loaded_limit(wrapper, stable, snapshots, *, is_new=False):
    fsm = wrapper(Adder())
    load_legacy_limit(fsm, stable, snapshots, EntryID(1, 1 if is_new else 2))
    return fsm._legacy_limit


@pytest.mark.parametrize(
    ("commit_record", "features", "is_new", "limit"),
    [
        (b"x", b"", False, 64),
        (b"x", b"x", False, 1024),
        (b"", b"", False, 1024),
        (b"", b"", True, 0),
    ],
    ids=["ExactlyOnce of 0.2.0", "SharedMachine of 0.2.0", "0.1.0", "empty"],
)
def test_the_first_start_records_the_limit(tmp_path, commit_record, features, is_new, limit):
    stable, snapshots = InmemStore(), FileSnapshotStore(tmp_path)
    snapshots.write_commit_record(commit_record, durably=True)
    if features:
        stable.set(FEATURE_RECORDS_KEY, features)

    assert loaded_limit(SharedMachine, stable, snapshots, is_new=is_new) == limit
    stable.set(FEATURE_RECORDS_KEY, b"later")
    assert loaded_limit(ExactlyOnce, stable, snapshots) == limit


def test_recovery_with_another_wrapper_keeps_the_log(tmp_path):
    store, snapshots = InmemStore(), FileSnapshotStore(tmp_path)
    store.store_logs([log.sealed() for log in history(b"")])
    snapshots.write_commit_record(b"x", durably=True)
    fsm = SharedMachine(Adder())

    with pytest.raises(FSMFailedError, match="Start this server with ExactlyOnce"):
        recover(Config(local_id="n1"), fsm, store, store, snapshots, servers("n1"), None)

    assert (store.last_index(), snapshots.list()) == (66, [])


# ---- the leader's choice ----


def lead(*peers):
    node = ScriptedNode(configuration=THREE, fsm=SharedMachine(Adder()))
    return Led(
        *(program(f"n{i}").reporting(program=each) for i, each in enumerate(peers, 2)), node=node
    )


def opening_data(led):
    header, report = led.hosts["n2"]
    commands = (OPEN, b"limit 1 1"), (b"call/n2/open/1", b"x")
    request = ForwardRequest(header, commands, program=report.program)
    opening, other = admit_forwarded_commands(led.leader.core, request, led.leader.hooks.upgrades)
    assert (other.extensions, other.data) == request.commands[1]
    return opening.data


@pytest.mark.parametrize(
    ("sender", "other", "data"),
    [
        (NEW_ONCE, NEW_SHARED, b"limit 64 0"),
        (NEW_SHARED, NEW_ONCE, b"limit 1024 0"),
    ],
)
def test_the_leader_states_a_limit_that_all_members_apply(sender, other, data):
    assert opening_data(lead(sender, other)) == data
