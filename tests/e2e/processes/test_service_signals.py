"""Test the signal handling and systemd notifications of `raft serve`."""

import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.cli.main import main
from raft.client import RaftClient
from raft.testing.cluster import wait_for
from tests.support.hosts import WAIT_TIMEOUT, Host

pytestmark = pytest.mark.fresh

_APP = """
import os
import time

from examples.counter import Counter
from raft.folder import open_node
from raft.transport import MutualTLS, TLSTransport


class Slow(Counter):
    def restore(self, reader):
        time.sleep(1.0)
        super().restore(reader)


def make_node():
    own, at = "ca/servers/n1/", os.environ["MEMBERS"].removeprefix("n1=")
    files = [own + name for name in ("server.crt", "server.key", "authority.crt")]
    transport = TLSTransport(at, ssl_context=MutualTLS.from_files(*files))
    return open_node("data", Slow(), "n1", {"n1": at}, transport=transport)
"""

Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts the service, with more variables in its environment."""
    (tmp_path / "app.py").write_text(_APP)
    assert main(["certificates", "create", f"{tmp_path}/ca"]) == 0
    assert main(["certificates", "issue", f"{tmp_path}/ca", "n1"]) == 0
    members, begun = f"n1={free_address()}", []

    def start(**more: str) -> subprocess.Popen[bytes]:
        begun.append(Host(tmp_path, "n1", members, "app:make_node", **more))
        return begun[-1].process

    yield start
    for host in begun:
        host.kill()


@pytest.mark.timeout(90)
def test_a_reload_takes_new_certificates_and_goes_on(start: Start, tmp_path: Path) -> None:
    process = start()
    with RaftClient(f"unix://{tmp_path}/n1.sock") as client:
        wait_for(client.is_ready, WAIT_TIMEOUT, "a leader")
        before = float(client.stats()["certificate_days_left"])
        assert main(["certificates", "issue", f"{tmp_path}/ca", "n1", "--days", "30"]) == 0

        process.send_signal(signal.SIGHUP)

        wait_for(
            lambda: float(client.stats()["certificate_days_left"]) < 31.0 < before,
            WAIT_TIMEOUT,
            "the new certificate",
        )
        assert client.call(b"1") == 1
    process.send_signal(signal.SIGQUIT)
    assert process.wait(WAIT_TIMEOUT) == 0


@pytest.mark.timeout(90)
def test_a_long_start_asks_systemd_for_time(start: Start, tmp_path: Path) -> None:
    process = start()
    with RaftClient(f"unix://{tmp_path}/n1.sock") as client:
        client.call(b"1", WAIT_TIMEOUT)
        client.snapshot()
    process.terminate()
    assert process.wait(WAIT_TIMEOUT) == 0
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"{tmp_path}/manager")
        manager.settimeout(WAIT_TIMEOUT)

        process = start(NOTIFY_SOCKET=f"{tmp_path}/manager")
        said = [manager.recv(1000).decode() for _ in range(2)]
        process.terminate()
        said.append(manager.recv(1000).decode())

    assert said == ["EXTEND_TIMEOUT_USEC=30000000", "READY=1", "STOPPING=1"]
    assert process.wait(WAIT_TIMEOUT) == 0


@pytest.mark.timeout(90)
def test_nobody_needs_to_hear_it(start: Start, tmp_path: Path) -> None:
    """Containers inherit the variable without the socket."""
    process = start(NOTIFY_SOCKET=f"{tmp_path}/gone/manager")

    with RaftClient(f"unix://{tmp_path}/n1.sock") as client:
        assert client.call(b"1", WAIT_TIMEOUT) == 1
    process.terminate()
    assert process.wait(WAIT_TIMEOUT) == 0
