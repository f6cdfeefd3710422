"""One table of an operator's mistakes, and of the correct uses that resemble them.

A row has a scene, and the ways in that apply to it. Every way must reach the same verdict, and a
refusal must change nothing. A row may bring any scene and ways that fit `Scene` and `Way`.
"""

import html
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, redirect_stderr
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import pytest

from examples.ports import free_address
from raft import Config, Configuration, Raft, RaftClient, RaftError, Server
from raft.cli.main import main
from raft.contrib.web import make_page
from raft.endpoint import Endpoint
from raft.snapshots import InmemSnapshotStore
from raft.testing.cluster import SCALE, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.integration.cluster.page_login import TOKEN, log_in, press
from tests.integration.cluster.stores import WilfulStore
from tests.integration.stopped_hosts import ALL, bootstrap, hosts_after, recover

pytestmark = pytest.mark.slow


class Scene(Protocol):
    def state(self) -> object:
        """Return everything that a refusal must leave as it is."""

    def outcome(self) -> str:
        """Check that the servers work, and describe them."""


Way = Callable[[Any], str]
"""Acts on a scene. Returns the message of a refusal, or "" for a success."""


class Row(NamedTuple):
    name: str
    scene: Callable[[Path], AbstractContextManager[Scene]]
    ways: Mapping[str, Way]
    expected: str  # a pattern for each refusal of a mistake, or the outcome of a correct use


# ---- the scene of a running cluster ----


class Machines:
    """Nodes on loopback. The first machines are a, b and c, with the ids n1 to n3, and a leads."""

    def __init__(self, folder: Path, stack: ExitStack, voters: int) -> None:
        self._stack = stack
        self.nodes: dict[str, Raft] = {}
        self.disks: dict[str, WilfulStore] = {}
        self.addresses = {name: free_address() for name in ("a", "b", "c", "new")}
        for name in "ab":
            self.addresses[f"alias-{name}"] = self.addresses[name].replace("127.0.0.1", "localhost")
        self.leader = self.found("a", "n1")
        for machine, server_id in [("b", "n2"), ("c", "n3")][: voters - 1]:
            self.start(machine, server_id)
            self.leader.add_voter(server_id, self.addresses[machine], catch_up=True).result(
                WAIT_TIMEOUT
            )
        self.socket = f"unix://{folder}/s"
        stack.enter_context(Endpoint(self.leader, self.socket))
        self.client = stack.enter_context(RaftClient(self.socket))

    def start(self, machine: str, server_id: str) -> Raft:
        timeouts = ("heartbeat_timeout", "election_timeout", "leader_lease_timeout")
        config = Config(server_id, **dict.fromkeys(timeouts, SCALE))
        disk = self.disks.setdefault(machine, WilfulStore())
        transport = TCPTransport(self.addresses[machine])
        node = Raft(config, RecordingFSM(), disk, disk, InmemSnapshotStore(), transport)
        self.nodes[machine] = node
        # Leaving `with node` would wait for a handover to followers that have already stopped.
        self._stack.callback(lambda: node.shutdown().result(WAIT_TIMEOUT))
        return node

    def found(self, machine: str, server_id: str) -> Raft:
        node = self.start(machine, server_id)
        members = Configuration([Server(server_id, self.addresses[machine])])
        node.bootstrap_cluster(members).result(WAIT_TIMEOUT)
        node.call(b"first", WAIT_TIMEOUT)
        return node

    def await_failure(self) -> None:
        self.leader.call(b"noticed", WAIT_TIMEOUT)
        wait_for(lambda: any(peer.failures > 1 for peer in self.leader.peers()))

    def state(self) -> object:
        members = self.leader.get_configuration()
        return members.result(), members.index(), self.leader.current_term()

    def outcome(self) -> str:
        """List the members as id@machine, and put non-voters in brackets."""
        self.leader.call(b"still works", WAIT_TIMEOUT)
        members = self.leader.get_configuration().result()
        machines = {address: name for name, address in self.addresses.items()}
        names = {each.id: f"{each.id}@{machines[each.address]}" for each in members.servers}
        return " ".join(name if members.has_vote(i) else f"({name})" for i, name in names.items())


Step = Callable[[Machines], object]


