"""Test that no value from a visitor stops a process, and that each stored one can be read back."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.integration.values.visitor import STORES

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


def visit(*arguments):
    command = [sys.executable, "-m", "tests.integration.values.visitor", *arguments]
    variables = os.environ | {"PYTHONPATH": str(ROOT)}
    with (
        TemporaryDirectory() as folder,  # `tmp_path` may be too long for a socket
        subprocess.Popen(command, cwd=folder, env=variables, start_new_session=True) as visitor,
    ):
        try:
            return visitor.wait()
        finally:
            with suppress(ProcessLookupError):  # a visitor that crashes leaves its servers
                os.killpg(visitor.pid, signal.SIGKILL)


@pytest.mark.parametrize("store", STORES)
@pytest.mark.full(keep=4)
def test_a_value_is_refused_or_survives_a_query_a_restart_and_a_backup(store):
    assert visit(store, os.environ.get("RAFT_TEST_SEED", "0")) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the memory limit")
@pytest.mark.parametrize("store", STORES)
@pytest.mark.full(keep=1)
def test_an_oversized_value_is_refused_quickly_and_all_nodes_live(store):
    assert visit(store, "oversized") == 0
