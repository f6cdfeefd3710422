"""Test how a node detects that a client's process has exited."""

import errno
import os
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.interfaces import FarewellFSM
from raft.ipc.process_watch import PeerProcess
from raft.ipc.protocol import GREETING
from raft.shared import SharedMachine
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from raft.util.system import raise_open_file_limit

pytestmark = pytest.mark.real_time

SELECTABLE = 1024  # `select` takes no descriptor from there on
PEER_PIDFD = 77


def test_a_process_is_watched_beside_a_thousand_others() -> None:
    raise_open_file_limit()
    ours, theirs = socket.socketpair()
    others = [os.dup(0) for _ in range(SELECTABLE)]
    try:
        with closing(PeerProcess(ours)) as process:
            assert not process.wait_for_exit(0.0)
    finally:
        for descriptor in others:
            os.close(descriptor)
        ours.close()
        theirs.close()


class OldKernel(socket.socket):
    """A socket of Linux before 6.5, which gives no descriptor of its peer."""

    def getsockopt(self, level: int, option: int, *size: int) -> Any:  # type: ignore[override]
        if option == PEER_PIDFD:
            raise OSError(errno.ENOPROTOOPT, "Protocol not available")
        return super().getsockopt(level, option, *size)


class OtherContainer(socket.socket):
    """A socket whose peer has no process id here."""

    def getsockopt(self, level: int, option: int, *size: int) -> Any:  # type: ignore[override]
        if option == socket.SO_PEERCRED:
            return struct.pack("3i", 0, 0, 0)
        return super().getsockopt(level, option, *size)


def gives_descriptors() -> bool:
    ours, theirs = socket.socketpair()
    with ours, theirs, suppress(OSError):
        os.close(ours.getsockopt(socket.SOL_SOCKET, PEER_PIDFD))
        return True
    return False


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
@pytest.mark.parametrize("kind", [socket.socket, OldKernel, OtherContainer])
def test_the_end_of_a_process_is_seen_without_pidfd_open(
    kind: type[socket.socket], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if kind is OtherContainer and not gives_descriptors():
        pytest.skip("it takes Linux 6.5")
    monkeypatch.delattr(os, "pidfd_open", raising=False)  # as in conda-forge's Python
    code = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); input()"
    with (
        socket.create_server(f"{tmp_path}/s", family=socket.AF_UNIX) as listening,
        subprocess.Popen([sys.executable, "-c", code, f"{tmp_path}/s"], stdin=PIPE) as child,
        kind(fileno=listening.accept()[0].detach()) as sock,
        closing(PeerProcess(sock)) as process,
    ):
        assert not process.wait_for_exit(0.0)

        child.kill()

        assert process.wait_for_exit(20.0)


class SessionWatcher(RecordingFSM, FarewellFSM):
    """Wants to know whose process has ended."""

    def farewell(self, session: bytes) -> bytes:
        return b"gone: " + session


class OwnFarewell(RecordingFSM):
    """Has a method of that name for itself."""

    def farewell(self, name: str) -> None:
        raise AssertionError("only the application may call this")


CLIENT = """
import sys
from raft.client import RaftClient
client = RaftClient(sys.argv[1])
client.call(b"here")
assert client.stats()["shared"] == "true"
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", [SessionWatcher, OwnFarewell])
def test_a_state_machine_beside_the_parts_hears_who_has_gone(
    kind: type[RecordingFSM], tmp_path: Path
) -> None:
    machine = kind()
    with Cluster(1, make_fsm=lambda: SharedMachine(machine)) as cluster:
        with Endpoint(cluster.leader().node, f"unix://{tmp_path}/s"):
            subprocess.run([sys.executable, "-c", CLIENT, f"unix://{tmp_path}/s"], check=True)
            if kind is SessionWatcher:
                wait_for(lambda: len(machine.commands()) == 2, 20, "the farewell")
                assert machine.commands()[1].startswith(b"gone: ")
        assert machine.commands()[0] == b"here"


NODE = """
import resource, sys
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.testing.fsm import RecordingFSM
resource.setrlimit(resource.RLIMIT_NOFILE, (512, 512))
with open_node(sys.argv[1], RecordingFSM(), "n1", {"n1": "127.0.0.1:0"}) as node:
    with Endpoint(node, sys.argv[2]):
        print(flush=True)
        sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("greets", [True, False], ids=["idle", "silent"])
def test_clients_leave_the_node_files_for_its_own_work(tmp_path: Path, greets: bool) -> None:
    raise_open_file_limit()
    address = f"unix://{tmp_path}/s"
    command = [sys.executable, "-c", NODE, f"{tmp_path}/n1", address]
    with ExitStack() as opened:
        node = opened.enter_context(subprocess.Popen(command, stdin=PIPE, stdout=PIPE))
        assert node.stdout is not None
        node.stdout.readline()
        operator = opened.enter_context(RaftClient(address))
        operator.call(b"a", 30.0)
        for _ in range(600):
            idle = opened.enter_context(socket.socket(socket.AF_UNIX))
            idle.settimeout(8.0)  # less than a silent one may stay
            idle.connect(f"{tmp_path}/s")
            with suppress(ConnectionError):
                idle.sendall(GREETING if greets else b"")
                idle.recv(len(GREETING))  # the node has taken it

        assert operator.save_backup(f"{tmp_path}/backup") > 0
