"""docs/testing.md: each test has its own state machine and node, whatever it patches."""
import os
import subprocess
import sys
import tempfile
from pathlib import Path

os.chdir(tempfile.mkdtemp())
Path("shop.py").write_text('''
import os

class Shop:
    def __init__(self):
        global current
        current = self
        self.sold, self.currency = 0, os.environ["CURRENCY"]

    def apply(self, log):
        self.sold += int(log.data)
        return self.sold

    def snapshot(self):
        return b"%d" % self.sold

    def restore(self, reader):
        self.sold = int(reader.read())
''')
Path("test_shop.py").write_text('''
import os
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase, mock

import shop
from raft import RaftClient

cluster = RaftClient()

class Tests(TestCase):
    def test_1_seeded(self):
        shop.current.sold = 5
        self.assertEqual(cluster.call(b"1"), 6)

    def test_2_seeded_without_a_call(self):
        self.assertEqual(shop.current.sold, 0)
        shop.current.sold = 5

    @mock.patch.dict(os.environ, clear=True)
    def test_3_without_variables(self):
        self.assertEqual(cluster.call(b"1"), 1)

    @mock.patch("json.dumps", side_effect=TypeError)
    @mock.patch("queue.Queue", side_effect=TypeError)
    def test_4_patched(self, *_):
        self.assertEqual(cluster.call(b"1"), 1)

    @mock.patch("json.dumps", side_effect=TypeError)
    @mock.patch("queue.Queue", side_effect=TypeError)
    def test_5_patched_and_called_by_a_thread(self, *_):
        with ThreadPoolExecutor() as pool:
            self.assertEqual(pool.submit(cluster.call, b"1").result(), 1)
''')
Path("settings.py").write_text('TEST_RUNNER = "raft.contrib.django.testing.Runner"')
os.environ.update(RAFT_APP="shop:Shop", CURRENCY="EUR", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
for command in "pytest -q -p raft.contrib.pytest", "django test --settings=settings":
    subprocess.run([sys.executable, "-m", *command.split()], check=True, timeout=60)
