"""Start from the folder of a killed node, whose newer migration is above the older one.

Version 0.6.0 wrote migrations_out_of_order.tar.xz, with the arguments `first`, `second` and `pack`.
"""

import os
import sys
import tarfile
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import raft
from raft.state import StateMachine, command, migration

ARCHIVE, STEP = Path(__file__).with_suffix(".tar.xz"), " ".join(sys.argv[1:])


@dataclass
class Shop(StateMachine):
    stock: list[str] = field(default_factory=list)

    @command
    def deliver(self, item: str) -> list[str]:
        self.stock.append(item)
        return self.stock

    if STEP != "first":

        @migration
        def add_coffee(self) -> None:
            self.stock.append("coffee")

    @migration
    def add_milk(self) -> None:
        self.stock.append("milk")


def start(folder, release):
    members, config = {"n1": "127.0.0.1:0"}, raft.Config(release=release)
    return raft.open_node(folder, raft.ExactlyOnce(Shop()), "n1", members, config=config)


if STEP == "first":
    with start("n1", "a") as node:
        Shop.connect(node, timeout=30).deliver("tea")
elif STEP == "second":
    Shop.connect(start("n1", "b"), timeout=30).deliver("jam")
    os._exit(0)
elif STEP == "pack":
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        archive.add("n1")
else:
    with tempfile.TemporaryDirectory() as folder, tarfile.open(ARCHIVE) as archive:
        archive.extractall(folder, filter="data")
        with start(Path(folder, "n1"), "b") as node:
            stock = Shop.connect(node, timeout=30).deliver("rye")
    assert stock == ["tea", "coffee", "jam", "rye"], stock
