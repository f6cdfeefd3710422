"""Select the `raft` sources for a torture test process: this checkout or a released version."""

import json
import os
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
RELEASED = ROOT / "tests" / "released"


def states_with(name: str) -> list[str]:
    """Return the names of the released states that have a module, or a name in a module."""
    parent, _, attribute = name.rpartition(".")
    found = []
    for path in sorted(RELEASED.glob("*/api.json")):
        modules = json.loads(path.read_text())["modules"]
        if name in modules or attribute in modules.get(parent, ()):
            found.append(path.parent.name)
    return found


def options_for(sources: Path) -> dict[str, Any]:
    """Return the options of a process that is to import `raft` from these sources."""
    # `python -m` looks first in the folder in which it starts.
    return {"cwd": sources, "env": os.environ | {"PYTHONPATH": str(ROOT)}}
