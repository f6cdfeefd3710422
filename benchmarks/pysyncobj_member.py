"""A benchmark node that uses PySyncObj, and accepts the same requests as `benchmarks.member`."""

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from benchmarks.member import TIMEOUT, make_parser, serve_requests


class Counter(SyncObj):  # type: ignore[misc]
    """A replicated object that counts commands."""

    def __init__(self, own: str, others: list[str], folder: Path, *, quick: bool) -> None:
        config = SyncObjConf(journalFile=str(folder / "journal"), commandsQueueSize=1_000_000)
        if quick:  # poll for new commands every 0.5 ms
            config.autoTickPeriod = config.appendEntriesPeriod = 0.0005
        super().__init__(own, others, config)
        self.commands = 0

    @replicated  # type: ignore[untyped-decorator]
    def add(self, command: bytes) -> int:
        """Count a command."""
        self.commands += 1
        return self.commands


def main() -> None:
    """Run one node until stdin closes."""
    parser = make_parser()
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    addresses: dict[str, str] = options.addresses
    own = addresses.pop(options.node)
    options.folder.mkdir(parents=True)
    node = Counter(own, list(addresses.values()), options.folder, quick=options.quick)
    names = {address: name for name, address in addresses.items()} | {own: options.node}

    def leader() -> str:
        while True:
            found = node.getStatus()["leader"]
            if found is not None:
                return str(names[str(found)])
            time.sleep(0.01)

    def begin(command: bytes) -> Callable[[], Any]:
        done = threading.Event()
        failures: list[int] = []

        def answered(_: Any, error: int) -> None:
            if error != FAIL_REASON.SUCCESS:
                failures.append(error)
            done.set()

        def wait() -> None:
            if not done.wait(TIMEOUT) or failures:
                raise TimeoutError(f"command failed or timed out: {failures}")

        node.add(command, callback=answered)
        return wait

    serve_requests(leader, {"apply": lambda command: begin(command)()}, begin)
    node.destroy()


if __name__ == "__main__":
    main()
