"""The stories that the explorer interrupts. Each sets its scene, and faults begin at its `yield`.

A story must stay within the guarantees of docs/limits.md, whichever host is then cut off. It may
yield further faults that it can tolerate.
"""

import io
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.node import Raft
from raft.testing.simulation.cluster import SimServer
from raft.testing.simulation.machine import MarkedFSM, Program, pack_state
from raft.testing.simulation.runtime import SimRuntime
from raft.types import Configuration, LogType, SnapshotMeta
from tests.faults.explorer.busy_hosts import Client, begin_snapshot, let_peers_answer
from tests.faults.explorer.world import STEP_SECONDS, World
from tests.faults.simulation.campaign.operations import add_voter, transfer_to
from tests.faults.simulation.campaign.scenario import TIMEOUT
from tests.faults.simulation.combined.first_elections import recover

_SLOW_DISK = 20.0  # times the usual duration of a write


class Scene(NamedTuple):
    """The faults that a story allows beyond partitions and power cuts."""

    fragile: SimServer | None = None  # a host whose last entry or configuration may be corrupted
    may_stall: bool = False  # True if some faults rightly leave the cluster without a leader


type Steps = Iterator[Scene]
type Story = Callable[[World], Steps]
STORIES: dict[str, Story] = {}


def story(function: Story) -> Story:
    STORIES[function.__name__] = function
    return function


def _demote(world: World, host: SimServer) -> None:
    world.ask(world.hosts[0], f"demote {host}", lambda n: n.demote_voter(host.id).result(5))


def _await_readmission(world: World, host: SimServer) -> None:
    def counts() -> bool:
        leader = world.leader()
        return leader is host or any(i.id == host.id and i.counts for i in leader.node.peers())

    world.wait(lambda: not counts())
    world.wait(counts)
    world.write(world.leader())


def _await_repair(world: World, host: SimServer) -> None:
    world.wait(lambda: host.is_up() and host.node._core.corruption.is_intact())


# ---- lost disks ----


@story
def readmission(world: World) -> Steps:
    """n2 is wiped after a write that n3 has missed, and is readmitted."""
    n1, n2, n3 = world.start_calmly()
    world.isolate(n3)
    world.write(n1)
    world.wipe(n2)
    world.start(n2)
    yield Scene()
    world.reconnect()
    _await_readmission(world, n2)


@story
def wiped_founder(world: World) -> Steps:
    """n1, which once was the only voter, is wiped in a power cut. The next commit is late."""
    n1, n2, n3 = hosts = world.start_calmly(founders=1)
    end = n1.disk.last_entry()
    world.cut_power(*hosts)
    world.wipe(n1)
    world.start(*hosts)
    links = world.cluster.network.links
    links.dropping_large.update({(n2.address, n3.address): None, (n3.address, n2.address): None})
    yield Scene()
    world.wait(lambda: n1.disk.last_entry() > end)
    links.clear()


@story
def missed_demotion(world: World) -> Steps:
    """n3 misses its demotion and a write. n2 is wiped and bootstrapped again, and n3 returns."""
    n1, _, n3 = hosts = world.start_calmly()
    world.isolate(n3)
    for _ in range(4):
        world.write(n1)
    yield from _return_after_demotion(world, *hosts)


@story
def deposed_leader(world: World) -> Steps:
    """Like `missed_demotion`, but n3 has led, and has a later configuration that never commits."""
    n1, _, n3 = hosts = world.start_calmly()
    world.lead_with(n3)
    world.sleep(3 * TIMEOUT)
    world.isolate(n3)
    world.ask(n3, "append writes and a configuration", _append_in_vain)
    world.wait(lambda: not n3.is_leader())
    world.lead_with(n1)
    world.wait(lambda: world.write(n1))
    yield from _return_after_demotion(world, *hosts)


def _append_in_vain(node: Raft) -> None:
    for number in range(8):
        node.apply(b"uncommitted-%d" % number)
    node.add_nonvoter("n4", "n4:1")


def _return_after_demotion(world: World, n1: SimServer, n2: SimServer, n3: SimServer) -> Steps:
    """Let n3 hear of the new disk of n2, while neither has received any entry from n1."""
    _demote(world, n3)
    world.write(n1)
    slow_links = world.cluster.network.links.dropping_large
    slow_links[n1.address] = None
    world.wipe(n2, n1, n2, n3)
    world.start(n2)
    world.sleep(3 * TIMEOUT)  # n1 records the new disk
    world.reconnect()
    world.sleep(3 * TIMEOUT)
    del slow_links[n1.address]
    n2.disk.slowness = n3.disk.slowness = _SLOW_DISK
    yield Scene()
    world.wait(lambda: n2.disk.last_entry() == n3.disk.last_entry() == n1.disk.last_entry())
    known, new_disk = n3.node._core.incarnations, n2.node._core.header.incarnation
    world.wait(lambda: known.verdict(n2.id, new_disk) is IncarnationVerdict.KNOWN)


