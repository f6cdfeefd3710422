"""A single-node counter that each run of `python -m examples.counter FOLDER` increments."""

import sys
from pathlib import Path

from raft import Config, Configuration, Log, Raft, Server, SnapshotReader
from raft.snapshots import FileSnapshotStore
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore


class Counter:
    """A state machine that sums numbers. A non-numeric command fails on every replica."""

    def __init__(self) -> None:
        self.total = 0

    def apply(self, log: Log) -> int:
        """Add the command's number to the total, and return the new total."""
        self.total += int(log.data)
        return self.total

    def snapshot(self) -> bytes:
        """Return the current total as bytes."""
        return b"%d" % self.total

    def restore(self, reader: SnapshotReader) -> None:
        """Load the total from a snapshot."""
        self.total = int(reader.read())


def main(folder: Path) -> None:
    """Increment the counter stored in `folder`, and print its value."""
    folder.mkdir(parents=True, exist_ok=True)
    transport = TCPTransport("127.0.0.1:0")
    snapshots = FileSnapshotStore(folder)
    with (
        SQLiteStore(folder / "raft.db") as store,
        Raft(Config(local_id="n1"), Counter(), store, store, snapshots, transport) as node,
    ):
        if not node.last_index():
            alone = Configuration([Server("n1", transport.local_addr())])
            node.bootstrap_cluster(alone).result(5)
        node.wait_for_leader(10)
        print(f"started {node.apply(b'1').result(5)} times over {folder}")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path("counter-data"))
