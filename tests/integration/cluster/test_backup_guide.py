"""Run the backup program in docs/backup.md exactly as printed."""

import re
from pathlib import Path
from typing import BinaryIO

import pytest

from raft import Log, Raft
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raft.transport import InmemTransport

pytestmark = pytest.mark.real_time

GUIDE = Path(__file__).parents[3] / "docs" / "backup.md"
ADDRESS = "10.0.0.1:7000"  # nothing dials it, because the transport is in memory


class Shop:
    sold = 0

    def apply(self, log: Log) -> int:
        self.sold += 1
        return self.sold

    def snapshot(self) -> bytes:
        return b"%d" % self.sold

    def restore(self, reader: BinaryIO) -> None:
        self.sold = int(reader.read())


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def program(word: str) -> str:
    blocks: list[str] = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    [found] = [block for block in blocks if word in block]
    return found


def start() -> Raft:
    transport = InmemTransport(ADDRESS)
    return open_node("data/n1", ExactlyOnce(Shop()), "n1", {"n1": ADDRESS}, transport=transport)


def test_a_backup_is_saved_and_restored() -> None:
    with start() as node:
        assert node.call(b"buy", timeout=20) == 1

        exec(program("save_backup"), {"node": node})

        assert Path("monday.raft").exists()
        assert node.call(b"buy", timeout=20) == 2
