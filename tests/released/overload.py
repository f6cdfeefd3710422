"""Offer three times its capacity to a cluster that has servers of a release and of this checkout.

    python -m tests.released.overload 0.8.0
    python -m tests.released.overload 0.8.0 --rolling

One run has a new leader, and one an old leader. No refused command may be applied, no successful
one may be missing, and every host must serve calls again afterwards. The shares are only printed,
because they depend on the machine, and an old server's own calls are not held back.

With `--rolling`, three old servers are upgraded in the overload, and then rolled back.
"""

from __future__ import annotations

import argparse
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from examples.ports import free_address
from raft import NotAppliedError, OutcomeUnknownError, RaftClient
from tests.released.nodes import ROOT, unpack_sources
from tests.support.hosts import WAIT_TIMEOUT, Host, leader_of, start_hosts

_PROGRAM = "tests.released.overload:SlowSet"
_COST, _TIMEOUT, _FACTOR, _SECONDS = 0.04, 2.0, 3, 8.0
_NAMES = ("n1", "n2", "n3")
_RESTART_INTERVAL = 5.0  # seconds
_CATCH_UP_TIMEOUT = 120.0  # seconds; an old server replays its whole log


class SlowSet:
    """Remembers each command, and takes `_COST` seconds for it."""

    def __init__(self) -> None:
        self._commands: list[bytes] = []

    def apply(self, log) -> None:
        time.sleep(_COST)
        self._commands.append(log.data)

    def query(self, _: bytes) -> list[bytes]:
        return self._commands

    def snapshot(self) -> bytes:
        return b" ".join(self._commands)

    def restore(self, reader) -> None:
        self._commands = reader.read().split()


def _call(client: RaftClient, command: bytes) -> str:
    try:
        client.call(command, _TIMEOUT)
    except NotAppliedError:
        return "refused"
    except OutcomeUnknownError:
        return "unknown"
    return "succeeded"


def _offer(clients: list[RaftClient], seconds: float = _SECONDS) -> dict[bytes, str]:
    """Start calls on the hosts in turn, whether or not earlier ones have ended."""
    rate, began, calls = _FACTOR / _COST, time.monotonic(), {}
    with ThreadPoolExecutor(int(2 * rate * _TIMEOUT)) as pool:
        for number in range(int(rate * seconds)):
            threading.Event().wait(began + number / rate - time.monotonic())
            command = b"%d" % number
            calls[command] = pool.submit(_call, clients[number % len(clients)], command)
    return {command: call.result() for command, call in calls.items()}


def _check_states(clients: list[RaftClient], outcomes: dict[bytes, str], timeout: float) -> None:
    allowed = {"succeeded": (1,), "refused": (0,), "unknown": (0, 1)}
    for client in clients:
        copies = Counter(client.query(b"", timeout))
        wrong = {i: each for i, each in outcomes.items() if copies[i] not in allowed[each]}
        assert not wrong, f"outcomes that disagree with the state: {wrong}"


def _lead_with(hosts: list[Host], leader: Host) -> None:
    def is_leading() -> bool:
        if (current := leader_of(hosts)) not in (None, leader):
            current.command("transfer", leader.name)
        return current is leader

    leader.wait_for(is_leading, "its election")


def overload(archive: Path, *, is_leader_old: bool) -> str:
    """Run one case, and return its figures in a sentence. Raise if anything is wrong."""
    with tempfile.TemporaryDirectory() as temp, ExitStack() as stack:
        released = unpack_sources(archive, Path(temp))
        members = ",".join(f"{name}={free_address()}" for name in _NAMES)
        hosts = [
            Host(Path(temp), name, members, _PROGRAM, sources=sources)
            for name, sources in zip(_NAMES, (released, ROOT, ROOT), strict=True)
        ]
        for host in hosts:
            stack.callback(host.kill)
        clients = [stack.enter_context(RaftClient(host.address)) for host in hosts]
        _lead_with(hosts, hosts[0 if is_leader_old else 1])
        for client in clients * 5:
            client.call(b"before", WAIT_TIMEOUT)

        outcomes = _offer(clients)

        ended = time.monotonic()
        for host in hosts:
            host.until(lambda client: _call(client, b"after") == "succeeded", "a call")
        recovery = time.monotonic() - ended
        _check_states(clients, outcomes, WAIT_TIMEOUT)
    counts = Counter(outcomes.values())
    return (
        f"{'old' if is_leader_old else 'new'} leader: {dict(sorted(counts.items()))} at a capacity"
        f" of {_SECONDS / _COST:.0f}, and every host served again after {recovery:.1f} s"
    )


def overload_both(archive: Path) -> str:
    """Run the cases with a new and with an old leader."""
    return "; ".join(overload(archive, is_leader_old=each) for each in (False, True))


def upgrade_and_roll_back(archive: Path) -> str:
    """Restart each host with this checkout, and then with the release, all in one overload."""
    with tempfile.TemporaryDirectory() as temp, ExitStack() as stack:
        released = unpack_sources(archive, Path(temp))
        hosts = start_hosts(Path(temp), _PROGRAM, released)
        for host in hosts:
            stack.callback(host.kill)
        clients = [stack.enter_context(RaftClient(host.address)) for host in hosts]
        _lead_with(hosts, hosts[-1])
        restarts = [(host, sources) for sources in (ROOT, released) for host in hosts]
        seconds = (len(restarts) + 2) * _RESTART_INTERVAL

        offer = stack.enter_context(ThreadPoolExecutor(1)).submit(_offer, clients, seconds)
        for host, sources in restarts:
            threading.Event().wait(_RESTART_INTERVAL)
            assert host.stop() == 0, host.output()
            host.start(sources)
        assert not offer.done(), "the overload has ended before the last restart"

        _check_states(clients, offer.result(), _CATCH_UP_TIMEOUT)
    counts = Counter(offer.result().values())
    return f"{dict(sorted(counts.items()))} at a capacity of {seconds / _COST:.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("released", help="a folder of tests/released, from 0.7.0 on")
    parser.add_argument("--rolling", action="store_true", help="upgrade and roll back meanwhile")
    options = parser.parse_args()
    archive = Path(__file__).with_name(options.released) / "sources.tar.xz"
    print(upgrade_and_roll_back(archive) if options.rolling else overload_both(archive))


if __name__ == "__main__":
    main()
