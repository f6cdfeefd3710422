"""Test how `Shared` validates its address, and what `Shared.close` shuts down."""

from collections.abc import Iterator

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import InvalidConfigError, TransportShutdownError
from raft.shared import Shared, SharedMachine
from raft.shared.client.connection import redirect_to
from raft.testing.cluster import Cluster, wait_for

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def address(tmp_path) -> Iterator[str]:
    address = f"unix://{tmp_path}/s"
    with Cluster(1, make_fsm=SharedMachine) as cluster, Endpoint(cluster.leader().node, address):
        yield address


@pytest.mark.parametrize("malformed", ["localhost:7100", "unix://raft.sock", "tcp://localhost"])
def test_a_malformed_address_is_refused_at_once(malformed):
    with pytest.raises(InvalidConfigError, match="not a valid endpoint address"):
        Shared(malformed)


def test_credentials_are_not_needed_before_the_first_call(monkeypatch):
    for name in ("SECRET_FILE", "RAFT_TLS"):
        monkeypatch.delenv(name, raising=False)
    shared = Shared("tcp://127.0.0.1:7100")

    with pytest.raises(InvalidConfigError, match="set SECRET_FILE"):
        shared.sizes()


def test_a_test_node_replaces_even_a_malformed_address(address):
    with redirect_to(address):
        assert Shared("placeholder", timeout=WAIT_TIMEOUT).counter("visits").add() == 1


@pytest.mark.slow
def test_parts_of_a_given_client_keep_working_after_close(address):
    with RaftClient(address) as client:
        shared = Shared(client, timeout=WAIT_TIMEOUT)
        flags = shared.dict("flags").copy()

        shared.close()

        for number in range(3):
            with shared.lock("flags"):
                shared.dict("flags").set("number", number)
            wait_for(lambda n=number: flags.get("number") == n, WAIT_TIMEOUT, "the copy")


@pytest.mark.slow
def test_close_ends_the_durable_functions_of_a_given_client(address):
    with RaftClient(address) as client:
        shared = Shared(client, timeout=WAIT_TIMEOUT)
        function = shared.durable(lambda: 1, name="one")
        worker = shared.work(1)
        assert function.start().result(WAIT_TIMEOUT) == 1

        shared.close()

        with pytest.raises(TransportShutdownError):
            function.start()
        wait_for(lambda: worker.failure, WAIT_TIMEOUT, "the end of the worker")
        assert isinstance(worker.failure, TransportShutdownError)


@pytest.mark.slow
def test_close_ends_all_calls_if_an_address_was_given(address):
    shared = Shared(address, timeout=WAIT_TIMEOUT)
    shared.counter("visits").add()

    shared.close()

    with pytest.raises(TransportShutdownError):
        shared.counter("visits").add()
