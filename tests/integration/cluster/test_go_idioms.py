"""Programs that are ported from hashicorp/raft keep their habits."""

import queue
import socket
import ssl
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from types import SimpleNamespace

import pytest

from raft import (
    Configuration,
    IncompatibleLogStoreError,
    Log,
    Raft,
    RaftError,
    Server,
    has_existing_state,
    recover_cluster,
)
from raft.consensus.disk_loss.incarnations import INCARNATION_KEY
from raft.errors import PeerUnreachableError
from raft.runtime import THREADS
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore, LogCache, SegmentLog
from raft.testing.cluster import fast_config, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import NetworkTransport, SocketStream, TCPStreamLayer, TCPTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@pytest.fixture
def start():
    """Start a node whose timeouts are too long for an accidental election."""

    def start(name, logs=None, stable=None, snapshots=None, transport=None, fsm=None, **settings):
        config = fast_config(name)
        config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = 5.0
        for setting, value in settings.items():
            setattr(config, setting, value)
        transport = transport or TCPTransport("127.0.0.1:0")
        stack.callback(transport.close)
        stores = logs or InmemStore(), stable or InmemStore(), snapshots or InmemSnapshotStore()
        node = stack.enter_context(Raft(config, fsm or RecordingFSM(), *stores, transport))
        return node, transport.local_addr()

    with ExitStack() as stack:
        yield start


def found(start, **parts):
    node, address = start("n1", **parts)
    node.bootstrap_cluster(Configuration([Server("n1", address)])).result(WAIT_TIMEOUT)
    node.wait_for_leader(WAIT_TIMEOUT)
    return node


def test_membership_changes_with_the_timeout_0_wait_for_their_turn(start):
    addresses = {name: start(name)[1] for name in ("n2", "n3", "n4")}
    node = found(start)

    changes = [
        node.add_voter("n2", addresses["n2"], 0, 0),
        node.add_voter("n3", addresses["n3"], 0, 0, catch_up=True),
        node.add_nonvoter("n4", addresses["n4"], 0, 0),
        node.demote_voter("n4", 0, 0),
        node.remove_server("n4", 0, 0),
    ]

    assert [change.error(WAIT_TIMEOUT) for change in changes] == [None] * 5
    members = node.get_configuration().configuration()
    assert sorted(server.id for server in members.voters()) == ["n1", "n2", "n3"]
    assert members.server("n4") is None


def test_a_full_queue_of_commands_does_not_refuse_a_membership_change(start):
    node = found(start, max_append_entries=1)
    address = start("n2")[1]

    for _ in range(20):
        node.apply(b"x", 0)
        assert node.add_nonvoter("n2", address, 0, 0).error(WAIT_TIMEOUT) is None


@pytest.mark.parametrize("kind", [queue.Queue, queue.SimpleQueue])
def test_an_unread_queue_gets_every_change_of_leadership(start, kind):
    changes = kind()
    first = found(start, notify_ch=changes)
    second, address = start("n2")
    first.add_voter("n2", address, catch_up=True).result(WAIT_TIMEOUT)

    for old, new in (first, second), (second, first):
        old.leadership_transfer().result(WAIT_TIMEOUT)
        wait_for(lambda new=new: new.barrier().error(WAIT_TIMEOUT) is None)
    first.shutdown().result(WAIT_TIMEOUT)

    assert [changes.get_nowait() for _ in range(changes.qsize())] == [True, False, True, False]


def test_a_queue_that_was_shut_down_does_not_stop_the_node(start):
    class Closed(queue.Queue):
        def put(self, *_):
            raise RuntimeError("shut down")

    assert found(start, notify_ch=Closed()).apply(b"x").error(WAIT_TIMEOUT) is None


def test_a_duration_as_a_timeout_is_named(start):
    with pytest.raises(TypeError, match="timeout must be seconds or None, not timedelta"):
        found(start).apply(b"x", timedelta(seconds=10))


def test_leader_ch_reads_like_a_queue(start):
    node = found(start)
    node.barrier().result(WAIT_TIMEOUT)
    channel = node.leader_ch()

    assert (channel.empty(), channel.qsize(), channel.get_nowait()) == (False, 1, True)
    assert (channel.empty(), channel.qsize()) == (True, 0)
    with pytest.raises(queue.Empty):
        channel.get_nowait()


# ---- ported stores ----


class StableStoreOfGo:
    """Numbers and bytes share their keys, as in raft-boltdb."""

    def __init__(self, missing):
        self.values, self.missing = {}, missing
        self.set = self.set_uint64 = self.values.__setitem__
        self.get_uint64 = self.get

    def get(self, key):
        if key not in self.values and isinstance(self.missing, Exception):
            raise self.missing
        return self.values.get(key, self.missing)


class LogStoreOfGo:
    def __init__(self, decode):
        below = InmemStore()
        for name in "first_index", "last_index", "store_log", "store_logs", "delete_range":
            setattr(self, name, getattr(below, name))
        self.decode = decode
        self.get_log = lambda index: self.decode(below.get_log(index))


def six_fields(log):
    return Log(*log[:6])


@pytest.mark.parametrize("missing", [b"", None, KeyError("not found")])
def test_a_stable_store_may_report_a_missing_key_as_in_go(start, missing, tmp_path):
    stable, snapshots = StableStoreOfGo(missing), InmemSnapshotStore()
    with closing(SegmentLog(tmp_path / "log", stable)) as logs:
        assert not has_existing_state(logs, stable, snapshots)
        with found(start, logs=logs, stable=stable) as node:
            node.apply(b"x").result(WAIT_TIMEOUT)
            members = node.get_configuration().configuration()
        assert stable.values[INCARNATION_KEY]  # or each restart would look like a new disk
        recover_cluster(fast_config("n1"), RecordingFSM(), logs, stable, snapshots, members)

        with start("n1", logs, stable, snapshots)[0] as node:
            node.wait_for_leader(WAIT_TIMEOUT)
            assert node.apply(b"y").error(WAIT_TIMEOUT) is None


