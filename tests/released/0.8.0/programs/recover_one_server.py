"""docs/tutorial.md: the short recovery script."""
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import raft

SHOP = r'''
from dataclasses import dataclass, field

from raft.state import StateMachine, command, query


@dataclass
class Shop(StateMachine):
    orders: list[str] = field(default_factory=list)

    @command
    def buy(self, item: str) -> int:
        self.orders.append(item)
        return len(self.orders)

    @query
    def sold(self) -> int:
        return len(self.orders)
'''
RECOVER = r'''
import raft

members = raft.Configuration([raft.Server("n1", "127.0.0.1:7001")])
with raft.open_stores() as server:
    stores = server.logs, server.stable, server.snapshots
    raft.recover_cluster(server.config, server.fsm, *stores, members)
'''

os.chdir(tempfile.mkdtemp())
sys.path.insert(0, os.getcwd())
FILES = {"shop": SHOP, "recover": RECOVER}
for name, text in FILES.items():
    Path(f"{name}.py").write_text(text)
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
os.environ.update(HOST="n1", MEMBERS=f"n1={address}", FOLDER="data")
os.environ.update(RAFT_SOCKET=f"unix://{os.getcwd()}/raft.sock")
Path("recover.py").write_text(RECOVER.replace("127.0.0.1:7001", address))
os.environ.update(RAFT_APP="shop:Shop")

from shop import Shop

with raft.embed("shop:Shop") as node:
    assert Shop.connect(node, timeout=60).buy("tea") == 1
subprocess.run([sys.executable, "recover.py"], check=True)
assert Path("data/before-recovery-1").is_dir()
with raft.embed("shop:Shop") as node:
    assert Shop.connect(node, timeout=60).buy("tea") == 2
