"""A web process ends without `shutdown`, and its machine skips the rows that it already has."""
import pathlib
import socket
import subprocess
import sys
import tempfile

PROGRAM = """
import json, os, signal, sqlite3, sys
from raft import open_node

class Orders:
    def __init__(self):
        self.db = sqlite3.connect("orders.db", check_same_thread=False, isolation_level=None)
        self.db.execute("create table if not exists orders (entry primary key, item)")

    def apply(self, log):
        row = log.index, log.data.decode()
        return bool(self.db.execute("insert or ignore into orders values (?, ?)", row).rowcount)

    def snapshot(self):
        return json.dumps(self.db.execute("select * from orders").fetchall()).encode()

    def restore(self, reader):
        self.db.execute("delete from orders")
        self.db.executemany("insert into orders values (?, ?)", json.load(reader))

node = open_node("data", Orders(), "n1", {"n1": sys.argv[1]})
assert node.call(b"tea", 60)
print(*(each for each in node.explain() if "result" in each), end="", flush=True)
if sys.argv[2] == "signal":
    os.kill(os.getpid(), signal.SIGTERM)
"""

folder = pathlib.Path(tempfile.mkdtemp())
(folder / "program.py").write_text(PROGRAM)
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    command = [sys.executable, "program.py", f"127.0.0.1:{probe.getsockname()[1]}"]
for end, status in ("signal", -15), ("exit", 0), ("exit", 0):
    done = subprocess.run([*command, end], cwd=folder, timeout=60, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (status, ""), done
    assert not list(folder.glob("data/before-recovery*"))
