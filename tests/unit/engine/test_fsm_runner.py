"""Test the runner that applies committed entries to the state machine and completes futures."""

import errno
from functools import partial
from itertools import pairwise

import pytest

from raft.consensus.inbox_messages import Apply, FSMRestoreFailed
from raft.consensus.storage.store_recovery import wait_for_writes
from raft.engine.fsm.restores import TrialRestore
from raft.errors import (
    FSMFailedError,
    LeadershipLostError,
    NothingNewToSnapshotError,
    RaftError,
    ShutdownOutcomeUnknownError,
    SnapshotError,
)
from raft.futures import STANDALONE, ApplyFuture, Future
from raft.testing.fsm import RecordedSnapshot, RecordingFSM
from raft.testing.script import ScriptedNode, entries, servers
from raft.types import EntryID, LogType
from raft.util.lockfree import ChainWaiter


def node_with(count, fsm=None, **more):
    """A node with so many commands behind its configuration, none of them applied."""
    return ScriptedNode(log=entries(2, terms=(1,) * count), fsm=fsm or RecordingFSM(), **more)


def waiting(index, host=STANDALONE):
    """A caller who waits for an entry."""
    return index, Apply(LogType.COMMAND, b"", b"", ApplyFuture(host))


def write_snapshot(node, index, term, commands, **options):
    sink = node.snapshots.create(1, index, term, servers("n1"), 1, **options)
    logs = [log for log in entries(2, terms=(1,) * 99) if log.index <= index][:commands]
    RecordedSnapshot(logs).persist(sink)
    sink.close()
    return node.snapshots.list()[0]


def commit(node, index, callers=()):
    node.core.fsm.commit(index, callers)
    node.runtime.run()


def restore(node, meta):
    node.core.fsm.restore(meta)
    node.runtime.run()


def capture(node):
    future = Future(node.host)
    node.core.fsm.capture(future)
    node.runtime.run()
    return future


class Broken(RecordingFSM):
    """Cannot be restored while `trouble` is set."""

    trouble = ValueError("half read")

    def restore(self, reader):
        if self.trouble:
            self._logs = []
            raise self.trouble
        super().restore(reader)


def test_only_committed_entries_are_applied_and_published():
    node = node_with(3)

    node.core.fsm.commit(3)
    commit(node, 2)

    assert node.fsm.commands() == [b"2/1", b"3/1"]
    assert (node.core.state.applied_index, node.core.fsm.pending()) == (3, 0)


def test_callers_are_answered_as_their_entries_are_applied():
    node = node_with(3)
    first, second = waiting(2), waiting(3)

    commit(node, 4, [first, second])

    assert (first[1].future.result(0), second[1].future.result(0)) == (1, 2)


def test_a_caller_who_is_held_up_does_not_keep_the_answers_of_others():
    """Each caller wakes the next. This one does not: its thread was stopped, say."""
    node = node_with(3)
    held_up, other = waiting(2, node.host), waiting(3, node.host)
    answers = []
    held_up[1].future._listeners.append(
        partial(node.host.wake_chain.enqueue, ChainWaiter(node.runtime.gate()))
    )
    node.runtime.spawn("caller", lambda: answers.append(other[1].future.result()))
    node.runtime.run()

    commit(node, 3, [held_up, other])
    assert answers == []
    node.runtime.advance(0.01)

    assert answers == [2]


def test_callers_who_are_slow_to_wake_each_other_are_not_woken_at_once():
    """Of 256 threads, each would find the interpreter taken, and go back to sleep."""
    node = node_with(4)
    slow, next_one, last = waiting(2, node.host), waiting(3, node.host), waiting(4, node.host)
    answers = []
    for caller in (slow, next_one):
        caller[1].future._listeners.append(
            partial(node.host.wake_chain.enqueue, ChainWaiter(node.runtime.gate()))
        )
    node.runtime.spawn("caller", lambda: answers.append(last[1].future.result()))
    node.runtime.run()

    node.core.fsm.commit(4, [slow, next_one, last])
    node.runtime.advance(0.006)
    node.host.wake_chain.wake_next()
    node.runtime.advance(0.006)

    assert answers == []
    assert node.host.wake_chain.has_waiters()


