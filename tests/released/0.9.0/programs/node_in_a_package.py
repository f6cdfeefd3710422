"""A package opens its node while it is imported, and `restore` unpickles one of its classes."""
import pathlib
import socket
import subprocess
import sys
import tempfile

PACKAGE = """
import pickle, sys
from raft import open_node

class Shop(list):
    def apply(self, log):
        from shop.models import Item

        self.append(Item())
        return len(self)

    def snapshot(self):
        return pickle.dumps(list(self))

    def restore(self, reader):
        self[:] = pickle.load(reader)

node = open_node("data", Shop(), "n1", {"n1": sys.argv[1]})
"""
PROGRAM = """
from shop.models import Item
from shop import node

with node:
    print(node.call(b"buy", 60))
    node.snapshot().result(60)
"""

folder = pathlib.Path(tempfile.mkdtemp())
(folder / "shop").mkdir()
(folder / "shop/__init__.py").write_text(PACKAGE)
(folder / "shop/models.py").write_text("class Item: pass")
(folder / "program.py").write_text(PROGRAM)
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    command = [sys.executable, "program.py", f"127.0.0.1:{probe.getsockname()[1]}"]
printed = [subprocess.check_output(command, cwd=folder, timeout=60) for _ in range(2)]
assert printed == [b"1\n", b"2\n"], printed
