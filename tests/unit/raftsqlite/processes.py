"""Helpers that run Python code in a subprocess, for store tests that need a second process."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]

PRELUDE = """
import os, signal, sys
from raft.errors import *
from raft.testing.contracts import entries, stored
from raftsqlite import SQLiteStore
path = sys.argv[1]
"""


def start(program, path):
    """Start Python source `program` with piped stdin and stdout. It gets `path` as a global."""
    return subprocess.Popen(
        [sys.executable, "-c", PRELUDE + program, str(path)],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def run(program, path):
    """Run `program` to completion. Return its exit status (negative for a signal) and output."""
    process = start(program, path)
    output, _ = process.communicate(timeout=30)
    return process.returncode, output


def opens(path):
    """Return True if another process can open the store, or False if the store is locked."""
    status, output = run(
        """
try:
    SQLiteStore(path).close()
except StoreLockedError:
    print("locked")
else:
    print("opened")
""",
        path,
    )
    assert status == 0
    return output == "opened\n"
