"""One locked environment tests every version that setup.cfg names."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_each_lower_bound_is_the_locked_version():
    lock, setup = ((ROOT / name).read_text() for name in (".ci/requirements.txt", "setup.cfg"))
    locked = dict(re.findall(r"^([\w-]+)==(\S+)", lock, re.MULTILINE))
    bounds = re.findall(r"^ +([\w-]+)(?:\[\w+\])?>=([\w.]+)", setup, re.MULTILINE)

    assert bounds
    assert bounds == [(name, locked.get(name.replace("_", "-"))) for name, _ in bounds]
