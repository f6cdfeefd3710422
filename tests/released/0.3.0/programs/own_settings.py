"""A project has its own uses for RAFT_CONFIG, and for other names in Django's settings."""
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from raft import RaftClient

os.chdir(tempfile.mkdtemp())
Path("shop.py").write_text('''
class Shop:
    def apply(self, log):
        return log.data

    def snapshot(self):
        return b""

    def restore(self, reader):
        pass
''')
Path("settings.py").write_text('''
INSTALLED_APPS = ["raft.contrib.django"]
RAFT_APP = "shop:Shop"
RAFT_CONFIG = [("APPLY_TIMEOUT", 5)]
RAFT_METRICS = True
RAFT_TLS = {"verify": False}
''')
command = [sys.executable, "-m", "django", "raft", "serve"]
os.environ.update(DJANGO_SETTINGS_MODULE="settings", RAFT_CONFIG="raft.toml")
with subprocess.Popen(command) as node:
    try:
        assert RaftClient("data/raft.sock").call(b"1", 30) == b"1"
    finally:
        node.terminate()