def test_another_error_of_a_stable_store_is_no_missing_key(start):
    with pytest.raises(KeyError, match="raise KeyNotFoundError"):
        start("n1", stable=StableStoreOfGo(KeyError("bucket")))


@pytest.mark.parametrize(
    ("decode", "lack"),
    [(six_fields, "Log.checksum"), (lambda log: log._replace(type=int(log.type)), "LogType")],
)
def test_a_founder_is_told_what_its_log_store_lacks(start, decode, lack):
    with pytest.raises(RaftError, match=lack):
        found(start, logs=LogCache(8, LogStoreOfGo(decode)))


def test_a_joining_server_is_told_before_it_counts_and_the_advice_works(start):
    leader, logs, stable = found(start), LogStoreOfGo(six_fields), InmemStore()
    node, address = start("n2", logs, stable)

    leader.add_nonvoter("n2", address).result(WAIT_TIMEOUT)

    wait_for(lambda: "Log.checksum" in " ".join(node.explain()))
    assert leader.peers()[0].match_index == 0
    node.shutdown().result(WAIT_TIMEOUT)
    with pytest.raises(IncompatibleLogStoreError, match=r"sealed\(\)"):
        start("n2", logs, stable)
    logs.decode = lambda log: six_fields(log).sealed()
    node, address = start("n2", logs, stable)
    assert leader.add_voter("n2", address, catch_up=True).error(WAIT_TIMEOUT) is None


@pytest.mark.parametrize("dropped", [{"appended_at": 0}, {"extensions": b""}])
def test_a_log_store_is_told_of_a_field_that_it_drops(start, caplog, dropped):
    def decode(log):
        return six_fields(log)._replace(**dropped).sealed()

    node = found(start, logs=LogStoreOfGo(decode))
    for _ in range(3):
        node.apply_log(Log(0, 0, data=b"x", extensions=b"y")).result(WAIT_TIMEOUT)
    node.shutdown().result(WAIT_TIMEOUT)

    wait_for(lambda: f"does not keep Log.{next(iter(dropped))} " in caplog.text)
    assert caplog.text.count("does not keep") == 1


def test_a_snapshot_store_is_told_at_startup_what_it_lacks(start, caplog):
    class SnapshotStoreOfGo:
        def create(self, version, index, term, configuration, configuration_index, transport): ...
        def open(self, snapshot_id): ...
        def list(self):
            return []

    start("n1", snapshots=SnapshotStoreOfGo())

    wait_for(lambda: "unsettled=False)" in caplog.text and "settle and remove" in caplog.text)


# ---- transports ----


def test_the_node_reads_from_the_consumer_of_a_subclass(start):
    seen = []

    class Recording(TCPTransport):
        def consumer(self):
            below = super().consumer()

            def get(timeout):
                seen.append(below.get(timeout=timeout))
                return seen[-1]

            return SimpleNamespace(get=get)

    leader = found(start, transport=Recording("127.0.0.1:0"))
    follower, address = start("n2", transport=Recording("127.0.0.1:0"))
    leader.add_voter("n2", address, catch_up=True).result(WAIT_TIMEOUT)

    assert follower.call(b"x", WAIT_TIMEOUT) == 1
    assert any(log.data == b"x" for rpc in seen for log in getattr(rpc.command, "entries", ()))


def test_a_stream_layer_can_share_a_port_by_a_first_byte(start):
    class Multiplexed:
        def __init__(self):
            self.listener, self.streams = socket.create_server(("127.0.0.1", 0)), []
            address = f"127.0.0.1:{self.listener.getsockname()[1]}"
            self.local_addr = lambda: address

        def wrap(self, sock):
            self.streams.append(stream := SocketStream(sock, str(sock.getpeername())))
            return stream

        def accept(self, timeout):
            self.listener.settimeout(min(timeout, 0.05))
            with suppress(TimeoutError):
                sock = self.listener.accept()[0]
                sock.recv(1)
                return self.wrap(sock)

        def dial(self, address, timeout):
            sock = socket.create_connection(tuple(address.split(":")), timeout)
            sock.sendall(b"R")
            return self.wrap(sock)

        def close(self):
            for each in (self.listener, *self.streams):
                each.close()

        def abandon(self): ...

    leader = found(start, transport=NetworkTransport(Multiplexed()))
    follower, address = start("n2", transport=NetworkTransport(Multiplexed()))
    leader.add_voter("n2", address, catch_up=True).result(WAIT_TIMEOUT)

    assert follower.call(b"x", WAIT_TIMEOUT) == 1


def refuse():
    raise ConnectionRefusedError("refused")


def wrap_tls_socket():
    with ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(
        socket.socket(), server_hostname="n"
    ) as s:
        return SocketStream(s, "n2:1")


@pytest.mark.parametrize(
    ("dial", "advice"),
    [(refuse, "refused"), (socket.socket, "SocketStream"), (wrap_tls_socket, "TLSTransport")],
)
def test_a_failed_dial_of_a_stream_layer_is_an_unreachable_peer(dial, advice):
    layer = TCPStreamLayer("127.0.0.1:0", None, THREADS)
    layer.dial = lambda *_: dial()

    with (
        closing(NetworkTransport(layer)) as transport,
        pytest.raises(PeerUnreachableError, match=advice),
    ):
        transport.check_peer("n2", "127.0.0.1:1", 1.0)
