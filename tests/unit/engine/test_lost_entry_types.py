"""Test that the file of lost writes has the type `command` only for what reached `apply`."""

import json

import pytest

from raft.encoding.shared_format import VERSION_ENTRY_DATA
from raft.messages import AppendEntriesRequest
from raft.sessions import (
    ExactlyOnce,
    Operation,
    SessionReplay,
    encode_open_session,
    join_extensions,
)
from raft.snapshots import FileSnapshotStore
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, entries, header, servers
from raft.types import Log

OPEN = encode_open_session("n1", b"abcd", 3600.0)


def in_session(opened_at, number, key="", needed_from=1):
    name = f"n1/{opened_at}-{OPEN.rpartition(b'/')[2].decode()}"
    return join_extensions(Operation(name, number, needed_from, key).encode(), b"a/trace")


# The data, the extensions and the type of the entries from index 2 on.
HISTORY = [
    (b"limit 64 0", OPEN, "session"),
    (b"pay 1", in_session(2, 1, "order/1"), "command"),
    (b"pay 2", in_session(2, 2), "command"),
    (b"pay 2", in_session(2, 2), "retry"),
    (b"limit 64 0", OPEN, "session"),
    (b"pay 1", in_session(6, 1, "order/1"), "retry"),
    (b"pay 9", in_session(6, 2, "order/1"), "refused"),
    (b"pay 3", in_session(2, 3, "order/3", needed_from=3), "command"),
    (b"pay 2", in_session(2, 2), "refused"),
    (b"pay 3", in_session(6, 3, "order/3"), "retry"),
    (b"pay 4", in_session(1, 1), "refused"),
    (b"pay 4", in_session(6, 4), "command"),
    (b"pay 4", b"", "command"),
    (b"\0raft.shared 1\n\x81cset", in_session(6, 5), "shared"),
    (VERSION_ENTRY_DATA, b"", "shared"),
]
LOGS = [
    Log(i, 1, data=data, extensions=more).sealed() for i, (data, more, _) in enumerate(HISTORY, 2)
]
TYPES = {index: kind for index, (*_, kind) in enumerate(HISTORY, 2)}


def lose(folder, first_lost, *, snapshot_at=0, log_from=1):
    """Show a node a leader that lacks its entries from `first_lost` on. Return the saved lines."""
    node = ScriptedNode(
        log=LOGS, fsm=ExactlyOnce(RecordingFSM()), snapshots=FileSnapshotStore(folder)
    )
    last = LOGS[-1].index
    node.ask(AppendEntriesRequest(header("n2"), 1, last, 1, (), last))
    if snapshot_at:
        machine = ExactlyOnce(RecordingFSM())
        for log in LOGS[: snapshot_at - 1]:
            machine.apply(log)
        sink = node.snapshots.create(1, snapshot_at, 1, servers("n1", "n2", "n3"), 1)
        machine.snapshot().persist(sink)
        sink.close()
    if log_from > 1:
        node.store.delete_range(1, log_from - 1)
    node = node.restarted(fsm=ExactlyOnce(RecordingFSM()))
    other = tuple(entries(first_lost, terms=(2,)))
    node.ask(AppendEntriesRequest(header("n2"), 2, first_lost - 1, 1, other, 0))
    (path,) = folder.glob("lost-entries*")
    return {e["index"]: e for e in map(json.loads, path.read_text().splitlines())}


def types_from(first):
    return {index: kind for index, kind in TYPES.items() if index >= first}


@pytest.mark.parametrize("first_lost", [2, 5, 7, 11])
@pytest.mark.parametrize("snapshot_at", [0, 4, 9, 14])
def test_only_the_first_attempt_of_a_command_is_a_command(tmp_path, first_lost, snapshot_at):
    lines = lose(tmp_path, first_lost, snapshot_at=snapshot_at)

    types = {index: line["type"] for index, line in lines.items()}
    assert types.items() >= types_from(first_lost).items()


def test_a_retry_is_recognized_after_its_first_attempt_was_compacted(tmp_path):
    lines = lose(tmp_path, 5, snapshot_at=4, log_from=5)

    assert {index: line["type"] for index, line in lines.items()} == types_from(5)


def test_a_session_that_neither_the_log_nor_the_snapshot_shows_is_not_guessed(tmp_path):
    lines = lose(tmp_path, 7, snapshot_at=14, log_from=5)

    assert {i: lines[i]["type"] for i in types_from(7)} == types_from(7) | {12: "unknown"}


@pytest.mark.parametrize(("corrupt", "kind"), [(1, "refused"), (2, "unknown"), (3, "refused")])
def test_the_fate_of_a_command_is_unknown_if_the_entry_that_opened_its_session_is_corrupt(
    corrupt, kind
):
    replay = SessionReplay(None)

    replay.skip(corrupt)

    assert replay.type_of(Log(4, 1, data=b"pay 1", extensions=in_session(2, 1))) == kind


def test_a_line_has_the_operation_id_of_its_command(tmp_path):
    lines = lose(tmp_path, 2)

    assert [lines[index]["operation_id"] for index in (2, 3, 4, 14)] == ["", "order/1", "", ""]
