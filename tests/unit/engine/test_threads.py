"""Test that a node starts all or none of its threads, and leaves nobody waiting when it stops."""

import os
from contextvars import ContextVar

import pytest

from raft.engine.lifecycle import interception
from raft.engine.lifecycle.store_registry import StoreClaim
from raft.errors import (
    FSMFailedError,
    NotAppliedError,
    NoThreadError,
    OutcomeUnknownError,
    RaftError,
    StoreLockedError,
)
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestPreVoteRequest,
    TimeoutNowRequest,
)
from raft.metrics import InmemSink
from raft.sessions import ExactlyOnce
from raft.testing.fsm import RecordedSnapshot, RecordingFSM
from raft.testing.script import Asked, header
from raft.types import RaftState
from tests.unit.engine.transports import Capable
from tests.unit.sole_server import Machine, OnDisk, SoleServer, Transport, raiser


class Filtering(Capable):
    def consumer(self):
        return super().consumer()


@pytest.fixture
def server():
    return SoleServer()


def add_peer(server):
    def respond(call):
        if not isinstance(request := call.request, AppendEntriesRequest):
            return OSError("refused")
        last = request.prev_log_index + len(request.entries)
        return AppendEntriesResponse(header("n2"), request.term, last, True)

    server.transport.has_pipelines, server.transport.respond = False, respond
    server.node.add_voter("n2", "n2:1").result(1)


def test_a_stop_ends_all_threads_at_once_and_frees_the_transport_and_the_stores(server, caplog):
    node = server.start(transport=Capable)
    began = server.runtime.now
    caplog.clear()
    server.stop()
    assert (server.runtime.now, caplog.text) == (began, "")
    assert (server.core.state.role, server.transport.is_closed) == (RaftState.SHUTDOWN, True)
    assert node.shutdown().done()
    server.run()


def test_no_command_is_accepted_once_shutdown_has_returned(server):
    node = server.start()
    node.shutdown()
    assert isinstance(node.apply(b"x").exception(0), NotAppliedError)


@pytest.mark.parametrize(
    "name",
    [
        "shutdown",
        "events",
        "disk",
        "snapshots",
        "forward",
        "read",
        "main",
        "metrics",
        "rpc",
    ],
)
def test_a_start_that_lacks_a_thread_leaves_the_stores_and_the_transport_usable(server, name):
    server.runtime.no_thread_for, began = f"n1-{name}", server.runtime.now
    with pytest.raises(NoThreadError):
        server.start(transport=Filtering, metrics=InmemSink())
    assert (server.transport.is_closed, server.runtime.now) == (False, began)
    server.runtime.no_thread_for = ""
    server.run()


@pytest.mark.parametrize("name", ["read", "metrics"])
def test_an_unused_feature_costs_no_thread(server, name):
    server.runtime.no_thread_for = f"n1-{name}"
    assert server.start(RecordingFSM()).apply(b"x").result(1) == 1


def test_sessions_work_on_a_transport_that_cannot_forward(server):
    assert server.start(ExactlyOnce(Machine())).call(b"x") == 1


@pytest.mark.parametrize("transport", [Transport, Capable, Filtering])
def test_requests_arrive_directly_unless_that_would_bypass_a_consumer(server, transport):
    server.start(transport=transport)
    asked = Asked(RequestPreVoteRequest(header("n2"), 1, 0, 0))
    deliver = server.transport.deliver if transport is Capable else server.transport.consumer().put
    deliver(asked.rpc)
    server.runtime.run()
    assert asked.is_answered


def test_a_transport_learns_the_peers_the_metrics_and_how_long_a_heartbeat_may_queue(server):
    server.start(transport=Capable, metrics=InmemSink())
    add_peer(server)
    assert server.transport.addresses() == ["n2:1"]
    assert server.transport.metrics is server.core.metrics
    assert server.transport.queue_delay < server.core.config.leader_lease_timeout


@pytest.mark.parametrize("transfer", [False, True])
def test_a_leader_tries_a_transfer_if_asked_and_stops_even_if_that_fails(server, transfer):
    node = server.start()
    add_peer(server)
    node.shutdown(transfer=transfer).result(1)
    assert (
        any(isinstance(each.request, TimeoutNowRequest) for each in server.transport.calls)
        == transfer
    )


