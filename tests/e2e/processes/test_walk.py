"""Exercise all shared primitives as an application would, while their node stops and restarts.

The objects are created at module level. Threads, asyncio tasks, and forked and spawned workers use
them, and exit through exceptions, `sys.exit` and Ctrl-C.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raft.shared import Shared
from tests.support.hosts import WAIT_TIMEOUT, Host

PLACES = ("threads", "tasks", "fork", "spawn")
ENDS = ("well", "error", "exit", "interrupt")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Host]:
    node = Host(tmp_path)
    yield node
    node.kill()


def restart(node: Host) -> None:
    node.end(signal.SIGTERM)
    node.start()


def kill(node: Host) -> None:
    node.kill()
    time.sleep(1)  # the application goes on meanwhile
    node.start()


def restore(node: Host) -> None:
    node.command("restore", "walk.raft")


@pytest.mark.timeout(240)
def test_applications_go_on(node: Host) -> None:
    """After each use the others have their turn at once, nothing is lost, and copies follow."""
    shared, count, kept = Shared(node.address, timeout=WAIT_TIMEOUT), 0, 0
    program = [sys.executable, "-W", "ignore", str(Path(__file__).with_name("walk.py"))]
    with subprocess.Popen(
        program, env=node.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as application:
        assert application.stdin is not None
        assert application.stdout is not None
        for number, event in enumerate((None, restart, kill, restore)):
            if event is not None:
                event(node)
            if event is restore:
                count = kept
            for shift, place in enumerate(PLACES):
                end, step = ENDS[(number + shift) % len(ENDS)], 10 * number + shift
                shared.dict("flags").set("number", step)
                print(place, end, step, file=application.stdin, flush=True)
                uses, *rest = application.stdout.readline().split()

                assert uses.isdecimal(), (place, end, " ".join((uses, *rest)))
                count += int(uses)
                assert shared.counter("visits").get() == count, (place, end)
                with shared.lock("report", wait=2), shared.semaphore("mailer", 2, wait=2):
                    pass
            if number == 0:
                node.command("backup", "walk.raft")
                kept = count
        assert int(rest[0]) > 5, "the job was not run"
        application.stdin.close()
    assert "queue/mails" not in shared.sizes()["keys"]
