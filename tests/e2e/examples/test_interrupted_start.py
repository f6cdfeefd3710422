"""Test that pressing Ctrl-C while the demo is starting a process leaves no process behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from examples.kv.tour import Process

pytestmark = pytest.mark.fresh


def test_an_interrupt_leaves_no_process_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It came when the process ran, and nobody knew it yet."""
    children: list[subprocess.Popen[bytes]] = []
    start = subprocess.Popen

    def start_and_interrupt(*_: Any, **__: Any) -> subprocess.Popen[bytes]:
        children.append(start([sys.executable, "-c", "import time; time.sleep(60)"]))
        os.kill(os.getpid(), signal.SIGINT)
        return children[0]

    monkeypatch.setattr(subprocess, "Popen", start_and_interrupt)
    process = Process("n1", tmp_path, first=True, join=None)
    try:
        with pytest.raises(KeyboardInterrupt):
            process.start()
        assert process.child is children[0]
    finally:
        children[0].kill()
        children[0].wait()
