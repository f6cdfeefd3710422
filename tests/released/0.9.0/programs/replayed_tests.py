"""docs/testing.md: RAFT_TEST_REPLAY fails the test whose state depends on `uuid4`, and no other."""
import os
import subprocess
import sys
import tempfile
from pathlib import Path

os.chdir(tempfile.mkdtemp())
Path("shop.py").write_text('''
import uuid

class Shop:
    last = b""

    def apply(self, log):
        self.last = uuid.uuid4().bytes if log.data == b"random" else log.data

    def snapshot(self):
        return self.last

    def restore(self, reader):
        self.last = reader.read()
''')
Path("test_shop.py").write_text('''
from raft import RaftClient

cluster = RaftClient()

def test_fixed():
    cluster.call(b"fixed")

def test_random():
    cluster.call(b"random")
''')
os.environ.update(RAFT_APP="shop:Shop", RAFT_TEST_REPLAY="1", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
command = [sys.executable, "-m", "pytest", "-q", "-p", "raft.contrib.pytest"]
output = subprocess.run(command, capture_output=True, text=True, timeout=60).stdout
failed = [line.split()[1] for line in output.splitlines() if line.startswith(("FAILED", "ERROR"))]
assert failed == ["test_shop.py::test_random"], output
