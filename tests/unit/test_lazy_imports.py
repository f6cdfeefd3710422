"""`import raft` alone gives access to every submodule."""

import pkgutil
import subprocess
import sys

import pytest

import raft

pytestmark = pytest.mark.fresh


@pytest.mark.slow
def test_a_script_can_use_a_submodule_that_nothing_has_imported():
    script = "import raft, sys; assert 'raft.backup' not in sys.modules; raft.backup.open_backup"

    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)


def test_every_submodule_resolves(monkeypatch):
    names = [each.name for each in pkgutil.iter_modules(raft.__path__)]
    for name in (each for each in names if not each.startswith("_")):
        monkeypatch.delitem(vars(raft), name, raising=False)

        assert getattr(raft, name).__name__ == f"raft.{name}"


@pytest.mark.parametrize("name", ["missing", "__main__", "missing.name", ""])
def test_another_name_is_no_attribute(name, monkeypatch):
    monkeypatch.delitem(vars(raft), name, raising=False)

    assert not hasattr(raft, name)