def test_an_apply_exception_fails_the_future_but_not_the_node():
    def refuse(log):
        raise ValueError("no such account")

    node = node_with(1, RecordingFSM(refuse))
    caller = waiting(2)

    commit(node, 2, [caller])

    assert isinstance(caller[1].future.error(0), ValueError)
    assert (node.core.state.applied_index, node.crashes) == (2, [])


def test_exceptions_that_no_caller_receives_are_logged_once_in_ten_seconds(caplog):
    node = node_with(4, RecordingFSM(lambda log: 1 / 0))

    commit(node, 4)
    node.runtime.advance(11)
    commit(node, 5)

    first, second = (each for each in caplog.messages if "command raised an exception" in each)
    assert "index=2 " in first
    assert "index=5 " in second
    assert second.endswith("not_logged_before=2")


def test_the_main_thread_never_waits_for_a_slow_fsm():
    node = node_with(3)
    door = node.runtime.event()
    node.fsm._on_apply = lambda _: door.wait()

    commit(node, 4)
    assert (node.core.state.applied_index, node.core.fsm.pending()) == (0, 4)
    door.set()
    node.runtime.run()

    assert node.core.state.applied_index == 4


def test_entries_are_applied_in_batches_of_the_configured_size():
    node = node_with(5, config={"max_append_entries": 2})
    seen = []
    set_applied = node.core.state.set_applied
    node.core.state.set_applied = lambda index: (seen.append(index), set_applied(index))

    commit(node, 6)

    assert seen == [2, 4, 6]


def test_answers_of_a_slow_machine_do_not_wait_for_all_others():
    node = node_with(6)

    def take_long(_):
        node.runtime.now += 0.3

    node.fsm._on_apply = take_long
    seen = []
    node.core.state.set_applied = seen.append

    commit(node, 4)
    commit(node, 7)

    assert seen == [4, 5, 6, 7]
    assert node.core.fsm.seconds_per_entry == pytest.approx(0.3)


def test_a_fault_of_the_machine_halts_before_anything_later_is_applied():
    def fail(log):
        if log.index == 3:
            raise OSError(errno.EIO, "disk")

    node = node_with(3, RecordingFSM(fail))

    commit(node, 4)

    assert [type(crash) for crash in node.crashes] == [FSMFailedError]
    assert node.fsm.commands() == [b"2/1"]


# ---- restoring ----


def test_a_restore_comes_before_applying():
    node = node_with(5)
    meta = write_snapshot(node, 4, 1, 3)

    node.core.fsm.commit(5)
    restore(node, meta)

    assert (node.fsm.restores, node.core.state.applied_index) == (1, 5)
    assert node.fsm.commands() == [b"2/1", b"3/1", b"4/1", b"5/1"]


def test_a_restore_that_fails_poisons():
    """Covers failed restores: nothing more is applied or captured."""
    node = node_with(5, Broken())
    commit(node, 5)

    restore(node, write_snapshot(node, 4, 1, 3))

    assert node.core.fsm.restores.failure is Broken.trouble
    assert node.core.state.applied_index == 0
    assert node.core.inbox.take(node.runtime.now) == FSMRestoreFailed(Broken.trouble)
    node.core.fsm.commit(6)
    assert isinstance(capture(node).error(0), SnapshotError)
    assert (node.fsm.commands(), node.crashes) == ([], [])


def test_a_restore_that_fails_keeps_no_caller_waiting():
    """Their entries are committed; when one of the retries succeeds nobody can say."""
    node = node_with(3, Broken())
    before, after = waiting(3), waiting(4)
    meta = write_snapshot(node, 2, 1, commands=1)

    node.core.fsm.restore(meta)
    commit(node, 3, [before])
    node.core.fsm.commit(4, [after])

    assert isinstance(before[1].future.error(0), LeadershipLostError)
    assert isinstance(after[1].future.error(0), LeadershipLostError)


def test_a_failed_restore_is_tried_again_with_growing_patience():
    """Covers failed restores."""
    tries = []

    class Counting(Broken):
        def restore(self, reader):
            tries.append(node.runtime.now)
            super().restore(reader)

    node = node_with(5, Counting())

    node.core.fsm.restore(write_snapshot(node, 4, 1, 3))
    node.runtime.advance(1.0)

    waits = [round(later - earlier, 6) for earlier, later in pairwise(tries)]
    assert waits == [0.1, 0.2, 0.4]