def test_the_first_failure_of_a_thread_stops_the_node_and_is_the_one_reported(server, caplog):
    node = server.start()
    server.core.threads.spawn("one", raiser(ValueError("cause")))
    server.core.threads.spawn("two", raiser(ValueError("consequence")))
    server.runtime.advance(0.2)
    assert (str(node.failure), server.transport.is_closed) == ("cause", True)
    assert "cause" in str(node.apply(b"x").exception(0))
    assert caplog.text.count("node failed") == 1


def test_a_fault_of_the_state_machine_stops_the_node(server):
    node = server.start(Machine(raiser(MemoryError())))
    node.apply(b"x")
    server.runtime.advance(0.2)
    assert isinstance(node.failure, FSMFailedError)


def test_a_state_machine_that_hangs_leaves_no_caller_waiting(server, caplog):
    node = server.start(Machine(lambda _: server.runtime.event().wait()))
    command = node.apply(b"x")
    server.runtime.advance(0.1)
    snapshot = node.snapshot()
    server.stop()
    assert isinstance(command.exception(0), OutcomeUnknownError)
    assert isinstance(snapshot.exception(0), RaftError)
    assert "threads=raft-n1-fsm" in caplog.text


def test_stores_stay_claimed_while_a_write_may_still_finish(server):
    node = server.start()
    server.store.before_write = lambda _: server.runtime.event().wait()
    command = node.apply(b"x")
    server.runtime.advance(0.1)
    server.stop()
    assert isinstance(command.exception(0), OutcomeUnknownError)
    with pytest.raises(StoreLockedError):
        server.start()


def test_a_main_thread_that_hangs_leaves_no_caller_waiting(server):
    node = server.start()
    server.core.leadership.peers.send_entries = lambda *_: server.runtime.event().wait()
    appended = node.apply(b"x")
    server.runtime.advance(0.1)
    queued = node.apply(b"y")
    server.stop()
    assert isinstance(appended.exception(0), OutcomeUnknownError)
    assert isinstance(queued.exception(0), NotAppliedError)


def test_state_on_disk_is_not_closed_under_a_snapshot(server, monkeypatch):
    node, finish = server.start(OnDisk()), server.runtime.event()
    monkeypatch.setattr(RecordedSnapshot, "persist", lambda *_: finish.wait())
    snapshot = node.snapshot()
    server.runtime.run()
    server.stop()
    assert (snapshot.done(), server.fsm.closings) == (True, 0)
    finish.set()
    server.runtime.run()
    assert server.fsm.closings == 1


def test_a_node_stops_although_its_ports_fail_to_close(server, caplog):
    server.start()._lifecycle.services.callback(raiser(OSError()))
    server.transport.close = raiser(OSError())
    server.stop()
    assert "closing the endpoints failed" in caplog.text
    server.run()


def test_a_state_machine_cannot_wait_for_its_own_node(server):
    node = server.start(Machine(lambda _: server.node.barrier().result()))
    assert "DeadlockError" in str(node.apply(b"x").exception(1))


def test_no_node_starts_while_a_recovery_runs_the_users_factory(server):
    seen = []
    with interception.intercepted(seen.append):
        server.start()
    assert ([each.storage for each in seen], server.store.last_index()) == ([server.stores], 1)
    assert not interception.is_active()


def test_a_refused_claim_keeps_no_store_and_frees_none_of_the_owner(server):
    StoreClaim("owner", server.store)
    for _ in range(2):
        with pytest.raises(StoreLockedError, match="owner"):
            StoreClaim("second", server.snapshots, server.store)
    StoreClaim("third", server.snapshots)


def test_a_claim_does_not_bind_a_forked_child(server, monkeypatch):
    inherited = StoreClaim("parent", server.store)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        StoreClaim("child", server.store)
        inherited.release()
        with pytest.raises(StoreLockedError, match="child"):
            StoreClaim("third", server.store)


def test_a_second_halt_at_the_same_entry_blames_the_entry(server):
    server.run(b"x")
    for is_second in (False, True):
        node = server.start(Machine(raiser(MemoryError())))
        assert ("the entry itself" in str(node.failure)) == is_second


def test_the_context_of_a_start_reaches_restore_but_no_command(server):
    node = server.start()
    node.apply(b"x").result(1)
    node.snapshot().result(1)
    server.stop()
    variable, seen = ContextVar("application", default=None), []

    def look(_):
        seen.append(variable.get())

    token = variable.set("set")
    server.run(b"y", fsm=Machine(look, look))
    variable.reset(token)
    assert seen == ["set", None]
