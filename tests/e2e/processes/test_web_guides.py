"""Run the `raft.shared` application in docs/asyncio.md as printed."""

import re
import urllib.request
from contextlib import suppress

import pytest

from examples.ports import free_address
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host, Process


def post(address: str, path: str) -> str:
    with (
        suppress(OSError),
        urllib.request.urlopen(f"http://{address}{path}", b"", WAIT_TIMEOUT) as answer,
    ):
        return str(answer.read(), "ascii")
    return ""


@pytest.mark.timeout(120)
def test_the_application_counts_its_visits(tmp_path):
    text = (ROOT / "docs" / "asyncio.md").read_text()
    programs = re.findall(r"```python\n# (\S+\.py)\n(.*?)```", text, re.DOTALL)
    name, program = next(each for each in programs if '"/visit"' in each[1])
    (tmp_path / name).write_text(program)
    (command,) = re.findall(r"`raft serve &` and `(.*?)`", text)
    address = free_address()
    ip, port = address.split(":")
    arguments = ["-m", *command.split(), "--host", ip, "--port", port]
    with Host(tmp_path) as host, Process(tmp_path, "web", arguments, host.environment) as web:
        assert web.wait_for(lambda: post(address, "/visit"), "a visit") == "1"
        assert post(address, "/visit") == "2"
        assert post(address, "/users/Ada") == '"Welcome, Ada"'