@story
def old_copy(world: World) -> Steps:
    """n2 starts from a copy of its disk, which lacks a write that n3 has missed too."""
    n1, n2, n3 = world.start_calmly()
    copy = n2.disk.content.copy()
    world.cut_power(n2)
    world.start(n2)
    world.sleep(5 * TIMEOUT)  # the others learn of the epoch that the copy lacks
    world.isolate(n3)
    world.write(n1)
    world.note(f"put an old copy on the disk of {n2}")
    n2.restart_with_data_loss(copy)
    yield Scene()
    world.reconnect()
    world.wait(lambda: n2.disk.last_entry() == n3.disk.last_entry() == n1.disk.last_entry())
    world.ask(world.leader(), f"add {n2} again", add_voter(n2))
    world.write(world.leader())


# ---- corrupt entries ----


@story
def damage(world: World) -> Steps:
    """n2 finds a corrupt entry after writes that n3 has missed, and is repaired."""
    n1, n2, n3 = world.start_calmly()
    world.isolate(n3)
    for _ in range(3):
        world.write(n1)
    world.cut_power(n2)
    world.corrupt(n2, n2.disk.last_entry().index - 3)
    world.start(n2)
    yield Scene(fragile=n2)
    _await_repair(world, n2)
    world.reconnect()
    world.write(world.leader())


@story
def second_damage(world: World) -> Steps:
    """n2 has two corrupt entries. During their repair it restarts, with a corrupt last entry."""
    world.settings["max_append_entries"] = 1
    n1, n2, n3 = world.start_calmly()
    first = n1.disk.last_entry().index - 4
    world.cut_power(n3)
    for _ in range(4):
        world.write(n1)
    world.cut_power(n1, n2)
    world.corrupt(n2, first)
    world.corrupt(n2, first + 1)
    world.start(n1, n2)
    world.wait(lambda: max(n2.disk.content.logs) < first + 3, interval=0.0005)
    world.cut_power(n2)
    world.corrupt(n2, max(n2.disk.content.logs))
    world.start(n2)
    yield Scene()
    _await_repair(world, n2)


@story
def pair_shrinks(world: World) -> Steps:
    """n1 removes n2, the only other voter, which is down. One write waits, and two follow."""
    n1, n2 = world.start_calmly(2, founders=2)
    world.cut_power(n2)
    world.scheduler.current_task().process.spawn("caller", partial(world.write, n1))
    world.wait(lambda: n1.disk.last_entry() > n2.disk.last_entry(), interval=0.001)
    yield Scene(fragile=n1, may_stall=True)
    world.ask(n1, f"remove {n2}", lambda node: node.remove_server(n2.id))
    world.write(n1)
    world.write(n1)


@story
def pair_grows(world: World) -> Steps:
    """Two voters add a third, whose writes n2 misses."""
    n1, n2 = world.start_calmly(2, founders=2)
    (n3,) = world.add_hosts(1)
    world.start(n3)
    yield Scene(fragile=n1, may_stall=True)
    world.ask(n1, f"add {n3} as a voter", add_voter(n3))
    world.isolate(n2)
    world.write(n1)


def latest_configuration_index(host: SimServer) -> int:
    """Return the index of the last configuration entry on a disk."""
    return max(i for i, log in host.disk.content.logs.items() if log.type is LogType.CONFIGURATION)


# ---- first elections ----


@story
def bootstrap(world: World) -> Steps:
    """A new cluster holds its first election, and takes a write. Only n1 was bootstrapped."""
    n1, *_ = hosts = world.add_hosts(3)
    world.cluster.bootstrap([n1], members=hosts)
    world.start(*hosts)
    yield Scene()
    world.write(world.leader())
    world.write(world.leader())


@story
def recovery(world: World) -> Steps:
    """n1 and n2 are recovered, n3 comes back empty, and they hold their first election."""
    n1, n2, n3 = hosts = world.start_calmly()
    world.cut_power(*hosts)
    world.sleep(TIMEOUT)
    world.scheduler.on_step = lambda _: None  # no invariant holds across a recovery
    n3.reset_disk()
    for host in (n1, n2):
        world.note(f"recover {host}")
        members = Configuration([each.server() for each in hosts])
        recover(host, members, SimRuntime(world.scheduler, "operator"))
    world.start(*hosts)
    yield Scene()
    world.write(world.leader())
    world.write(world.leader())


# ---- an operator's requests ----


@story
def restore(world: World) -> Steps:
    """A backup is restored after a write that n3 has missed."""
    n1, _, n3 = world.start_calmly()
    world.isolate(n3)
    world.write(n1)
    ledger, data = world.ledger, pack_state(b"backup", [])
    meta = SnapshotMeta("backup", 1, 1, Configuration(), 0, len(data))
    ledger.replaceable, ledger.is_restoring = set(ledger.acknowledged), True
    yield Scene()
    if world.ask(n1, "restore", lambda node: node.restore(meta, io.BytesIO(data))) is None:
        ledger.is_restoring, ledger.is_restored = False, True
    world.reconnect()
    world.write(n1)