def test_a_restore_that_succeeds_at_last_heals():
    node = node_with(5, Broken())
    restore(node, write_snapshot(node, 4, 1, 3))

    node.fsm.trouble = None
    node.runtime.advance(0.1)
    commit(node, 6)

    assert (node.core.fsm.restores.failure, node.core.state.applied_index) == (None, 6)
    assert len(node.fsm.commands()) == 5


def test_the_newest_snapshot_is_the_one_tried_again():
    node = node_with(9, Broken())
    restore(node, write_snapshot(node, 4, 1, 3))

    write_snapshot(node, 7, 1, 6)
    node.runtime.advance(0.1)  # fails once more, and looks for the newest
    node.fsm.trouble = None
    node.runtime.advance(0.2)

    assert node.core.state.applied_index == 7


def test_an_older_snapshot_that_the_log_does_not_go_on_from_any_more_gives_way():
    """It was chosen after a failure, while the log was still there that the newer one replaced."""
    node = node_with(9, Broken())
    write_snapshot(node, 4, 1, 3)
    sink = node.snapshots.create(1, 20, 1, servers("n1"), 1, unsettled=True)
    RecordedSnapshot(entries(18, terms=(1, 1))).persist(sink)
    sink.close()
    restore(node, node.snapshots.list()[0])

    node.core.raft_log.drop_all(EntryID(1, 20))
    node.core.raft_log.replace_suffix(21, entries(21, terms=(1,)))
    node.fsm.trouble = None
    node.runtime.advance(0.1)  # the older one, which is restored
    commit(node, 21)

    assert (node.crashes, node.core.state.applied_index) == ([], 21)
    assert node.fsm.commands() == [b"18/1", b"19/1", b"21/1"]


def test_a_restore_asked_for_meanwhile_is_not_lost():
    node = node_with(9, Broken())
    restore(node, write_snapshot(node, 4, 1, 3))

    node.fsm.trouble = None
    restore(node, write_snapshot(node, 7, 1, 6))

    assert (node.core.fsm.restores.failure, node.core.state.applied_index) == (None, 7)


def test_callers_whose_entries_a_snapshot_swallowed_are_told_unknown():
    node = node_with(5)
    swallowed, later = waiting(3), waiting(5)

    node.core.fsm.restore(write_snapshot(node, 4, 1, 3))
    commit(node, 5, [swallowed, later])

    assert isinstance(swallowed[1].future.error(0), LeadershipLostError)
    assert later[1].future.result(0) == 4


# ---- capturing ----


def test_a_capture_is_taken_between_batches():
    node = node_with(3)
    commit(node, 3)

    view = capture(node).result(0)

    assert (view.last.index, view.configuration) == (3, node.configuration)


def test_a_capture_that_fails_is_only_that_callers_problem():
    class NoView(RecordingFSM):
        def snapshot(self):
            raise ValueError("busy")

    node = node_with(3, NoView())
    commit(node, 3)

    failed = capture(node)
    commit(node, 4)

    error = failed.error(0)
    assert isinstance(error, SnapshotError)
    assert str(error) == "FSM.snapshot raised ValueError('busy')"
    assert (node.core.state.applied_index, node.crashes) == (4, [])


def test_there_is_nothing_to_capture_after_a_start_without_new_entries():
    node = node_with(3)
    write_snapshot(node, 4, 1, 3)
    node = node.restarted(fsm=RecordingFSM())

    failed = capture(node)

    assert isinstance(failed.error(0), NothingNewToSnapshotError)


# ---- the log may end before what is committed (commit ahead of the disk) ----


def test_committed_entries_that_the_log_lost_are_waited_for():
    """Covers commit ahead of the disk, and stepping down, which drops the unwritten log tail.

    The next leader sends the entries again, and applying continues from there.
    """
    node = node_with(1)
    node.core.raft_log.append(entries(3, terms=(1, 1)))
    door = node.runtime.event()
    node.fsm._on_apply = lambda log: log.index == 2 and door.wait()
    commit(node, 4)

    wait_for_writes(node.core)
    door.set()
    node.runtime.run()
    assert (node.crashes, node.core.state.applied_index) == ([], 2)
    node.core.raft_log.replace_suffix(3, entries(3, terms=(1, 1, 2)))
    commit(node, 5)

    assert (node.crashes, node.core.state.applied_index) == ([], 5)


