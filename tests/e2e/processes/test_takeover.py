"""Test that a new process can take over a store from an old one, as in a web server restart."""

import errno
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raft import InvalidConfigError, StoreLockedError
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore

HOLDER = """
import sys
from raftsqlite import SQLiteStore
with SQLiteStore(sys.argv[1]):
    print("open", flush=True)
    sys.stdin.readline()
"""

OPENER = """
import sys
from raft import StoreLockedError
from raftsqlite import SQLiteStore
try:
    SQLiteStore(sys.argv[1])
except StoreLockedError as error:
    print(error)
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "raft.db"


@pytest.fixture
def holder(path: Path) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, path],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == "open\n"
        yield child
        child.kill()


def test_a_store_is_opened_once_its_former_owner_has_closed_it(path, holder):
    later = threading.Timer(0.3, holder.stdin.close)
    later.start()

    with SQLiteStore(path, lock_timeout=20) as store:
        assert store.last_index() == 0
    later.join()


def test_a_store_that_stays_open_is_refused_in_time(path, holder):
    began = time.monotonic()

    with pytest.raises(StoreLockedError, match=r"waited 0\.2 s"):
        SQLiteStore(path, lock_timeout=0.2)

    assert time.monotonic() - began >= 0.2
    assert holder.poll() is None


def test_a_process_that_goes_on_waiting_is_told_the_cause_and_the_cure(path, holder):
    waiter = "import sys, raftsqlite; raftsqlite.SQLiteStore(sys.argv[1], lock_timeout=2).close()"

    with subprocess.Popen(
        [sys.executable, "-c", waiter, path], stderr=subprocess.PIPE, text=True
    ) as second:
        warning = second.stderr.readline()  # nothing has configured logging
        second.kill()

    assert warning.startswith("waiting for another process")
    assert f"owner=process {holder.pid}" in warning
    assert all(cure in warning for cure in ("--workers 1", "RaftClient", "Endpoint"))


def test_a_reloader_s_child_is_told_of_reloaders(path):
    with SQLiteStore(path):
        found = subprocess.run(
            [sys.executable, "-c", OPENER, path], capture_output=True, text=True, check=True
        )

    assert "use_reloader=False" in found.stdout


def test_a_second_store_in_one_process_is_called_that(path):
    with SQLiteStore(path), pytest.raises(StoreLockedError, match="is open in this process"):
        SQLiteStore(path)


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as found:
        yield found


def test_an_address_is_bound_once_its_former_owner_has_left(listener):
    host, port = listener.getsockname()
    later = threading.Timer(0.3, listener.close)
    later.start()

    TCPTransport(f"{host}:{port}", bind_timeout=20).close()
    later.join()


def test_an_address_that_stays_in_use_is_refused_in_time(listener, caplog):
    host, port = listener.getsockname()

    with pytest.raises(OSError, match=rf"{port} is in use.*Stop it, or choose another port"):
        TCPTransport(f"{host}:{port}", bind_timeout=0.2)
    assert f"cannot listen at {host}:{port} yet, trying for 0.2 s: another process" in caplog.text


def test_a_server_waits_for_the_network_as_while_its_machine_starts(monkeypatch, caplog):
    listen, missing = socket.create_server, iter([errno.EADDRNOTAVAIL, errno.EADDRNOTAVAIL])

    def not_yet(*arguments, **more):
        if (number := next(missing, 0)) != 0:
            raise OSError(number, "Cannot assign requested address")
        return listen(*arguments, **more)

    monkeypatch.setattr(socket, "create_server", not_yet)

    TCPTransport("127.0.0.1:0", bind_timeout=20).close()
    assert "cannot listen at 127.0.0.1:0 yet" in caplog.text


def test_an_address_of_another_machine_is_named():
    with pytest.raises(OSError, match=r"192\.0\.2\.1:0 is not an address of this machine"):
        TCPTransport("192.0.2.1:0")


def test_a_name_that_means_this_machine_alone_is_said(monkeypatch, caplog):
    """Debian's installer writes `127.0.1.1 <own name>` into /etc/hosts."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.1.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)

    TCPTransport("shop1:0", "shop1:7000").close()

    assert "no other machine can reach this server: shop1 resolves to 127.0.1.1 here" in caplog.text


def test_waits_without_sense_are_refused(path):
    for seconds in (-1.0, float("nan"), 1e9):
        with pytest.raises(ValueError, match="lock_timeout"):
            SQLiteStore(path, lock_timeout=seconds)
        with pytest.raises(InvalidConfigError, match="bind_timeout"):
            TCPTransport("127.0.0.1:0", bind_timeout=seconds)