def cluster(*steps: Step, voters: int = 3) -> Callable[[Path], AbstractContextManager[Machines]]:
    @contextmanager
    def build(folder: Path) -> Iterator[Machines]:
        with ExitStack() as stack:
            machines = Machines(folder, stack, voters)
            for step in steps:
                step(machines)
            yield machines

    return build


def new_is(server_id: str) -> Step:
    return lambda machines: machines.start("new", server_id)


def new_has_its_own_cluster(machines: Machines) -> None:
    machines.found("new", "n4")


def c_has_no_vote(machines: Machines) -> None:
    machines.leader.demote_voter("n3").result(WAIT_TIMEOUT)


def c_is_down(machines: Machines) -> None:
    machines.nodes["c"].shutdown().result(WAIT_TIMEOUT)
    machines.await_failure()


def c_has_a_failed_disk(machines: Machines) -> None:
    machines.disks["c"].fails = machines.disks["c"].probes_fail = True
    machines.await_failure()


def new_has_the_disk_of_c(machines: Machines) -> None:
    machines.disks["new"] = machines.disks["c"]


# ---- the ways into a running cluster. The name of a machine stands for its address ----


def by_command(words: list[str], machines: Machines) -> str:
    with redirect_stderr(StringIO()) as errors:
        status = main(["--socket", machines.socket, *(machines.addresses.get(i, i) for i in words)])
    return f"status {status}: {errors.getvalue()}" if status else ""


def by_page(action: str, form: dict[str, str], machines: Machines) -> str:
    visitor = make_page(machines.client, token=TOKEN).test_client()
    log_in(visitor)
    page = press(visitor, action, **{k: machines.addresses.get(v, v) for k, v in form.items()})
    refusal = re.search("(This attempt had no effect|This attempt gave no vote): [^<]*", page)
    assert "The outcome is unknown" not in page
    return html.unescape(refusal[0]) if refusal else ""


def by_calls(*calls: tuple[str, ...], **options: Any) -> dict[str, Way]:
    """Return the ways that make the same calls on `RaftClient` and on `Raft`."""

    def run(target: Raft | RaftClient, machines: Machines) -> str:
        try:
            for method, *words in calls:
                arguments = [machines.addresses.get(i, i) for i in words]
                getattr(target, method)(*arguments, **options).result(WAIT_TIMEOUT)
        except RaftError as error:
            return repr(error)
        return ""

    return {"RaftClient": lambda m: run(m.client, m), "Raft": lambda m: run(m.leader, m)}


def add(server_id: str, machine: str, **options: Any) -> dict[str, Way]:
    return {
        "command": partial(by_command, ["add", server_id, machine]),
        "page": partial(by_page, "add", {"id": server_id, "address": machine}),
        **by_calls(("add_voter", server_id, machine), **options),
    }


def add_nonvoter(server_id: str, machine: str) -> dict[str, Way]:
    return {
        "command": partial(by_command, ["add", "--nonvoter", server_id, machine]),
        "page": partial(by_page, "add", {"id": server_id, "address": machine, "nonvoter": "on"}),
        **by_calls(("add_nonvoter", server_id, machine)),
    }


def by_operator(ways: dict[str, Way]) -> dict[str, Way]:
    return {name: ways[name] for name in ("command", "page") if name in ways}


def move(server_id: str, machine: str) -> dict[str, Way]:
    return {
        "command": partial(by_command, ["move", "--yes", server_id, machine]),
        **by_calls(("add_voter", server_id, machine)),
    }


def replace(old: str, new: str, machine: str) -> dict[str, Way]:
    return {
        "command": partial(by_command, ["replace", old, new, machine]),
        **by_calls(("add_voter", new, machine), ("remove_server", old)),
    }


def take_vote(action: str, method: str, server_id: str, **options: Any) -> dict[str, Way]:
    return {
        "command": partial(by_command, [action, server_id]),
        "page": partial(by_page, action, {"id": server_id}),
        **by_calls((method, server_id), **options),
    }


remove = partial(take_vote, "remove", "remove_server")
demote = partial(take_vote, "demote", "demote_voter")

# ---- the table ----

