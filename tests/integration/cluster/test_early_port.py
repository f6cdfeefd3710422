"""Test that a node accepts connections during the slow steps of its start."""

import socket

import pytest

import raft
from examples.ports import free_address
from raft.testing.fsm import RecordingFSM
from raft.transport.listening import listen, reserve, split_address
from raftsqlite import SQLiteStore

pytestmark = pytest.mark.real_time


@pytest.fixture
def address(tmp_path, monkeypatch):
    address = free_address()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOST", "n1")
    monkeypatch.setenv("MEMBERS", f"n1={address}")
    monkeypatch.setenv("FOLDER", str(tmp_path / "data/n1"))
    monkeypatch.setenv("RAFT_SOCKET", "raft.sock")
    monkeypatch.setattr("signal.signal", lambda *_: None)
    return address


def run_application(while_loading=lambda: None):
    def machine():
        while_loading()
        return RecordingFSM()

    return raft.embed(machine)


def test_a_connection_made_while_the_application_loads_reaches_the_node(address):
    run_application().shutdown().result()

    with socket.socket() as peer, run_application(lambda: peer.connect(split_address(address))):
        peer.setblocking(False)
        with pytest.raises(BlockingIOError):  # a reset would end the peer's wait
            peer.recv(1)


def test_an_application_that_begins_to_bind_the_port_itself_fails_only_once(address):
    run_application().shutdown().result()
    with pytest.raises(OSError, match=r"in use|one usage"):
        run_application(lambda: listen(address).close())

    run_application(lambda: listen(address).close()).shutdown().result()


def test_the_port_stays_free_for_an_application_with_its_own_node(address):
    def make_node():
        listen(address).close()
        return raft.open_node("data/n1", RecordingFSM(), "n1", {"n1": address})

    for _ in range(2):
        with raft.embed(make_node) as node:
            assert node.stats()["server_id"] == "n1"


def test_open_node_listens_before_it_reads_the_log(address, monkeypatch):
    open_log_store = raft.folder.open_log_store

    def connect_and_open(*arguments, **options):
        if not options.get("read_only"):
            peer.connect(split_address(address))
        return open_log_store(*arguments, **options)

    monkeypatch.setattr(raft.folder, "open_log_store", connect_and_open)
    with socket.socket() as peer, raft.open_node("n1", RecordingFSM(), "n1", {"n1": address}):
        assert peer.getpeername() == split_address(address)


def test_the_port_is_left_to_the_process_that_has_the_folder(address):
    reserve(address)

    with SQLiteStore("raft.db"), pytest.raises(raft.StoreLockedError):
        raft.open_node(".", RecordingFSM(), "n1", {"n1": address}, wait=0)

    listen(address).close()
