"""Cross-check client histories with Porcupine, a third-party linearizability checker. Needs Go."""

import json
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from benchmarks.systems import build_go
from raft.testing.linearizability import Operation

PROGRAM = Path(__file__).with_name("porcupine_check")
CHECK_SECONDS = 120


def save(history: Sequence[Operation], path: Path) -> None:
    """Write a history, one operation a line."""
    with path.open("w") as file:
        for operation in history:
            row = {
                "client": operation.client,
                "key": operation.key,
                "kind": operation.kind.value,
                "called": operation.called,
                "returned": operation.returned,
                "value": operation.value,
                "expected": operation.expected,
                "swapped": operation.swapped,
            }
            file.write(json.dumps(row) + "\n")


def check(path: Path, folder: Path) -> bool | None:
    """Return whether a saved history is linearizable; None when there is no Go to ask with."""
    if shutil.which("go") is None:
        return None
    program = folder / "porcupine_check"
    build_go(PROGRAM, program)
    ran = subprocess.run([program, path], check=False, timeout=CHECK_SECONDS)
    if ran.returncode not in (0, 1):
        raise RuntimeError(f"Porcupine gave no verdict: exit status {ran.returncode}")
    return ran.returncode == 0
