"""docs/embedded.md, dataclasses.md and backup.md: `embed`, a migration, and a recovery script."""
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

APP = """
from dataclasses import dataclass
from raft.state import StateMachine, command, migration, query

@dataclass
class Flags(StateMachine):
    languages: str = ""

    @command
    def set(self, languages: str) -> None:
        self.languages = languages
"""
NEXT_APP = """
from dataclasses import dataclass, field
from raft.state import StateMachine, command, migration, query

@dataclass
class Flags(StateMachine):
    languages: list[str] = field(default_factory=list)

    @migration
    def split_languages(self) -> None:
        self.languages = self.languages.split(",")

    @query
    def get(self) -> list[str]:
        return self.languages
"""
WRITE = """
import raft
from flags import Flags

with raft.embed(Flags) as node, raft.RaftClient() as client:
    Flags.connect(node, timeout=60).set("de,en")
    assert [each.id for each in client.get_configuration().configuration().servers] == ["n1"]
    client.save_backup("monday.raft")
"""
RECOVER = """
import raft

with raft.open_stores() as server:
    stores = server.logs, server.stable, server.snapshots
    raft.recover_cluster(server.config, server.fsm, *stores, raft.read_config_json("peers.json"))
"""
READ = """
import raft
from flags import Flags

assert Flags.connect(raft.embed(), timeout=60).get() == ["de", "en"]
"""


def python(*arguments):
    subprocess.run([sys.executable, *arguments], check=True, timeout=100)


os.chdir(tempfile.mkdtemp())
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
os.environ.update(HOST="n1", MEMBERS=f"n1={address}", FOLDER=os.path.abspath("data"), RAFT_APP="flags:Flags")
os.environ.update(RAFT_SOCKET=f"unix://{os.getcwd()}/raft.sock", RAFT_RELEASE="a")
Path("peers.json").write_text(json.dumps([{"id": "n1", "address": address}]))
Path("flags.py").write_text(APP)
python("-c", WRITE)
python("-m", "raft", "export", "state.json", "--from", "monday.raft")
assert json.loads(Path("state.json").read_text()) == {"languages": "de,en"}

os.environ["RAFT_RELEASE"] = "b"
Path("flags.py").write_text(NEXT_APP)
python("-m", "raft", "rehearse", "flags:Flags", "--from", "monday.raft")
python("-c", READ)
python("-c", RECOVER)
python("-c", READ)
