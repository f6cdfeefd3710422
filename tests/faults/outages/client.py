"""The client of one trial, which holds a lock and writes without pause.

    python -m tests.faults.outages.client NAME ADDRESSES

It prints a line after its first successful calls, and reads a line once the fault has begun. After
recovering, it checks its writes, and prints its longest pause and its problems as JSON.
"""

import json
import sys
import threading
import time
from collections.abc import Callable
from itertools import count

from raft import NotAppliedError, OutcomeUnknownError, RaftClient, RaftError
from raft.shared import Shared
from raft.testing.cluster import wait_for

_TIMEOUT = 30.0  # seconds for one call, and for the recovery
_INTERVAL = 0.02  # seconds between the calls of one thread


class Caller(threading.Thread):
    """Repeats one kind of call, and measures the longest time between two successes."""

    def __init__(self, prefix: str, call: Callable[[str], object]) -> None:
        super().__init__(daemon=True)
        self._prefix, self._call = prefix, call
        self.is_stopped = threading.Event()
        self.outcomes: dict[str, type[Exception] | None] = {}
        self.sent_at = 0.0  # when the latest successful call began
        self.pause = 0.0

    def run(self) -> None:
        succeeded_at = None
        for number in count():
            command, began = f"{self._prefix}{number}", time.monotonic()
            try:
                self._call(command)
            except (RaftError, TimeoutError) as error:
                self.outcomes[command] = type(error)
            else:
                self.outcomes[command], self.sent_at, now = None, began, time.monotonic()
                self.pause, succeeded_at = max(self.pause, now - (succeeded_at or now)), now
            if self.is_stopped.wait(_INTERVAL):
                return


def check_writes(outcomes: dict[str, type[Exception] | None], counts: dict[str, int]) -> list[str]:
    """Return a problem for each write that was lost, doubled, or applied despite its refusal."""
    problems = []
    for command, error in outcomes.items():
        allowed = [1] if error is None else [0] if issubclass(error, NotAppliedError) else [0, 1]
        if (applied := counts.get(command, 0)) not in allowed:
            problems.append(f"{command} was applied {applied} times, and its error was {error}")
    return problems


def main(name: str, addresses: str) -> None:
    client = RaftClient(addresses)
    shared = Shared(client, timeout=_TIMEOUT)

    def take_lock(_: str) -> None:
        with shared.lock(f"{name} brief", wait=_TIMEOUT):
            pass

    plain = Caller(f"{name}/plain/", lambda text: client.call(text.encode(), _TIMEOUT))
    with_id = Caller(
        f"{name}/id/", lambda text: client.call(text.encode(), _TIMEOUT, operation_id=text)
    )
    callers = plain, with_id, Caller("lock ", take_lock)
    with shared.lock(name) as held:
        for caller in callers:
            caller.start()
        wait_for(lambda: all(each.sent_at for each in callers), _TIMEOUT)
        print("started", flush=True)
        sys.stdin.readline()
        fault_at, until = time.monotonic(), held.until
        wait_for(lambda: all(each.sent_at > fault_at for each in callers), _TIMEOUT)
        wait_for(lambda: held.until > until or not held.is_held(), _TIMEOUT)
        for caller in callers:
            caller.is_stopped.set()
            caller.join(2 * _TIMEOUT)
    # Leaving the block has raised if the lock was lost.
    problems = check_writes(plain.outcomes | with_id.outcomes, client.query(f"{name}/".encode()))
    for caller in callers:
        allowed = (None, OutcomeUnknownError) if caller is plain else (None,)
        problems += [f"{k} raised {v}" for k, v in caller.outcomes.items() if v not in allowed]
    writes = len(plain.outcomes) + len(with_id.outcomes)
    pause = max(each.pause for each in callers)
    print(json.dumps({"pause": pause, "writes": writes, "problems": problems}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
