"""Test the shared primitives while client processes and nodes are killed.

To run more rounds than the default, and print how long the other processes waited:

    RAFT_TEST_ROUNDS=20 pytest -s tests/e2e/processes/test_shared_processes.py -k killed_owner
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raft.shared import Shared
from raft.testing.cluster import wait_for
from tests.faults.torture.parts import write_token
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host

ROUNDS = int(os.environ.get("RAFT_TEST_ROUNDS", "3"))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Host]:
    node = Host(tmp_path)
    yield node
    node.kill()


class Owner:
    """A process that has the lock."""

    def __init__(self, node: Host, folder: Path, ttl: float = 15.0) -> None:
        self.resource = folder / "resource"
        program = [sys.executable, str(Path(__file__).with_name("shared_worker.py"))]
        self.process = subprocess.Popen(
            [*program, node.address, str(ttl), str(self.resource)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
        )
        assert self.process.stdout is not None
        self.token = int(self.process.stdout.readline())

    def __enter__(self) -> Owner:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate(timeout=WAIT_TIMEOUT)


@pytest.mark.timeout(60 + 20 * ROUNDS)
def test_a_killed_owner_s_lock_is_free_at_once(node: Host, tmp_path: Path) -> None:
    """Not after its time to live, which is 15 s."""
    waits = []
    for _ in range(ROUNDS):
        with Owner(node, tmp_path) as owner:
            killed_at = time.monotonic()
            owner.process.kill()
            with Shared(node.address, timeout=WAIT_TIMEOUT).lock("job", wait=10.0) as lock:
                waits.append(time.monotonic() - killed_at)
                assert lock.token > owner.token

    print(f"the next owner after {min(waits):.2f} to {max(waits):.2f} s in {ROUNDS} trials")
    assert max(waits) < 5.0


@pytest.mark.timeout(90)
def test_a_stopped_owner_loses_the_lock_after_its_time_and_knows_it(
    node: Host, tmp_path: Path, monkeypatch
) -> None:
    # Only the expiry of the lock can end the wait for it in time.
    monkeypatch.setattr("raft.shared.client.connection._ACQUIRE_RETRY_INTERVAL", 3600.0)
    with Owner(node, tmp_path, 2.0) as owner:
        owner.process.send_signal(signal.SIGSTOP)

        with Shared(node.address, timeout=WAIT_TIMEOUT).lock("job") as lock:
            assert write_token(owner.resource, lock.token)
            owner.process.send_signal(signal.SIGCONT)
            said, _ = owner.process.communicate("\n", timeout=WAIT_TIMEOUT)

    assert said.split() == ["refused", "lost"]


@pytest.mark.timeout(60 + 20 * ROUNDS)
def test_counting_goes_on_while_the_node_is_killed(node: Host) -> None:
    """No error, and each counts once, without any id of the caller's."""
    counted, failures = [0] * 4, []
    is_over = threading.Event()

    def work(number: int) -> None:
        counter = Shared(node.address, timeout=WAIT_TIMEOUT).counter("all")
        try:
            while not is_over.is_set():
                counter.add()
                counted[number] += 1
        except BaseException as error:  # noqa: BLE001 - reported below
            failures.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(ROUNDS):
        before = sum(counted)
        wait_for(
            lambda before=before: failures or sum(counted) > before + 50, WAIT_TIMEOUT, "counting"
        )
        node.kill()
        node.start()
    is_over.set()
    for thread in threads:
        thread.join(WAIT_TIMEOUT)

    print(f"the node was killed {ROUNDS} times, counted={sum(counted)}")
    assert failures == []
    assert Shared(node.address, timeout=WAIT_TIMEOUT).counter("all").get() == sum(counted)
