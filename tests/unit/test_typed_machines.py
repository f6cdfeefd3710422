"""Typed state machines, as users write them. `make lint` runs mypy on this file."""

import gzip
import inspect
import pickle
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

import raft


class Compressed:
    def __init__(self, total: int) -> None:
        self.total = total

    def persist(self, out: raft.SnapshotSink) -> None:
        with gzip.GzipFile(fileobj=out, mode="wb") as packed:
            pickle.dump(self.total, packed)
            packed.flush()

    def release(self) -> None: ...


class Counter(raft.VersionedFSM, raft.BatchingFSM):
    total = version = 0

    def use_version(self, number: int) -> None: ...

    def apply(self, entry: raft.Log) -> int:
        self.total += len(entry.data)
        return self.total

    def apply_batch(self, entries: Sequence[raft.Log]) -> list[int]:
        return [self.apply(each) if each.type is raft.LogType.COMMAND else 0 for each in entries]

    def snapshot(self) -> Compressed:
        return Compressed(self.total)

    def restore(self, source: BinaryIO) -> None:
        self.total = pickle.loads(gzip.decompress(source.read()))


def test_a_compressed_snapshot_can_be_flushed_and_restored(tmp_path: Path) -> None:
    for total in (3, 6):
        with raft.open_node(tmp_path, Counter(), "n1", {"n1": "127.0.0.1:0"}) as node:
            node.wait_for_leader()
            assert node.apply(b"abc").result(10) == total
            node.snapshot().result(10)


def test_the_interfaces_do_not_prescribe_the_names_of_parameters() -> None:
    """Unlike mypy, pyright compares the names unless they are positional-only."""
    machines = raft.FSM, raft.BatchingFSM, raft.ConfigurationStore, raft.VersionedFSM
    for interface in (*machines, raft.FSMSnapshot, raft.LogStore, raft.StableStore):
        for name, method in inspect.getmembers(interface, inspect.isfunction):
            _, *parameters = inspect.signature(method).parameters.values()
            assert name[0] == "_" or all(p.kind is p.POSITIONAL_ONLY for p in parameters), method