@story
def transfer(world: World) -> Steps:
    """The leader hands over while it serves lease reads."""
    world.settings["lease_reads"] = True
    n1, n2, _ = world.start_calmly()
    yield Scene()
    world.ask(n1, f"hand over to {n2}", transfer_to(n2))
    world.write(n2)


@story
def shrink_and_grow(world: World) -> Steps:
    """A leader with a slow disk demotes a voter, promotes it, and then demotes itself."""
    n1, _, n3 = world.start_calmly()
    n1.disk.slowness = _SLOW_DISK
    yield Scene()
    _demote(world, n3)
    world.write(n1)
    world.ask(n1, f"add {n3} as a voter", add_voter(n3))
    world.write(n1)
    _demote(world, n1)


@story
def switch(world: World) -> Steps:
    """n3 and then n2 restart with a new release, which takes over from that of n1."""
    programs = dict.fromkeys(("n1", "n2", "n3"), Program(code=1, release="r1"))
    world.cluster.choose_program = lambda host: programs[host.id]
    n1, n2, n3 = world.start_calmly()

    def deploy(host: SimServer) -> None:
        world.ask(host, "stop", lambda node: node.shutdown().result())
        programs[host.id] = Program(code=2, release="r2")
        world.start(host)

    deploy(n3)
    world.write(n1)
    yield Scene()
    deploy(n2)
    world.wait(lambda: world.write(n2) and not n1.is_leader())


# ---- callers ----


@story
def resent_command(world: World) -> Steps:
    """Both followers forward a command, and resend it for as long as it has no result."""
    world.cluster.oracle.is_exactly_once = True
    _, n2, n3 = world.start_calmly()
    yield Scene()
    caller = world.scheduler.current_task().process
    calls = [caller.spawn("caller", partial(world.write, i, STEP_SECONDS)) for i in (n2, n3)]
    for call in calls:
        call.join()


@story
def peer_answers(world: World) -> Steps:
    """n2 is busy with a snapshot, so a peer answers its client. The client reads its own writes."""
    world.cluster.oracle.is_exactly_once = True
    _, n2, _ = hosts = world.start_calmly()
    client = Client(world, n2)
    client.write()
    for host in hosts:
        let_peers_answer(host)
    begin_snapshot(world, n2, TIMEOUT)
    world.sleep(TIMEOUT / 10)
    yield Scene()
    client.write()
    assert client.peer_answers == 1
    client.read(may_ask_peer=False)


@story
def overload(world: World) -> Steps:
    """More calls reach n2 than can be applied in time. Those that wait too long are refused."""
    world.cluster.oracle.is_exactly_once = True
    _, n2, _ = world.start_calmly()
    world.cluster.on_work = lambda payload: world.sleep(TIMEOUT / 8) if payload else None
    for _ in range(4):
        world.write(n2)
    yield Scene()
    caller = world.scheduler.current_task().process
    for call in [caller.spawn("caller", partial(world.write, n2)) for _ in range(12)]:
        call.join()


@story
def waiting_line(world: World) -> Steps:
    """Calls of n1 and n2 and commands of `apply` wait in the line, where some of them expire."""
    world.cluster.machines = MarkedFSM, MarkedFSM  # batches would get a larger window
    world.cluster.oracle.is_exactly_once = True
    n1, n2, _ = world.start_calmly()
    world.cluster.on_work = lambda payload: world.sleep(TIMEOUT) if payload else None
    for host in (n1, n2) * 3:  # until both have a session, and the window has its smallest size
        world.write(host, STEP_SECONDS)
    caller, leadership = world.scheduler.current_task().process, n1.node._core.leadership
    calls = [caller.spawn("caller", partial(world.apply, n1)) for _ in range(2)]  # fill the window
    world.sleep(TIMEOUT / 20)
    yield Scene()
    short = 0.9 * TIMEOUT  # which ends before the window has room
    waiting = [
        partial(world.write, n2, STEP_SECONDS),
        partial(world.write, n1, STEP_SECONDS),
        partial(world.apply, n1),
        partial(world.apply, n1, within=STEP_SECONDS),
        partial(world.write, n2, short),
        partial(world.apply, n1, within=short),
    ]
    calls += [caller.spawn("caller", each) for each in waiting]
    world.wait(lambda: leadership.hooks.commands.waiting() == len(waiting), interval=0.001)
    for call in calls:
        call.join()
    assert world.ledger.refused, "no deadline has expired in the line"


@story
def promoted_nonvoter(world: World) -> Steps:
    """n3 is a non-voter that gets its entries in batches. It writes, reads, and is promoted."""
    n1, _, n3 = world.start_calmly()
    _demote(world, n3)
    world.sleep(TIMEOUT)
    yield Scene()
    world.write(n1)
    world.read(n3)
    world.write(n3)
    world.write(n1)
    world.ask(n1, f"add {n3} as a voter", add_voter(n3, catch_up=False))
    world.write(n3)
