"""`raft serve --reload` runs an application whose `.env` names a single server."""
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from raft import RaftClient

os.chdir(tempfile.mkdtemp())
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
Path("shop.py").write_text(f'''
import os

class Shop:
    def apply(self, log):
        return log.data

    def snapshot(self):
        return b""

    def restore(self, reader):
        pass

def load_dotenv():
    os.environ.update(HOST="n1", MEMBERS="n1=127.0.0.1:{port}")

def early():
    load_dotenv()
    return Shop()

def late(folder):
    return early()
''')
for name, folder in ("early", "n1"), ("late", "dev"):
    shutil.rmtree("data", ignore_errors=True)
    with subprocess.Popen([sys.executable, "-m", "raft", "serve", f"shop:{name}", "--reload"]) as node:
        try:
            with RaftClient("data/raft.sock") as client:
                assert client.call(b"1", 30) == b"1"
                assert Path(client.stats()["folder"]).name == folder
        finally:
            node.terminate()
