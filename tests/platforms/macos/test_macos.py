"""A few seconds under the model of macOS. `make check-full PART=macos` runs much more."""

import os
import subprocess
import sys
import textwrap
from contextlib import closing
from pathlib import Path

import pytest

from raftsqlite.fsm.handles import Handle
from tests.platforms.macos.run import macos_variables

pytestmark = pytest.mark.full

CHECKOUT = Path(__file__).parents[3]


def python(*arguments: str) -> str:
    with macos_variables() as variables:
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=CHECKOUT,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=200,
        )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def program(text: str) -> str:
    return python("-W", "error", "-c", textwrap.dedent(text))


def test_the_model_is_in_force() -> None:
    assert program("import sys; print(sys.platform)") == "darwin"


def test_a_node_serves_and_closes_promptly_and_the_fixtures_work() -> None:
    checks = [
        "test_node.py::test_a_node_keeps_its_writes_over_ctrl_c_and_a_kill",
        "test_node.py::test_closing_waits_for_no_timeout",
        "test_fixtures.py::test_pytest_gives_each_test_a_fresh_node[journal:Journal]",
    ]
    names = [f"tests/platforms/development/{check}" for check in checks]

    assert "3 passed" in python("-m", "pytest", "-q", "-pno:cacheprovider", *names)


def test_a_state_machine_asks_sqlite_to_flush_the_drive(tmp_path: Path) -> None:
    (path := tmp_path / "state.db").touch()

    with closing(Handle(path, writable=True)) as handle:
        assert handle.cursor.execute("PRAGMA fullfsync").fetchall() == [(1,)]


def test_a_node_raises_its_limit_of_256_open_files() -> None:
    limit = program("""
        import resource
        from raft.util import system

        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard_limit))
        system.raise_open_file_limit()
        print(system.open_file_limit() == min(hard_limit, 10240))
    """)

    assert limit == "True"


def test_a_client_learns_which_user_serves_the_socket() -> None:
    user = program("""
        import socket
        from raft.util import system

        near, far = socket.socketpair()
        with near, far:
            print(system.peer_user(near))
    """)

    assert user == str(os.geteuid())


def test_a_connection_that_was_reset_in_the_backlog_does_not_fail_the_listener() -> None:
    program("""
        import socket, struct
        from raft.transport.dialing import set_socket_options
        from raft.util import system

        with socket.create_server(("127.0.0.1", 0)) as listening:
            with socket.create_connection(listening.getsockname()) as caller:
                caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                accepted, _ = listening.accept()
            with accepted:
                assert system.wait_for(accepted.fileno(), system.POLLIN, 60)
                set_socket_options(accepted)
    """)