# ---- ending ----


def test_stopping_first_applies_what_a_caller_waits_for():
    node = node_with(3)
    caller = waiting(3)

    node.core.fsm.commit(4, [caller])
    node.core.fsm.stop()
    node.runtime.run()

    assert caller[1].future.result(0) == 2


def test_stopping_applies_nothing_that_nobody_waits_for():
    node = node_with(3)

    node.core.fsm.commit(4)
    node.core.fsm.stop()
    node.runtime.run()

    assert node.core.state.applied_index == 0


def test_abandon_fails_pending_futures():
    node = node_with(3)
    door = node.runtime.event()
    node.fsm._on_apply = lambda _: door.wait()
    caller, view = waiting(3), Future(node.host)
    commit(node, 4, [caller])
    node.core.fsm.capture(view)

    node.core.fsm.stop()
    node.core.fsm.abandon()

    assert isinstance(caller[1].future.error(0), ShutdownOutcomeUnknownError)
    assert isinstance(view.error(0), ShutdownOutcomeUnknownError)


def test_captures_and_questions_after_the_end_are_refused():
    node = node_with(3, Asked())
    node.core.fsm.stop()
    node.runtime.run()

    for future in (capture(node), ask(node)):
        assert isinstance(future.exception(0), RaftError)


def test_a_capture_that_waits_is_answered_when_the_fsm_halts():
    node = node_with(3)
    view = Future(node.host)

    def ask_and_fail(_):
        node.core.fsm.capture(view)
        raise OSError(errno.EIO, "disk")

    node.fsm._on_apply = ask_and_fail
    commit(node, 4)

    assert isinstance(view.error(0), ShutdownOutcomeUnknownError)


def test_the_fsm_thread_knows_itself():
    node = node_with(1)
    seen = []
    node.fsm._on_apply = lambda _: seen.append(node.core.fsm.on_fsm_thread())

    commit(node, 2)

    assert seen == [True]
    assert not node.core.fsm.on_fsm_thread()


def test_a_snapshot_that_comes_in_between_commits_none_of_the_entries_in_the_log():
    """They may be of another past: the snapshot is committed, the log it replaces is not."""
    node = node_with(5)
    meta = write_snapshot(node, index=5, term=2, commands=0)
    given = []
    apply, apply_some = node.core.fsm._machine.apply, node.core.fsm._apply_next_batch

    def recording(logs, pause_at):
        given.extend(log.index for log in logs)
        return apply(logs, pause_at)

    def late():
        node.core.fsm._apply_next_batch = apply_some
        node.core.fsm.restore(meta)  # the main thread, after the FSM thread has decided to apply
        apply_some()

    node.core.fsm._machine.apply = recording
    node.core.fsm._apply_next_batch = late
    commit(node, 2)

    assert given == []
    assert node.core.state.applied_index == 5


def test_no_read_is_answered_between_a_trial_that_fails_and_the_way_back():
    """What the trial has left is nobody's state."""
    node = node_with(3, Broken())
    commit(node, 4)
    meta = write_snapshot(node, 4, 1, 3)
    restores, seen = node.core.fsm.restores, []
    look = restores._next_usable_snapshot
    restores._next_usable_snapshot = lambda: seen.append(restores.is_ready()) or look()

    restores.start_trial(TrialRestore(meta, lambda error: seen.append(type(error).__name__)))
    node.runtime.run()

    assert seen[0] is False
    assert "RestoreFailedError" in seen


def test_a_stale_cost_keeps_no_command_out_although_entries_are_unapplied():
    node = node_with(3)
    runner = node.core.fsm
    runner.window.begin_batch(1, 1)
    node.runtime.advance(6.0)
    runner.window.end_batch(1)
    runner.workload.record_timeout()
    assert runner.is_too_far_behind(5.0)

    node.runtime.advance(1.1)

    assert not runner.is_too_far_behind(5.0)