IS_RUNNING = "is (already )?running at"
IS_N4 = "server n4 answers"
IS_SILENT = "'n4' was not added, because it does not answer at"
IS_TAKEN = "duplicate address|already uses the address"
NO_MAJORITY = "without n2 no command would work"
BRIEFLY = 0.2  # seconds, for a call that the leader would hold back for longer
MAY_RUN = "n2 may be running"
HAS_CLUSTER = "stop n2 and call recover_cluster there"
ALIVE, ALIVE_WITH_TLS = hosts_after("form, stop n1"), hosts_after("use_tls, form, stop n1")
TWO_LOST = "form, lose n2 n3, stop n1"
N2_BEGUN = "repair n2 bootstrap n1 n2 n3, start n2"

MISTAKES = [
    Row("add a follower's id", cluster(new_is("n3")), add("n3", "new"), IS_RUNNING),
    Row("add the leader's id", cluster(new_is("n1")), add("n1", "new"), IS_RUNNING),
    Row("add a sole server's id", cluster(new_is("n1"), voters=1), add("n1", "new"), IS_RUNNING),
    Row("add the id of one of two", cluster(new_is("n2"), voters=2), add("n2", "new"), IS_RUNNING),
    Row(
        "add a non-voter's id",
        cluster(c_has_no_vote, new_is("n3")),
        add("n3", "new", catch_up=True),
        IS_RUNNING,
    ),
    Row(
        "add a used id as a non-voter", cluster(new_is("n3")), add_nonvoter("n3", "new"), IS_RUNNING
    ),
    Row(
        "add a used id before its start",
        cluster(),
        add("n3", "new", catch_up=True, timeout=BRIEFLY),
        f"{IS_RUNNING}|n3 does not answer",
    ),
    Row("add a mistyped id", cluster(new_is("n4")), add("n44", "new"), IS_N4),
    Row("grow with a mistyped id", cluster(new_is("n4"), voters=1), add("n44", "new"), IS_N4),
    Row(
        "add another cluster's server",
        cluster(new_has_its_own_cluster),
        add("n4", "new"),
        "belongs to cluster",
    ),
    Row("add at a member's address", cluster(), add("n4", "c"), IS_TAKEN),
    Row("add at a member's other name", cluster(), add("n4", "alias-b"), "server n2 answers"),
    Row("add where nobody listens", cluster(), by_operator(add("n4", "new")), IS_SILENT),
    Row(
        "add a non-voter where nobody listens",
        cluster(),
        by_operator(add_nonvoter("n4", "new")),
        IS_SILENT,
    ),
    Row(
        "add a non-voter with a space after its id",
        cluster(new_is("n4")),
        by_operator(add_nonvoter("n4 ", "new")),
        "'n4 ' was not added: .*server n4 answers",
    ),
    Row(
        "add a non-voter at a member's other name",
        cluster(),
        by_operator(add_nonvoter("n4", "alias-b")),
        "server n2 answers",
    ),
    Row(
        "add another cluster's server as a non-voter",
        cluster(new_has_its_own_cluster),
        by_operator(add_nonvoter("n4", "new")),
        "belongs to cluster",
    ),
    Row(
        "replace where nobody listens",
        cluster(),
        by_operator(replace("n3", "n4", "new")),
        IS_SILENT,
    ),
    Row("add without a port", cluster(), add("n4", "127.0.0.1"), "port|PORT"),
    Row("move to a clone", cluster(new_is("n3")), move("n3", "new"), IS_RUNNING),
    Row("move to another server", cluster(c_is_down, new_is("n4")), move("n3", "new"), IS_N4),
    Row("replace with a used id", cluster(new_is("n2")), replace("n3", "n2", "new"), IS_RUNNING),
    Row("replace at the same address", cluster(c_is_down), replace("n3", "n4", "c"), IS_TAKEN),
    Row("remove the healthy voter", cluster(c_is_down), remove("n2", timeout=BRIEFLY), NO_MAJORITY),
    Row("demote the healthy voter", cluster(c_is_down), demote("n2", timeout=BRIEFLY), NO_MAJORITY),
    Row("remove the healthy disk", cluster(c_has_a_failed_disk), remove("n2"), NO_MAJORITY),
    Row("remove the only voter", cluster(voters=1), remove("n1"), "at least one"),
    Row("recover a living cluster", ALIVE, recover("n1"), "not needed"),
    Row(
        "recover one of two survivors",
        hosts_after("form, lose n3, stop n1"),
        recover("n1"),
        "not needed",
    ),
    Row(
        "recover a running server", hosts_after("form, lose n2 n3"), recover("n1"), "still running"
    ),
    Row("recover with another secret", ALIVE, recover("n1", SECRET_FILE="other"), MAY_RUN),
    Row("recover without the secret", ALIVE, recover("n1", SECRET_FILE=""), MAY_RUN),
    Row(
        "recover without the secret or the members",
        hosts_after("form, stop n1, unlist n2 n3"),
        recover("n1", SECRET_FILE=""),
        MAY_RUN,
    ),
    Row("recover without TLS", ALIVE_WITH_TLS, recover("n1", RAFT_TLS=""), MAY_RUN),
    Row(
        "recover with another authority",
        ALIVE_WITH_TLS,
        recover("n1", RAFT_TLS="theirs/servers/n1"),
        MAY_RUN,
    ),
    Row(
        "recover beside another program",
        hosts_after(f"{TWO_LOST}, serve_http n2"),
        recover("n1"),
        "give n2 an unused address",
    ),
    Row(
        "recover a second survivor",
        hosts_after("form, lose n3, stop n1 n2, repair n2 recover n2, start n2"),
        recover("n1"),
        "belongs to another cluster",
    ),
    Row(
        "recover without the application",
        hosts_after(TWO_LOST),
        recover("n1", RAFT_APP=""),
        "no application",
    ),
    Row(
        "recover under another id",
        hosts_after(TWO_LOST),
        recover("n2", HOST="n2"),
        "belong to server n1",
    ),
    Row(
        "recover a mistyped folder",
        hosts_after(TWO_LOST),
        recover("n1", FOLDER="n9"),
        "empty|no raft.db",
    ),
    Row("recover without a port", hosts_after(TWO_LOST), recover("n1=localhost"), "host:port"),
    Row("bootstrap the survivor", hosts_after(TWO_LOST), bootstrap(*ALL), "has data"),
    Row(
        "bootstrap beside the survivor",
        hosts_after("form, lose n1 n3"),
        bootstrap(*ALL),
        HAS_CLUSTER,
    ),
    Row(
        "bootstrap a lost server alone", hosts_after("form, lose n1"), bootstrap("n1"), HAS_CLUSTER
    ),
    Row(
        "bootstrap with another secret",
        hosts_after("form, lose n1"),
        bootstrap("n1", SECRET_FILE="other"),
        MAY_RUN,
    ),
    Row(
        "bootstrap each server alone",
        hosts_after("repair n2 bootstrap n2, start n2"),
        bootstrap("n1"),
        HAS_CLUSTER,
    ),
    Row(
        "bootstrap with other members",
        hosts_after(N2_BEGUN),
        bootstrap("n1"),
        "has begun a cluster",
    ),
    Row("bootstrap without a port", hosts_after(""), bootstrap("n1", "n2=localhost"), "host:port"),
]

