"""Measure how much memory and disk space a node needs to store `raft.shared` data. Linux only.

    python -m benchmarks.bench_size

Each row of the output fills a new node with data, and takes two snapshots.
"""

import os
import re
import tempfile
from contextlib import closing
from pathlib import Path

from raft.client import RaftClient
from raft.shared import Shared
from tests.support.hosts import WAIT_TIMEOUT, Host

LOADS = ((1, 100), (100_000, 100), (10_000, 10_000))  # (number of keys, bytes per value)
_BATCH_BYTES = 500_000  # approximate bytes per update command


def measure(folder: Path, keys: int, size: int) -> str:
    """Fill a new node with `keys` values of `size` bytes, and return a Markdown table row."""
    host = Host(folder)
    try:
        with (
            RaftClient(host.address) as client,
            closing(Shared(client, timeout=WAIT_TIMEOUT)) as shared,
        ):
            values, step = shared.dict("values"), _BATCH_BYTES // (size + 100)
            for first in range(0, keys, step):
                numbers = range(first, min(keys, first + step))
                values.update({f"key {number}": os.urandom(size) for number in numbers})
            for _ in range(2):
                shared.counter("snapshots").add()
                client.snapshot()
            status = Path(f"/proc/{host.process.pid}/status").read_text()
            memory = int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) * 1024
            disk = sum(each.stat().st_size for each in (folder / host.name).rglob("*"))
            data = shared.sizes()["bytes"]
    finally:
        host.kill()
    megabytes = " | ".join(f"{each / 1e6:.0f} MB" for each in (data, memory, disk))
    return f"| {keys:,} of {size:,} bytes | {megabytes} |"


def main() -> None:
    """Print the results as a Markdown table."""
    print("| values | `raft status` shows | peak memory | disk |\n|---|---|---|---|")
    for keys, size in LOADS:
        with tempfile.TemporaryDirectory() as folder:
            print(measure(Path(folder), keys, size), flush=True)


if __name__ == "__main__":
    main()
