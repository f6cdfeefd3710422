"""docs/backup.md and state-machines.md: the recovery script, and snapshots as binary files."""
import os
import re
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

REPAIR = """
import argparse
import sys

import raft

parser = argparse.ArgumentParser()
parser.add_argument("peers", nargs="?", help="a peers.json; by default, this server alone")
parser.add_argument("--dry-run", action="store_true", help="only print the last term and index")
parser.add_argument("--bootstrap", action="store_true", help="begin an empty cluster")
options = parser.parse_args()
peers = raft.read_config_json(options.peers) if options.peers else None

with raft.open_stores() as server:
    name = server.config.local_id
    members = peers or raft.Configuration([raft.Server(name, server.address)])
    stores = server.logs, server.stable, server.snapshots
    if options.dry_run:
        index = server.logs.last_index()
        # The snapshot of an uncommitted restore counts only if it has replaced the log.
        usable = [each for each in server.snapshots.list() if not (index and each.unsettled)]
        ends = [(each.term, each.index) for each in usable]
        if index:
            ends.append((server.logs.get_log(index).term, index))
        if not ends:
            sys.exit(f"{name} has no data")
        term, index = max(ends)
        print(f"{name} has everything up to entry {index} of term {term}.")
    elif options.bootstrap:
        raft.bootstrap_cluster(server.config, *stores, members)
    else:
        raft.recover_cluster(server.config, server.fsm, *stores, members)
"""
NOTES = """
import gzip
import io
import json

class View:
    def __init__(self, notes):
        self.notes = notes

    def persist(self, sink):
        with gzip.open(sink, "wb") as packed, io.TextIOWrapper(packed, "utf-8") as text:
            json.dump(self.notes, text)

    def release(self):
        pass

class PlainView(View):
    def persist(self, sink):
        with io.TextIOWrapper(sink, "utf-8") as text:
            json.dump(self.notes, text)

class Notes:
    def __init__(self):
        self.notes = []

    def apply(self, log):
        self.notes.append(log.data.decode())
        return list(self.notes)

    def snapshot(self):
        return (View if len(self.notes) % 2 else PlainView)(list(self.notes))

    def restore(self, reader):
        data = reader.read()
        self.notes = json.loads(data if data.startswith(b"[") else gzip.decompress(data))
"""
WRITE = """
import sys
import raft

with raft.embed() as node:
    print(*node.call(sys.argv[1].encode(), 60))
    node.snapshot().result(60)
"""


def python(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, check=True, timeout=100, stdout=subprocess.PIPE, text=True).stdout


os.chdir(tempfile.mkdtemp())
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
os.environ.update(HOST="n1", MEMBERS=f"n1={address}", FOLDER=os.path.abspath("data"), RAFT_APP="notes:Notes")
os.environ.update(RAFT_SOCKET=f"unix://{os.getcwd()}/raft.sock")
Path("repair.py").write_text(REPAIR)
Path("notes.py").write_text(NOTES)

python("repair.py", "--bootstrap")
assert python("-c", WRITE, "tea") == "tea\n"
assert re.match(r"n1 has everything up to entry \d+ of term \d+", python("repair.py", "--dry-run"))
python("repair.py")
assert python("-c", WRITE, "salt") == "tea salt\n"
assert python("-c", WRITE, "cake") == "tea salt cake\n"
