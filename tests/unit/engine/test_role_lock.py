"""Test the role lock, which lets other threads handle a message while the main thread is idle."""

from dataclasses import replace

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import ConfigReloaded
from raft.consensus.state import HardState
from raft.errors import RaftInternalError, ShutdownOutcomeUnknownError
from raft.messages import AppendEntriesRequest
from raft.testing.script import Asked, ScriptedNode, entries, header
from raft.types import RaftState


@pytest.fixture
def node():
    return ScriptedNode(hard_state=HardState(1))


def new_entries(*terms, term=1):
    return AppendEntriesRequest(header("n2"), term, 1, 1, tuple(entries(2, terms=terms)))


def bring(node, request):
    """Deliver a request as the thread of a connection does; return it, and that thread."""
    asked = Asked(request)
    asked.rpc.is_awaited = True
    task = node.runtime.spawn("conn", lambda: node.core.inbox.deliver(asked.rpc))
    node.runtime.run()
    return asked, task


def test_entries_are_stored_and_answered_by_the_thread_that_brings_them(node):
    node.start(Follower)
    writers = []
    node.store.before_write = lambda _: writers.append(node.runtime.current())

    asked, task = bring(node, new_entries(1, 1))

    assert writers == [task.greenlet]
    assert (asked.response.success, asked.response.last_log) == (True, 3)


def test_entries_that_an_inline_request_commits_are_applied_after_its_response(node):
    node.start(Follower)
    asked, deferred = Asked(replace(new_entries(1), leader_commit=2)), []
    asked.rpc.is_awaited, asked.rpc.defer = True, deferred.append
    node.runtime.spawn("conn", lambda: node.core.inbox.deliver(asked.rpc))
    node.runtime.run()
    assert asked.response.success

    for function in deferred:
        function()
    node.runtime.run()

    assert node.fsm.commands() == [b"2/1"]


def test_an_inline_handler_responds_only_after_its_write(node):
    node.start(Follower)
    node.store.before_write = lambda _: node.runtime.event().wait()

    assert not bring(node, new_entries(1))[0].is_answered


def test_no_rpc_is_handled_inline_while_the_main_thread_waits_for_its_disk(node):
    node.start(Follower)
    node.store.before_write = lambda _: node.runtime.event().wait()
    node.deliver(new_entries(2, term=2))

    assert not bring(node, new_entries())[0].is_answered


def test_an_rpc_is_not_handled_inline_ahead_of_queued_messages(node):
    """The main thread has not taken the queued message yet, so the RPC is queued behind it."""
    node.start(Follower)
    writers = []
    node.store.before_write = lambda _: writers.append(node.runtime.current())
    node.core.inbox.post(ConfigReloaded())

    asked = Asked(new_entries(1))
    asked.rpc.is_awaited = True
    node.core.inbox.deliver(asked.rpc)
    assert not asked.is_answered
    node.runtime.run()

    assert asked.response.success
    assert node.runtime.test not in writers


def test_requests_of_a_thread_that_has_more_to_do_are_left_to_the_main_thread(node):
    node.start(Follower)

    asked = Asked(new_entries(1))
    node.core.inbox.deliver(asked.rpc)
    assert not asked.is_answered
    node.runtime.run()

    assert asked.response.success


def test_an_inline_handler_that_ends_a_role_wakes_the_main_thread(node):
    node.start(Candidate)

    bring(node, new_entries(1, term=9))

    assert node.core.state.role is RaftState.FOLLOWER
    assert not node.core.inbox.role_lock.try_acquire(), (
        "the main thread has the turn: it has left the role"
    )


def test_the_main_thread_probes_the_disk_soon_after_a_failed_inline_write():
    node = ScriptedNode(hard_state=HardState(1), config={"heartbeat_timeout": 5.0})
    node.start(Follower)

    def fail_once(_):
        node.store.before_write = lambda _: None
        raise OSError("broken")

    node.store.before_write = fail_once
    asked, _ = bring(node, new_entries(1))
    assert "broken" in str(asked.error)
    assert not node.core.disk.is_healthy()
    node.runtime.advance(0.2)

    assert node.core.disk.is_healthy()
    assert bring(node, new_entries(1))[0].response.success


def test_an_internal_error_in_an_inline_handler_halts_the_node(node, monkeypatch):
    def fail(*_):
        raise RaftInternalError("broken")

    monkeypatch.setattr(node.core.corruption, "clear_if_repaired", fail)
    node.start(Follower)

    asked, _ = bring(node, new_entries(1))

    assert isinstance(asked.error, RaftInternalError)
    assert [type(error) for error in node.crashes] == [RaftInternalError]


def test_the_main_thread_ends_though_an_inline_handler_waits_for_its_disk(node):
    """The inline handler decides nothing after the shutdown, whenever its write ends."""
    started = node.start(Follower)
    door = node.runtime.event()
    node.store.before_write = lambda _: door.wait()
    asked, _ = bring(node, new_entries(1))
    ended = []
    started.leave = lambda: ended.append(True)

    node.core.inbox.close()
    node.runtime.run()
    assert ended
    door.set()
    node.runtime.run()

    assert isinstance(asked.error, ShutdownOutcomeUnknownError)
    assert node.core.state.published().last_log.index == 1


def test_the_main_thread_waits_for_a_running_inline_handler(node):
    started = node.start(Follower)
    ended, door = [], node.runtime.event()
    started.leave = lambda: ended.append(True)
    handle = started.handle

    def handle_slowly(message):
        door.wait()
        handle(message)

    started.handle = handle_slowly
    asked, _ = bring(node, new_entries(1))
    node.core.inbox.close()
    node.runtime.run()
    assert not ended

    door.set()
    node.runtime.run()

    assert ended
    assert isinstance(asked.error, ShutdownOutcomeUnknownError)