TWO, THREE = "n1@a n2@b", "n1@a n2@b n3@c"

CORRECT_USES = [
    Row("add a new id", cluster(new_is("n4")), add("n4", "new"), f"{THREE} n4@new"),
    Row("add a follower again", cluster(), add("n3", "c"), THREE),
    Row("add the leader again", cluster(), add("n1", "a"), THREE),
    Row("add a second server", cluster(new_is("n2"), voters=1), add("n2", "new"), "n1@a n2@new"),
    Row("add a third server", cluster(new_is("n3"), voters=2), add("n3", "new"), f"{TWO} n3@new"),
    Row(
        "add a lost voter's id", cluster(c_is_down, new_is("n3")), add("n3", "new"), f"{TWO} n3@new"
    ),
    Row("promote a non-voter", cluster(c_has_no_vote), add("n3", "c", catch_up=True), THREE),
    Row("add a non-voter", cluster(new_is("n4")), add_nonvoter("n4", "new"), f"{THREE} (n4@new)"),
    Row(
        "add a non-voter early",
        cluster(),
        by_calls(("add_nonvoter", "n4", "new")),
        f"{THREE} (n4@new)",
    ),
    Row(
        "add a lost non-voter's id",
        cluster(c_has_no_vote, c_is_down, new_is("n3")),
        add_nonvoter("n3", "new"),
        f"{TWO} (n3@new)",
    ),
    Row("move to another name", cluster(), move("n2", "alias-b"), "n1@a n2@alias-b n3@c"),
    Row(
        "move the leader to another name", cluster(), move("n1", "alias-a"), "n1@alias-a n2@b n3@c"
    ),
    Row("move a sole server", cluster(voters=1), move("n1", "new"), "n1@new"),
    Row(
        "move with the disk",
        cluster(c_is_down, new_has_the_disk_of_c, new_is("n3")),
        move("n3", "new"),
        f"{TWO} n3@new",
    ),
    Row(
        "replace a lost voter",
        cluster(c_is_down, new_is("n4")),
        replace("n3", "n4", "new"),
        f"{TWO} n4@new",
    ),
    Row("replace a voter", cluster(new_is("n4")), replace("n3", "n4", "new"), f"{TWO} n4@new"),
    Row("remove the lost voter", cluster(c_is_down), remove("n3"), TWO),
    Row("demote the lost voter", cluster(c_is_down), demote("n3"), f"{TWO} (n3@c)"),
    Row("remove the failed disk", cluster(c_has_a_failed_disk), remove("n3"), TWO),
    Row("remove one of three", cluster(), remove("n3"), TWO),
    Row("remove one of two", cluster(voters=2), remove("n2"), "n1@a"),
    Row("recover the survivor", hosts_after(TWO_LOST), recover("n1"), "n1"),
    Row("recover with TLS", hosts_after(f"use_tls, {TWO_LOST}"), recover("n1"), "n1"),
    Row(
        "recover with a new secret", hosts_after(TWO_LOST), recover("n1", SECRET_FILE="other"), "n1"
    ),
    Row("recover again", hosts_after(f"{TWO_LOST}, repair n1 recover n1"), recover("n1"), "n1"),
    Row(
        "recover beside empty servers", hosts_after(f"{TWO_LOST}, start n2 n3"), recover("n1"), "n1"
    ),
    Row(
        "recover with another address in MEMBERS",
        hosts_after(f"{TWO_LOST}, serve_http n2, relist n2"),
        recover("n1"),
        "n1",
    ),
    Row("bootstrap the first server", hosts_after("start n2"), bootstrap("n1"), "n1"),
    Row(
        "bootstrap again",
        hosts_after("unlist n2 n3, repair n1 bootstrap n1"),
        bootstrap("n1"),
        "n1",
    ),
    Row("bootstrap the second server", hosts_after(N2_BEGUN), bootstrap(*ALL), "n1 n2 n3"),
    Row(
        "bootstrap the last server",
        hosts_after(f"{N2_BEGUN}, repair n3 bootstrap n1 n2 n3, start n3, write n2"),
        bootstrap(*ALL),
        "n1 n2 n3",
    ),
]


@pytest.mark.parametrize("row", MISTAKES, ids=lambda row: row.name)
def test_a_mistake_is_refused(row: Row, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if row.expected == IS_SILENT:
        monkeypatch.setattr("raft.ipc.new_members.CATCH_UP_SILENCE_TIMEOUTS", BRIEFLY / SCALE)
        monkeypatch.setattr("raft.contrib.web.actions._ANSWER_TIMEOUT", BRIEFLY)
    with row.scene(tmp_path) as scene:  # the ways can share it, because none may change it
        before = scene.state()
        for name, way in row.ways.items():
            assert re.search(row.expected, way(scene)), name
            assert scene.state() == before, name
        scene.outcome()


@pytest.mark.parametrize(
    ("row", "way"),
    [pytest.param(row, way, id=f"{row.name}-{way}") for row in CORRECT_USES for way in row.ways],
)
def test_a_correct_use_works(row: Row, way: str, tmp_path: Path) -> None:
    with row.scene(tmp_path) as scene:
        assert row.ways[way](scene) == ""
        assert scene.outcome() == row.expected
