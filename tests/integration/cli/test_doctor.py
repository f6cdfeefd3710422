"""Test that `raft doctor` warns on every host if a server lost data, diverged or cannot restart."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import Config, Log, Raft, RaftError, RaftState, VersionedFSM
from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.testing.cluster import wait_for
from raft.testing.fsm import RecordingFSM
from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.runtime import Scheduler
from tests.faults.simulation.campaign.data_loss import DataLossTrials
from tests.faults.simulation.campaign.faults import DiskFaults
from tests.faults.simulation.campaign.operations import Operations

WAIT_TIMEOUT = 30.0  # seconds
QUICK = Config("any", heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3)


class Hosts:
    """Servers over folders, each with a socket. A machine is named as its server, at first."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.members = {name: free_address() for name in ("n1", "n2", "n3")}
        self.nodes: dict[str, Raft] = {}
        self._running: dict[str, ExitStack] = {}

    def start(self, machine: str, name: str = "", fsm: object = None, members=None) -> Raft:
        running = self._running[machine] = ExitStack()
        arguments = fsm or RecordingFSM(), name or machine, members or self.members
        node = running.enter_context(open_node(self.folder / machine, *arguments, config=QUICK))
        running.enter_context(Endpoint(node, self.socket(machine)))
        self.nodes[machine] = node
        return node

    def stop(self, machine: str) -> None:
        del self.nodes[machine]
        self._running.pop(machine).close()

    def socket(self, machine: str) -> str:
        return f"unix://{self.folder / machine}.sock"

    def at_leader(self, action: Callable[[Raft], object]) -> None:
        """Have the leader do something that may be done twice."""

        def is_done() -> bool:
            leaders = [node for node in self.nodes.values() if node.state() is RaftState.LEADER]
            try:
                return bool(leaders) and action(leaders[0]).exception(WAIT_TIMEOUT) is None
            except RaftError:
                return False

        wait_for(is_done, WAIT_TIMEOUT)

    def write(self, command: bytes = b"x") -> None:
        """Have all running members store a command, and hear of each other."""
        self.at_leader(lambda leader: leader.apply(command))
        last = max(node.commit_index() for node in self.nodes.values())
        wait_for(
            lambda: all(each.last_index() >= last for each in self.nodes.values()), WAIT_TIMEOUT
        )

    def hear_of_a_later_run(self, machine: str) -> None:
        """Start a server, and wait until all others know of that."""
        runs = self.start(machine)._core.epochs
        before, others = runs.latest(), [n for i, n in self.nodes.items() if i != machine]

        def knows(node: Raft) -> bool:
            return any(
                note.epoch > before
                for note in node._core.incarnations.records_for_rollback_check(machine)
            )

        wait_for(lambda: all(map(knows, others)), WAIT_TIMEOUT)

    def put_back(self, machine: str) -> None:
        shutil.rmtree(self.folder / machine)
        (self.folder / "copy").rename(self.folder / machine)


# ---- harm: each returns what doctor has to say on the hosts of members ----


def stop_one(hosts: Hosts) -> str:
    hosts.stop("n3")
    return "n3 has been missing"


def set_one_back(hosts: Hosts) -> str:
    hosts.stop("n3")
    shutil.copytree(hosts.folder / "n3", hosts.folder / "copy")
    hosts.hear_of_a_later_run("n3")
    hosts.stop("n3")
    hosts.put_back("n3")
    hosts.start("n3")
    return "n3 was started on an older copy"


def set_one_back_to_when_it_was_alone(hosts: Hosts) -> str:
    hosts.at_leader(lambda leader: leader.remove_server("n2"))
    hosts.at_leader(lambda leader: leader.remove_server("n3"))
    for machine in ("n1", "n2", "n3"):
        hosts.stop(machine)
    shutil.copytree(hosts.folder / "n1", hosts.folder / "copy")
    for machine in ("n3", "n2", "n1"):
        hosts.start(machine)
    for name in ("n2", "n3"):
        address = hosts.members[name]
        hosts.at_leader(lambda leader, a=(name, address): leader.add_voter(*a, catch_up=True))
    hosts.write()
    hosts.stop("n1")
    hosts.put_back("n1")
    hosts.start("n1")
    return "n1 was started on an older copy"


def _take_out(hosts: Hosts) -> dict[str, str]:
    """Remove n3 while it is off; return the members as its machine knows them."""
    hosts.stop("n3")
    (hosts.folder / "n3").rename(hosts.folder / "old")
    hosts.at_leader(lambda leader: leader.remove_server("n3"))
    return dict(hosts.members)


def switch_a_removed_machine_on(hosts: Hosts) -> str:
    before = _take_out(hosts)
    hosts.at_leader(lambda leader: leader.leadership_transfer())  # which ends the farewell
    hosts.start("old", "n3", members=before)
    return "asks for votes as n3, which is not a member"


