"""Test the statistics about an application's own commands."""

from raft import ExactlyOnce, Log, LogType, Raised
from raft.engine.diagnostics.command_stats import CommandStats, count_application_commands
from raft.sessions import encode_open_session
from raft.shared import SharedMachine
from raft.testing.fsm import RecordingFSM

COMMAND = Log(1, 1, data=b"tea")


def test_the_application_is_named_without_its_wrappers():
    machines = ExactlyOnce(RecordingFSM()), SharedMachine(RecordingFSM()), SharedMachine()

    assert [CommandStats(each).application for each in machines] == ["RecordingFSM"] * 2 + [""]


def test_the_rate_covers_the_last_five_whole_seconds():
    stats = CommandStats(RecordingFSM())
    for tenth in range(1000, 1100):
        stats.record(2, tenth / 10)

    assert [stats.per_second(now) for now in (109.9, 110.0, 112.5, 115.0)] == [20, 20, 12, 0]


def test_entries_of_the_library_are_not_commands_of_the_application():
    stats = CommandStats(SharedMachine(RecordingFSM()))
    logs = [
        Log(1, 1, LogType.BARRIER),
        Log(2, 1, data=b"\0raft.shared 1\n"),
        Log(3, 1, extensions=encode_open_session("n1", b"abcd", 1)),
    ]

    stats.record_failures(logs, [Raised(ValueError())] * 3)

    assert (count_application_commands([*logs, COMMAND]), stats.recent_failures()) == (1, [])


def test_the_last_ten_failures_are_kept_newest_first():
    stats = CommandStats(RecordingFSM())
    for index in range(1, 13):
        stats.record_failures([Log(index, 1), COMMAND], [Raised(KeyError()), ValueError()])

    assert stats.recent_failures() == [(index, "KeyError", "") for index in range(12, 2, -1)]


def test_a_failed_command_of_a_dataclass_is_kept_with_its_name_but_not_its_arguments():
    stats = CommandStats(RecordingFSM())
    stats.record_failures([Log(1, 1, data=b'@sell {"card": 1}')], [Raised(KeyError())])

    assert stats.recent_failures() == [(1, "KeyError", "sell")]
