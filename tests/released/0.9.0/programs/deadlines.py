"""docs/dataclasses.md: a command decides that a deadline has passed."""
import datetime
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import raft

AUCTIONS = r'''
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from raft.state import StateMachine, command, query


@dataclass
class Auctions(StateMachine):
    ends: dict[str, datetime] = field(default_factory=dict)  # of the open lots
    closed: list[str] = field(default_factory=list)

    @command
    def offer(self, lot: str, duration: timedelta) -> None:
        self.ends[lot] = self.now + duration

    @command
    def close(self) -> None:  # harmless if it runs early or twice
        for lot in [lot for lot, end in self.ends.items() if end <= self.now]:
            del self.ends[lot]
            self.closed.append(lot)

    @query
    def first_end(self) -> datetime | None:
        return min(self.ends.values(), default=None)
'''
CLOSER = r'''
import logging
import time

from auctions import Auctions

from raft import RaftClient, RaftError

auctions = Auctions.connect(RaftClient())
while True:
    time.sleep(0.5)
    try:
        end = auctions.first_end()
        if end and end.timestamp() <= time.time():
            auctions.close()
    except RaftError:
        logging.exception("cannot close the auctions")
'''
TEST_AUCTIONS = r'''
from datetime import UTC, datetime

from auctions import Auctions
from freezegun import freeze_time


def test_a_lot_closes_at_its_end():
    auctions = Auctions(ends={"vase": datetime(2030, 1, 1, tzinfo=UTC)})
    with freeze_time("2030-01-01"):
        auctions.close()
    assert auctions.closed == ["vase"]
'''

os.chdir(tempfile.mkdtemp())
sys.path.insert(0, os.getcwd())
FILES = {"auctions": AUCTIONS, "closer": CLOSER, "test_auctions": TEST_AUCTIONS}
for name, text in FILES.items():
    Path(f"{name}.py").write_text(text)
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
os.environ.update(HOST="n1", MEMBERS=f"n1={address}", FOLDER=os.path.abspath("data"))
os.environ.update(RAFT_SOCKET=f"unix://{os.getcwd()}/raft.sock")

from auctions import Auctions
from test_auctions import test_a_lot_closes_at_its_end

test_a_lot_closes_at_its_end()

with raft.embed("auctions:Auctions") as node:
    auctions = Auctions.connect(node, timeout=60)
    auctions.offer("vase", datetime.timedelta(seconds=0.1))
    soon = auctions.first_end()
    auctions.offer("clock", datetime.timedelta(days=1))
    with subprocess.Popen([sys.executable, "closer.py"]) as closer:
        try:
            later = Auctions.first_end.watch(node).wait_for(lambda end: end != soon, 60)
        finally:
            closer.kill()
    assert later >= soon + datetime.timedelta(hours=23)
