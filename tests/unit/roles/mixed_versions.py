"""A scripted leader whose peers report different features and releases."""

from typing import NamedTuple

from raft import VersionedFSM
from raft.consensus.inbox_messages import ChangeConfiguration
from raft.consensus.leader import Leader
from raft.consensus.state import HardState
from raft.engine.versions.tracker import Versions, parse_version_entry
from raft.errors import PeerUnreachableError
from raft.futures import IndexFuture
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    IncarnationRecord,
    ProgramInfo,
    RPCHeader,
    ServerReport,
)
from raft.runtime import Deadline
from raft.sessions import OPERATION_PREFIX
from raft.shared import SharedMachine
from raft.status.release_state import ReleaseReport
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, entries, servers

TERM = 5
SESSIONS, PARTS, FUNCTIONS = 0, 1, 3  # the version of `raft.shared` that a command needs
THREE, FIVE = servers("n1", "n2", "n3"), servers("n1", "n2", "n3", "n4", "n5")


class Host(NamedTuple):
    """The header and the report that a server sends."""

    header: RPCHeader
    report: ServerReport

    def reporting(self, **fields):
        return Host(self.header, self.report._replace(**fields))


def program(name, shared=FUNCTIONS, own=0, disk="", rules=0):
    """Return a host with these versions. `shared=None` means that it also lacks `ExactlyOnce`."""
    info = ProgramInfo() if shared is None else ProgramInfo(1024, shared, own, rules)
    header = RPCHeader(name, f"{name}:1", incarnation=disk or f"disk-{name}")
    return Host(header, ServerReport(info))


def probe(term):
    """Return the first request of leader n2, which knows the data directories of all servers."""
    notes = tuple(IncarnationRecord(f"n{i}", f"disk-n{i}", 1) for i in range(2, 6))
    return AppendEntriesRequest(program("n2").header, term, 1, 1, records=notes)


def follower(configuration=THREE, last_term=3):
    """Return n1, restarted after the leader of term 3 has sent it its records."""
    node = ScriptedNode(configuration=configuration, fsm=SharedMachine(RecordingFSM()))
    node.ask(probe(3))
    logs = tuple(entries(2, terms=(last_term,)))
    node.ask(AppendEntriesRequest(program("n2").header, last_term, 1, 1, logs))
    return node.restarted(fsm=SharedMachine(RecordingFSM()))


class Versioned(RecordingFSM, VersionedFSM):
    version = 2

    def use_version(self, version):
        pass


class Led:
    """n1 as leader. The peers in `hosts` respond."""

    def __init__(self, *hosts, node=None):
        self.node = node or follower()
        self.core, self.runtime = self.node.core, self.node.runtime
        self.hosts = {each.header.id: each for each in hosts}
        self.node.transport.has_pipelines = False
        self.node.transport.respond = self._respond
        self.core.save_hard_state(HardState(max(TERM, self.core.state.term), "n1", "n1:1"))
        self.leader = self.node.start(Leader)
        self.runtime.advance(0.03)

    def _respond(self, call):
        request, name = call.request, call.server_id
        if name not in self.hosts:
            return PeerUnreachableError("down")
        last = request.prev_log_index + len(request.entries)
        header, report = self.hosts[name]
        return AppendEntriesResponse(
            header, request.term, last, True, report=request.report and report
        )

    def restart(self, host):
        self.hosts[host.header.id] = host
        self.runtime.advance(0.03)

    def silence(self, *names, seconds=0.15):
        for name in names:
            del self.hosts[name]
        self.runtime.advance(seconds)

    def admit(self, shared):
        """Return the reason why the leader rejects a command, or "" if it accepts it."""
        command = b"\0raft.shared %d\n" % shared if shared else b"x"
        return self.leader.hooks.upgrades.admit_command(
            self.core.report.program, OPERATION_PREFIX, command
        )

    def change(self, kind, name, catch_up=False):
        future, deadline = IndexFuture(self.node.host), Deadline(self.runtime, None)
        message = ChangeConfiguration(kind, name, f"{name}:1", 0, future, deadline, catch_up)
        self.core.inbox.submit(message, deadline)
        self.runtime.advance(0.03)
        return future

    def own_version(self):
        logs = self.core.raft_log.entries(1, self.core.raft_log.last_index(), 1 << 20)
        return max((parse_version_entry(log) or Versions()).own for log in logs)


def running(name, release, state, disk=""):
    return program(name, disk=disk).reporting(release=ReleaseReport(release, state))
