"""Run the `raft.shared` application in docs/asyncio.md as printed."""

import re
import subprocess
import sys
import urllib.request
from contextlib import suppress

import pytest

from examples.ports import free_address
from raft.testing.cluster import wait_for
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host


def post(address: str, path: str) -> str:
    with (
        suppress(OSError),
        urllib.request.urlopen(f"http://{address}{path}", b"", WAIT_TIMEOUT) as answer,
    ):
        return str(answer.read(), "ascii")
    return ""


@pytest.mark.timeout(120)
@pytest.mark.usefixtures("unit_release")
def test_the_application_counts_its_visits(tmp_path):
    text = (ROOT / "docs" / "asyncio.md").read_text()
    programs = re.findall(r"```python\n# (\S+\.py)\n(.*?)```", text, re.DOTALL)
    name, program = next(each for each in programs if '"/visit"' in each[1])
    (tmp_path / name).write_text(program)
    (command,) = re.findall(r"`raft serve &` and `(.*?)`", text)
    host, address = Host(tmp_path), free_address()
    ip, port = address.split(":")
    with subprocess.Popen(
        [sys.executable, "-m", *command.split(), "--host", ip, "--port", port],
        cwd=tmp_path,
        env=host.environment,
    ) as server:
        try:
            assert wait_for(lambda: post(address, "/visit"), WAIT_TIMEOUT) == "1"
            assert post(address, "/visit") == "2"
            assert post(address, "/users/Ada") == '"Welcome, Ada"'
        finally:
            server.terminate()
            server.wait(WAIT_TIMEOUT)
            host.kill()
