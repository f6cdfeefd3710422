"""Hosts that run a user's state machine in this process, and an operator who types commands."""

import json
import math
import shlex
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import Config, RaftError, RaftState
from raft.cli.main import main
from raft.encoding.health import HostDelays
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raft.testing.cluster import SCALE, wait_for

TIMEOUT = 0.05 + 0.05 * SCALE
QUICK = Config(
    "any",
    heartbeat_timeout=TIMEOUT,
    election_timeout=TIMEOUT,
    leader_lease_timeout=TIMEOUT,
    commit_timeout=0.005,
)
WAIT_TIMEOUT = 20.0  # seconds
REPAIR_SCRIPT = (Path(__file__).parents[3] / "examples" / "repair.py").read_text()
REPAIR_ARGUMENTS = {
    "recover": ["peers.json"],
    "bootstrap": ["--bootstrap", "peers.json"],
    "dry run": ["--dry-run"],
}


class Ledger:
    """A user's state machine, in which a lost or doubled write shows."""

    def __init__(self):
        self.rows = []

    def apply(self, log):
        self.rows.append(log.data.decode())

    def query(self, question):
        return list(self.rows)

    def snapshot(self):
        return json.dumps(self.rows).encode()

    def restore(self, reader):
        self.rows = json.loads(reader.read())


def awaits_opening_snapshot(node):
    release, snapshotter = node._core.features.release, node._core.snapshotter
    if not release.own:
        return False
    # With `trailing_logs=0`, a late server gets the leader's snapshot, and takes none itself.
    is_covered = release.label and node._core.raft_log.snapshot_boundary().index >= release.since
    is_done = snapshotter.written_bytes or snapshotter.failure or is_covered
    return snapshotter.is_busy() or not is_done


def has_stored(node, index):
    """A leader can commit and apply an entry that so far only its followers have on disk."""
    return node._core.raft_log.durable_index() >= index