# ---- questions ----


class Asked(RecordingFSM):
    """Tells how many commands it has, unless the question is a number to divide by."""

    def query(self, question):
        return len(self.commands()) // int(question or b"1")


def ask(node, question=b""):
    future = Future(node.host)
    node.core.fsm.queries.submit(question, future)
    node.runtime.run()
    return future


@pytest.mark.parametrize("indexes", [[3], [3, 4]], ids=["one snapshot", "two snapshots"])
def test_a_snapshot_that_the_running_batch_passes_is_not_restored(indexes):
    class Overtaken(Asked):
        def apply(self, log):
            if log.index == 2:
                for index in indexes:
                    meta = write_snapshot(node, index, 1, commands=index - 1)
                    node.core.fsm.restore(meta, allow_rollback=False, keeps_queries=True)
                node.core.fsm.notify_when_applied(5, reader)
            return super().apply(log)

    node, reader = node_with(4, Overtaken()), Future()

    commit(node, 5)

    assert (node.fsm.restores, reader.result(0), ask(node).result(0)) == (0, 5, 4)


def test_a_query_that_arrives_during_a_rollback_waits_for_the_replay():
    """Its read barrier may have completed before the trial began."""

    class Picky(Asked):
        def restore(self, reader):
            super().restore(reader)
            if not self.commands():
                node.snapshots.remove(backup.id)
                raise ValueError("an empty backup")
            node.core.fsm.queries.submit(b"", late)

    node, late = node_with(4, Picky()), Future()
    commit(node, 5)
    write_snapshot(node, 2, 1, commands=1)
    backup = write_snapshot(node, 99, 1, commands=0, unsettled=True)

    node.core.fsm.restores.start_trial(TrialRestore(backup, lambda _: None))
    node.runtime.run()

    assert (node.fsm.restores, late.result(0)) == (2, 4)


def test_a_question_is_answered_between_commands():
    node = node_with(3, Asked())
    commit(node, 3)

    assert ask(node).result(0) == 2


def test_batches_do_not_look_for_requests_that_nobody_has_made(monkeypatch):
    node, looks = node_with(3, Asked()), []
    ask(node)
    monkeypatch.setattr(node.core.fsm.queries, "has_pending", lambda: looks.append(True))

    for index in (2, 3, 4):
        commit(node, index)

    assert (node.core.state.applied_index, looks) == (4, [])


def test_a_request_is_served_although_a_wait_within_a_batch_has_taken_its_wakeup():
    class Pausing(Asked):
        def apply(self, log):
            node.core.fsm.queries.submit(b"", answer)
            node.core.fsm._sleep_in_command()
            return super().apply(log)

    node, answer = node_with(1, Pausing()), Future()
    node.runtime.run()

    commit(node, 2)

    assert answer.result(0) == 1


def test_a_query_below_the_floor_is_answered_once_later_batches_have_reached_it():
    node = node_with(3, Asked())
    node.core.fsm.queries.raise_floor(4)
    answer = ask(node)
    commit(node, 3)
    assert not answer.done()

    commit(node, 4)

    assert answer.result(0) == 3


def test_constant_questions_do_not_keep_commands_out():
    counts = []

    class Curious(RecordingFSM):
        def query(self, _):
            counts.append(len(self.commands()))
            if len(counts) < 5:
                node.core.fsm.queries.submit(b"", Future(node.host))

    node = node_with(3, Curious())
    node.core.fsm.commit(3)
    ask(node)

    assert counts == [0, 2, 2, 2, 2]


def test_a_query_exception_reaches_the_caller():
    node = node_with(3, Asked())

    assert isinstance(ask(node, b"0").exception(0), ZeroDivisionError)
    assert ask(node).result(0) == 0, "the FSM goes on"


def test_a_machine_without_answers_says_so():
    assert "no method that can be called as query(question)" in str(ask(node_with(1)).exception(0))


def test_a_question_to_a_machine_without_a_state_fails():
    node = node_with(2, Broken())
    node.core.fsm.restore(write_snapshot(node, 5, 1, commands=4))

    assert isinstance(ask(node).exception(0), SnapshotError)
