"""Test the status line that long commands show on a terminal."""

import io
import sys
import threading
from argparse import Namespace

import pytest

from raft.cli import progress
from raft.testing.cluster import wait_for


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_terminal_shows_each_stage_and_is_left_clean(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(progress, "_REFRESH_INTERVAL", 0.01)
    monkeypatch.setenv("COLUMNS", "80")

    with progress.show_progress(Namespace(quiet=False, json=False)) as line:
        update = line.track("preparing", "sending", "loading")
        wait_for(lambda: "preparing (" in terminal.getvalue())
        update(500_000_000, 2_000_000_000)
        wait_for(lambda: "sending: 500 of 2,000 MB, 25% (" in terminal.getvalue())
        update(0, 0)
        wait_for(lambda: "loading (" in terminal.getvalue())

    wait_for(lambda: terminal.getvalue().endswith("\r\x1b[K"))


@pytest.mark.parametrize(
    ("stream", "quiet", "json"),
    [(io.StringIO, False, False), (Terminal, True, False), (Terminal, False, True)],
)
def test_a_script_gets_no_status_line(
    monkeypatch: pytest.MonkeyPatch, stream: type[io.StringIO], quiet: bool, json: bool
) -> None:
    monkeypatch.setattr(sys, "stderr", stream())

    with progress.show_progress(Namespace(quiet=quiet, json=json)):
        assert all(thread.name != "raft-progress" for thread in threading.enumerate())