class Hosts:
    """Servers on loopback, each with a folder, a socket and the variables of its service."""

    def __init__(self, root, monkeypatch, capsys):
        self.root, self._monkeypatch, self._capsys = root, monkeypatch, capsys
        self.members = {}
        self.nodes = {}
        self.acknowledged = []
        self.config = QUICK
        self.variables = {}  # replace those of `log_in`
        self.make_fsm = lambda: ExactlyOnce(Ledger())
        self.release = ""  # RAFT_RELEASE for the next start or command; empty for a derived name
        self._running = {}

    def choose_members(self, count):
        self.members = {f"n{number}": free_address() for number in range(1, count + 1)}

    def form(self, count=3):
        """Start a new cluster, and write to it."""
        self.choose_members(count)
        self.start(*self.members)
        # Each server takes a snapshot when a release opens. That one must neither meet a test's
        # fault nor contain the first write, which tests expect a restart to replay.
        wait_for(lambda: not any(map(awaits_opening_snapshot, self.nodes.values())), WAIT_TIMEOUT)
        self.write()
        self.settle()

    def check_out(self, commit):
        """Name the code, as a stand-in for an edit that would change its derived name."""
        self.release = commit

    def start(self, *names, members=None, **settings):
        for name in names:
            config = replace(self.config, release=self.config.release or self.release)
            config = replace(config, **settings)
            arguments = self.root / name, self.make_fsm(), name, members or self.members
            self.serve(name, open_node(*arguments, config=config))

    def serve(self, name, node, *stores):
        running = self._running[name] = ExitStack()
        for store in stores:
            running.enter_context(store)
        self.nodes[name] = running.enter_context(node)
        running.enter_context(Endpoint(node, self.socket(name)))

    def stop(self, *names):
        for name in names:
            del self.nodes[name]
            self._running.pop(name).close()

    def crash(self, *names):
        """Stop servers without the seal and the snapshot of a clean stop."""
        for name in names:
            self.nodes[name]._lifecycle.begin_shutdown()
        self.stop(*names)

    def socket(self, name):
        return f"unix://{self.root}/{name}.sock"

    def leader(self):
        def find():
            return next((i for i, n in self.nodes.items() if n.state() is RaftState.LEADER), "")

        return wait_for(find, WAIT_TIMEOUT, "a leader")

    def followers(self):
        leader = self.leader()
        return [name for name in self.nodes if name != leader]

    def write(self):
        """Write a new row, and return it once it is acknowledged."""
        row = f"row {len(self.acknowledged)}"

        def is_acknowledged():
            with suppress(RaftError):
                self.nodes[self.leader()].call(row.encode(), 2.0, operation_id=row)
                return True

        wait_for(is_acknowledged, WAIT_TIMEOUT, "a write")
        self.acknowledged.append(row)
        return row

    def settle(self):
        """Wait until all running servers have stored and applied the same entries."""
        last = max(node.applied_index() for node in self.nodes.values())
        wait_for(lambda: all(n.applied_index() >= last for n in self.nodes.values()), WAIT_TIMEOUT)
        wait_for(lambda: all(has_stored(n, last) for n in self.nodes.values()), WAIT_TIMEOUT)

    def log_in(self, name):
        """Give this process the variables of a host's service."""
        variables = {
            "RAFT_APP": f"{__name__}:Ledger",
            "RAFT_SOCKET": self.socket(name),
            "RAFT_TEST_SOCKET": self.socket(name),
            "RAFT_RELEASE": self.release,
            "HOST": name,
            "FOLDER": str(self.root / name),
            "MEMBERS": ",".join(map("=".join, self.members.items())),
        }
        for variable, value in (variables | self.variables).items():
            self._monkeypatch.setenv(variable, value)

    def run(self, name, command):
        """Type a command on a host. Return its exit status and its output."""
        program, *arguments = shlex.split(command)
        assert program == "raft"
        self.log_in(name)
        self._capsys.readouterr()
        try:
            status = main(arguments)
        except SystemExit as usage_error:
            status = usage_error.code
        return status, "".join(self._capsys.readouterr())

    def save_peers(self, members):
        peers = [{"id": name, "address": address} for name, address in members.items()]
        (self.root / "peers.json").write_text(json.dumps(peers))

    def repair(self, name, action, members=None):
        """Run the manual's script on a host, by default for it alone. Return its error, or ""."""
        self.log_in(name)
        self.save_peers(members or {name: self.members[name]})
        self._monkeypatch.setattr(sys, "argv", ["repair.py", *REPAIR_ARGUMENTS[action]])
        try:
            exec(REPAIR_SCRIPT, {})
        except RaftError as error:
            return str(error)
        return ""

    def until(self, name, command, is_wanted):
        """Repeat a command until `is_wanted(status, output)`, and return the output."""
        seen = []

        def is_done():
            seen[:] = self.run(name, command)
            return is_wanted(*seen)

        try:
            wait_for(is_done, WAIT_TIMEOUT)
        except AssertionError:
            raise AssertionError(f"`{command}` on {name} ends with {seen}") from None
        return seen[1]

    def read(self, name, words, command="raft doctor"):
        """Repeat a command until it prints `words`, and return its output."""
        return self.until(name, command, lambda _, output: words in output)

    def succeed(self, name, command):
        """Repeat a command until it succeeds, since a busy machine causes elections."""
        return self.until(name, command, lambda status, _: status == 0)


@pytest.fixture
def hosts(tmp_path_factory, monkeypatch, capsys):
    root = tmp_path_factory.mktemp("hosts")  # short enough for a socket's path
    monkeypatch.chdir(root)
    monkeypatch.syspath_prepend(root)
    for name in ("cli.doctor._SAMPLE_INTERVAL", "service.operations._POLL_INTERVAL"):
        monkeypatch.setattr(f"raft.{name}", 0.005)
    for name in (  # a busy machine is no finding here
        "cli.doctor._SLOW_WRITE_THRESHOLD",
        "engine.diagnostics.explain._SLOW_WRITE_SECONDS",
        "engine.diagnostics.explain._MIN_PAUSE_SECONDS",
        "engine.diagnostics.slow_hosts._MEASURING_SECONDS",
    ):
        monkeypatch.setattr(f"raft.{name}", math.inf)
    monkeypatch.setattr("raft.engine.diagnostics.slow_hosts._MAX_SAMPLE", HostDelays(0.0, 0.0))
    # Whether a restart replays a command must not depend on how long the test was idle.
    monkeypatch.setattr("raft.engine.fsm.snapshotter._CHEAP_SECONDS", 0)
    hosts = Hosts(root, monkeypatch, capsys)
    yield hosts
    hosts.stop(*hosts.nodes)