def switch_a_replaced_machine_on(hosts: Hosts) -> str:
    before = _take_out(hosts)
    hosts.at_leader(lambda leader: leader.leadership_transfer())
    hosts.members["n3"] = free_address()
    hosts.start("n3")
    hosts.at_leader(lambda leader: leader.add_voter("n3", hosts.members["n3"], catch_up=True))
    hosts.start("old", "n3", members=before)
    return f"A machine at {before['n3']} claims to be n3"


def move_one(hosts: Hosts) -> str:
    hosts.stop("n3")
    hosts.members["n3"] = free_address()
    hosts.start("n3")
    return "n3"


def start_one_in_another_cluster(hosts: Hosts) -> str:
    hosts.stop("n3")
    alone = {"n3": free_address()}
    hosts.start("old", "n3", members=alone).wait_for_leader(WAIT_TIMEOUT)
    hosts.stop("old")
    hosts.start("old", "n3")
    return "belongs to cluster"


class Picky(RecordingFSM):
    def apply(self, log: Log) -> object:
        if log.data == b"new":
            raise ValueError("an unknown command")
        return super().apply(log)


def run_other_rules_on_one(hosts: Hosts) -> str:
    hosts.stop("n3")
    hosts.start("n3", fsm=Picky())
    hosts.write()
    hosts.nodes["n1"].call(b"new", WAIT_TIMEOUT)
    return "had one result on n1 and n2, another on n3"


class Newer(RecordingFSM, VersionedFSM):
    version = 1

    def use_version(self, version: int) -> None:
        self.in_use = version


class Older(Newer):
    version = 0


def go_back_to_an_old_program(hosts: Hosts) -> str:
    machines = {name: Newer() for name in hosts.members}
    for name, fsm in machines.items():
        hosts.stop(name)
        hosts.start(name, fsm=fsm)
    wait_for(lambda: all(fsm.in_use for fsm in machines.values()), WAIT_TIMEOUT)
    hosts.stop("n3")
    hosts.start("n3", fsm=Older())
    return "too old"


def fail_to_reload_on_one(hosts: Hosts) -> str:
    hosts.nodes["n3"]._core.certificate_reload_error = "the key does not fit the certificate"
    return "would not start again"


HARMS = [
    stop_one,
    set_one_back,
    set_one_back_to_when_it_was_alone,
    switch_a_removed_machine_on,
    switch_a_replaced_machine_on,
    move_one,
    start_one_in_another_cluster,
    run_other_rules_on_one,
    go_back_to_an_old_program,
    fail_to_reload_on_one,
]
# What the simulation does to disks. None stands for what the cluster mends by itself, or refuses,
# and for what one node says while it lasts: tests/unit/engine/test_explain.py has those.
SIMULATED = {
    "wipe": stop_one,
    "come_back_empty": None,
    "go_back": set_one_back,
    "let_copy_decide": set_one_back,
    "return_alone": set_one_back_to_when_it_was_alone,
    **dict.fromkeys(["lose_one_of_two", "add_third_unheard", "remove_the_wrong_one"]),
    **dict.fromkeys(["spoil", "spoil_all", "spoil_in_power_cut", "spoil_after_orderly_stop"]),
    **dict.fromkeys(["slow_disk", "slow_votes", "fail_disk", "fill_disk", "lose_snapshots"]),
}


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Three servers that have had a command."""
    made = Hosts(tmp_path)
    try:
        for name in made.members:
            made.start(name)
        made.write()
        for name in made.members:  # it is known by all, as after a second of any real cluster
            others = [node._core.incarnations for i, node in made.nodes.items() if i != name]
            wait_for(lambda n=name, o=others: all(each.has_record(n) for each in o), WAIT_TIMEOUT)
        yield made
    finally:
        for machine in list(made.nodes):
            made.stop(machine)


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("harm", HARMS, ids=lambda harm: harm.__name__)
def test_no_host_says_that_nothing_is_wrong(
    hosts: Hosts, harm: Callable[[Hosts], str], capsys: pytest.CaptureFixture[str]
) -> None:
    named = harm(hosts)

    def says(machine: str) -> bool:
        status = main(["doctor", "--socket", hosts.socket(machine)])
        said = capsys.readouterr().out
        return status != 0 and (named in said or machine == "old")

    for machine in hosts.nodes:
        wait_for(lambda machine=machine: says(machine), WAIT_TIMEOUT)


def test_each_harm_to_disks_that_the_simulation_knows_is_thought_of() -> None:
    cluster = SimCluster(Scheduler(0), lambda _: None)
    groups = DiskFaults(cluster, bool), DataLossTrials(cluster, Operations(cluster), print, bool)

    assert {
        fault.__name__ for group in groups for _, fault in group.weighted_faults
    } == SIMULATED.keys()
    assert set(SIMULATED.values()) <= {None, *HARMS}
