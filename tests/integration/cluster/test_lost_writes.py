"""Test a rollback that no server detects, with real folders and `raft doctor` on every host."""

import json
import shutil
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

from raft import Config, RaftError
from raft.cli.admin import EXIT_UNHEALTHY
from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.testing.cluster import wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport.inmem import InmemTransport

pytestmark = pytest.mark.real_time

MEMBERS = {name: f"{name}:1" for name in ("n1", "n2", "n3")}
QUICK = Config("any", heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.2)
REPORT = "Acknowledged writes are lost"


class Hosts:
    """Servers of `open_node` on an in-memory network, each with an endpoint."""

    def __init__(self, root):
        self._root = root
        self._transports = {}
        self._stacks = {}
        self.nodes = {}

    def socket(self, name):
        return f"unix://{self._root}/{name}.sock"

    def start(self, *names, config=QUICK):
        for name in names:
            own = self._transports[name] = InmemTransport(MEMBERS[name])
            for other in self.nodes:
                own.connect(MEMBERS[other], self._transports[other])
                self._transports[other].connect(MEMBERS[name], own)
            folder, stack = self._root / name, ExitStack()
            self._stacks[name] = stack
            node = open_node(folder, RecordingFSM(), name, MEMBERS, config=config, transport=own)
            self.nodes[name] = stack.enter_context(node)
            stack.enter_context(Endpoint(node, self.socket(name)))

    def stop(self, *names):
        for name in names:
            del self.nodes[name]
            self._stacks.pop(name).close()

    def has_term_after(self, term):
        """Return True if all servers are past `term`. Otherwise try to cause an election."""
        if all(node.current_term() > term for node in self.nodes.values()):
            return True
        for node in self.nodes.values():
            node.leadership_transfer().exception()
        return False

    def write(self, name, command):
        def is_acknowledged():
            with suppress(RaftError):
                return self.nodes[name].call(command)

        wait_for(is_acknowledged, what=f"a write on {name}")


@pytest.fixture
def hosts(tmp_path):
    hosts = Hosts(tmp_path)
    yield hosts
    hosts.stop(*hosts.nodes)


@pytest.mark.slow
def test_every_doctor_reports_lost_writes_until_their_file_is_moved(
    hosts, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("raft.cli.doctor._SAMPLE_INTERVAL", 0.01)

    def reports(name):
        status = main(["doctor", "--socket", hosts.socket(name)])
        return REPORT in capsys.readouterr().out and status == EXIT_UNHEALTHY

    hosts.start(*MEMBERS)
    for name in MEMBERS:
        hosts.write(name, b"kept")
    hosts.stop(*MEMBERS)
    shutil.copytree(tmp_path / "n3", tmp_path / "copy")
    hosts.start("n1", "n3")
    hosts.write("n1", b"lost")
    term = hosts.nodes["n1"].current_term()
    hosts.stop("n1", "n3")
    shutil.rmtree(tmp_path / "n3")
    (tmp_path / "copy").rename(tmp_path / "n3")
    hosts.start("n2", "n3")
    hosts.write("n2", b"later")
    wait_for(lambda: hosts.has_term_after(term), what="a term that n1 does not depose")
    hosts.write("n2", b"later")

    # An early campaign of n1 would reveal the rollback, and leave the cluster without a leader.
    hosts.start("n1", config=replace(QUICK, heartbeat_timeout=600, election_timeout=600))
    try:
        (path,) = wait_for(lambda: list(tmp_path.glob("n1/lost-entries-*.jsonl")), what="the file")
    finally:
        hosts.nodes["n1"].reload_config(hosts.nodes["n2"].reloadable_config())

    wait_for(lambda: all(map(reports, MEMBERS)), what="a report on every host")
    saved = [json.loads(line) for line in path.read_text().splitlines()]
    assert {(e["status"], e["text"]) for e in saved if e["type"] == "command"} == {("lost", "lost")}
    path.rename(tmp_path / path.name)
    wait_for(lambda: not any(map(reports, MEMBERS)), what="the end of the reports")


def test_inspect_names_the_files_with_lost_writes(hosts, tmp_path, capsys):
    hosts.start("n1")
    hosts.stop("n1")
    (tmp_path / "n1" / "lost-entries-4-5.jsonl").touch()

    assert main(["inspect", str(tmp_path / "n1")]) == 0

    assert "lost-entries-4-5.jsonl" in capsys.readouterr().out
