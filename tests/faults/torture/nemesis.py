"""The torture test's nemesis, which chooses faults, injects them, and repairs them."""

import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tests.faults.torture.damage import Damage
from tests.faults.torture.links import Pair
from tests.faults.torture.servers import Disk, ServerProcess, World

SECOND_FAULT_CHANCE = 0.3
HEAL_SECONDS = 60.0
LATE_SECONDS = 3.0  # more than a leader's state machine may be late before it hands over
ORDER_SECONDS = 60.0  # after which no order has an effect, though its server stood still for long


class Nemesis:
    """Strikes, waits, repairs, again and again. Durations are in seconds."""

    def __init__(self, world: World, seed: int, longest: float, longest_peace: float) -> None:
        self._world = world
        self._chance = random.Random(seed)
        self._longest = longest
        self._longest_peace = longest_peace
        self._pause = threading.Event()
        self._is_out: set[str] = set()  # servers that were removed or demoted
        self._may_come_back: dict[str, float] = {}  # until when, as nobody answered to an `add`
        self._hanging: set[str] = set()  # servers whose state machine may hang
        self._newest = 0  # version of the program
        damageable = [server for server in world.servers.values() if not server.is_go]
        self._damage = Damage(self._chance.choice(damageable), self._chance)
        self.counts: Counter[str] = Counter()
        self.waits: list[float] = []  # seconds until a whole cluster took a write
        self.wrong: list[str] = []  # what was found meanwhile
        self._hand: list[Callable[[], None]] = []
        self._deck = [fault for weight, fault in self._faults() for _ in range(weight)]

    def _faults(self) -> tuple[tuple[int, Callable[[], None]], ...]:
        """Return what may happen, and how often in comparison."""
        # A voter in Go would hold every new version back.
        has_versions = not self._world.has_go
        return (
            (3, self.kill_one),
            (3, self.kill_leader),
            (1, self.kill_all),
            (1, self.pause_one),
            (2, self.pause_leader),
            (2, self.halve),
            (2, self.isolate_leader),
            (2, self.close_one_way),
            (2, self.bridge),
            (2, self.slow_links),
            (1, self.cut_connections),
            (2, self.remove_server),
            (1, self.wipe_removed_server),
            (1, self.demote_voter),
            (2, self.fall_behind),
            (2, self.transfer),
            (1, self.fill_disk_almost),
            (1, self.fill_disk),
            (2, self.fail_syncs),
            (1, self.hang_syncs),
            (3, self.damage_log),
            (2, self.hang_machine),
            (1, self.hang_all_machines),
            (3 * has_versions, self.deploy),
            (2 * has_versions, self.go_back),
            (2 * has_versions, self.put_copy_back),  # nor do those name their runs
        )

    def run(self, until: float) -> None:
        """Let faults strike until a moment of the monotonic clock; then repair."""
        while time.monotonic() < until:
            for _ in range(2 if self._chance.random() < SECOND_FAULT_CHANCE else 1):
                self._strike()
            self._wait(self._longest)
            self.repair()
            self._wait(self._longest_peace)

    def _strike(self) -> str:
        """Let one thing happen; return its name."""
        if not self._hand:  # the whole deck is played before it is shuffled anew
            self._hand = self._chance.sample(self._deck, len(self._deck))
        fault = self._hand.pop()
        self.counts[fault.__name__] += 1
        fault()
        return fault.__name__

    def _wait(self, longest: float) -> None:
        self._pause.wait(longest * (0.2 + 0.8 * self._chance.random()))

    def repair(self) -> None:
        """Undo every fault that can be undone at once, and ask for the members that are out."""
        self._restore()
        self._take_in()

    def _restore(self) -> None:
        """Let the network and the disks work, and all processes run that should."""
        self._world.links.heal()
        for server in self._world.servers.values():
            server.set_disk(Disk.FINE)
            server.resume()
            if server.id in self._hanging and "ok" in server.ask({"do": "go_on"}):
                self._hanging.discard(server.id)
            if server.version < self._newest and _says_too_old(server):
                self.counts["too_old"] += 1
                server.kill()
                server.version = self._newest
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start, filter(self._should_run, self._world.servers.values())))

    def _should_run(self, server: ServerProcess) -> bool:
        return True

    def _start(self, server: ServerProcess) -> None:
        """Start a server; one that refuses its damaged log gets it back as it was."""
        if not server.start() and server is self._damage.server:
            self.counts["refused_start"] += 1
            self._damage.undo()
            server.start()

    def end(self) -> None:
        """Repair everything, and wait until all servers are voters of one cluster again."""
        for server in self._world.servers.values():
            if server.version < self._newest:
                self._install(server, self._newest)

        def is_whole() -> bool:
            self.repair()
            leader = self._world.leader()
            if leader is None:
                return False
            servers = leader.status.get("servers", {})
            self._is_out = {name for name in self._world.servers if servers.get(name) != "VOTER"}
            return not self._is_out

        self._world.wait_for("all servers as voters", is_whole, HEAL_SECONDS)

    def _take_in(self) -> None:
        """Ask the leader for who is out; whom it does not get now it is asked for again."""
        for name in sorted(self._is_out):
            if self._world.leader() is None:
                return
            self._ask_for(name, "add")

    def _ask_for(self, name: str, order: str) -> bool:
        """Ask the leader for a server; tell whether it may be a member now."""
        answer = self._leader().ask({"do": order, "server": name})
        if "ok" in answer:
            self._is_out.discard(name)
        elif "refused" not in answer:
            self._may_come_back[name] = time.monotonic() + ORDER_SECONDS
        return "refused" not in answer

    # ---- whom ----

    def _one(self) -> ServerProcess:
        return self._chance.choice(list(self._world.servers.values()))

    def _leader(self) -> ServerProcess:
        return self._world.leader() or self._one()

    def _follower(self) -> ServerProcess:
        """Return any but the leader, if there is another one."""
        leader, servers = self._world.leader(), list(self._world.servers.values())
        return self._chance.choice([s for s in servers if s is not leader] or servers)

    # ---- processes ----

    def kill_one(self) -> None:
        """End any process; half the time it is back at once."""
        self._kill(self._one())

    def kill_leader(self) -> None:
        """End the leader's process; half the time it is back at once."""
        self._kill(self._leader())

    def _kill(self, server: ServerProcess) -> None:
        server.kill()
        if self._chance.random() < 0.5 and server.disk is Disk.FINE:
            server.start()

    def kill_all(self) -> None:
        """End all processes, and start them again."""
        for server in self._world.servers.values():
            server.kill()
        self._may_come_back.clear()  # who was asked is no more
        for server in self._world.servers.values():
            if server.disk is Disk.FINE and self._should_run(server):
                server.start()

    def pause_one(self) -> None:
        """Stop any process for a while."""
        self._one().pause()

    def pause_leader(self) -> None:
        """Stop the leader's process for a while: it goes on believing that it leads."""
        self._leader().pause()

    # ---- state machines ----

    def hang_machine(self) -> None:
        """Let one state machine hang, most often the leader's."""
        self._hang([self._leader() if self._chance.random() < 0.7 else self._one()])

    def hang_all_machines(self) -> None:
        """Let all state machines hang."""
        self._hang(list(self._world.servers.values()))

    def _hang(self, servers: list[ServerProcess]) -> None:
        for server in servers:
            if not server.is_go:
                self._hanging.add(server.id)
                server.ask({"do": "hang"})
        self._pause.wait(LATE_SECONDS)

    def deploy(self) -> None:
        """Give the newest program to all servers, or all but one; release one if all have it."""
        servers = list(self._world.servers.values())
        if all(server.version == self._newest for server in servers):
            self._newest += 1
        old = [server for server in servers if server.version < self._newest]
        self._chance.shuffle(old)
        for server in old[self._chance.randrange(min(2, len(old))) :]:
            self._install(server, self._newest)

    def go_back(self) -> None:
        """Give a server the former program, whether the newest is in use or not."""
        self._install(self._one(), max(0, self._newest - 1))

    def _install(self, server: ServerProcess, version: int) -> None:
        server.kill()
        server.version = version
        server.note(f"gets the program of version {version}")
        if server.disk is Disk.FINE:
            self._start(server)

    # ---- links ----

    def halve(self) -> None:
        """Cut the cluster in two."""
        servers = list(self._world.servers)
        self._chance.shuffle(servers)
        middle = self._chance.randint(1, max(1, len(servers) - 1))
        self._world.links.close(between(servers[:middle], servers[middle:]))

    def isolate_leader(self) -> None:
        """Cut the leader off from all others."""
        leader = self._leader().id
        others = [name for name in self._world.servers if name != leader]
        self._world.links.close(between([leader], others))

    def close_one_way(self) -> None:
        """Let one server not be heard, or not hear."""
        one = self._leader().id if self._chance.random() < 0.5 else self._one().id
        ways = [(one, name) for name in self._world.servers if name != one]
        if self._chance.random() < 0.5:
            ways = [(b, a) for a, b in ways]
        self._world.links.close(ways)

    def bridge(self) -> None:
        """Cut the cluster in two, but for one server that reaches both sides."""
        servers = list(self._world.servers)
        self._chance.shuffle(servers)
        middle = len(servers) // 2
        self._world.links.close(between(servers[:middle], servers[middle + 1 :]))

    def slow_links(self) -> None:
        """Let all that one server sends and hears take longer."""
        one = self._one().id
        ways = between([one], [name for name in self._world.servers if name != one])
        self._world.links.slow(ways, 0.2 * self._chance.random())

    def cut_connections(self) -> None:
        """End every connection there is."""
        names = list(self._world.servers)
        self._world.links.cut([(a, b) for a in names for b in names if a != b])

    # ---- members ----

    def remove_server(self) -> None:
        """Have a server removed; it comes back with what it has."""
        self._remove()

    def wipe_removed_server(self) -> None:
        """Have a server removed; once that is sure, it comes back with nothing."""
        removed = self._remove()
        # A voter that forgets its vote breaks what Raft relies on: never one that may be a voter.
        if removed is not None and self._stays_out(removed):
            removed.kill()
            removed.wipe()

    def _stays_out(self, removed: ServerProcess) -> bool:
        """Tell whether no earlier order can add a server again."""
        return self._may_come_back.get(removed.id, 0.0) < time.monotonic()

    def _remove(self) -> ServerProcess | None:
        """Return whom the leader has certainly removed."""
        target = self._one()
        self._is_out.add(target.id)
        answer = self._leader().ask({"do": "remove", "server": target.id})
        return target if "ok" in answer else None

    def demote_voter(self) -> None:
        """Take a server's vote away for a while."""
        leader, target = self._leader(), self._one()
        self._is_out.add(target.id)
        leader.ask({"do": "demote", "server": target.id})

    def fall_behind(self) -> None:
        """Stop a follower while the others go on and compact: it needs a snapshot then."""
        self._follower().pause()
        self._leader().ask({"do": "snapshot"})

    def transfer(self) -> None:
        """Have the leader hand over."""
        self._leader().ask({"do": "transfer"})

    # ---- disks ----

    def fill_disk_almost(self) -> None:
        """Leave a disk little room."""
        self._break_disk(self._leader(), Disk.ALMOST_FULL)

    def fill_disk(self) -> None:
        """Leave a disk no room."""
        self._break_disk(self._one(), Disk.FULL)

    def fail_syncs(self) -> None:
        """Let every fsync of a disk fail."""
        server = self._leader() if self._chance.random() < 0.5 else self._one()
        self._break_disk(server, Disk.SYNC_FAILS)

    def hang_syncs(self) -> None:
        """Let no fsync of a disk return."""
        server = self._leader() if self._chance.random() < 0.5 else self._one()
        self._break_disk(server, Disk.SYNC_HANGS)

    def damage_log(self) -> None:
        """Damage an entry in the log of the one server that this happens to."""
        self._damage.server.kill()
        self._damage.strike()
        if self._damage.server.disk is Disk.FINE:
            self._start(self._damage.server)

    def put_copy_back(self) -> None:
        """Have a server come back over an older copy of its folder, where its vote would decide.

        The leader commits with as few as it needs, and all of those are killed then.
        """
        world, servers = self._world, list(self._world.servers.values())
        victims = [each for each in servers if each is not self._damage.server]
        if not victims:
            return
        self.end()
        victim = self._chance.choice(victims)
        victim.kill()
        copy = victim.copy_folder()
        victim.start()
        before = victim.ask({"do": "runs"}).get("ok", {}).get(victim.id)

        def is_known() -> bool:
            self._restore()
            others = [each.ask({"do": "runs"}).get("ok", {}) for each in servers]
            return all(each.get(victim.id, 0) > before for each in others)

        if before is None:
            return
        victim.kill()  # it may have begun a run before it was asked
        world.wait_for(f"all to hear of {victim.id}", is_known, HEAL_SECONDS)
        having = list(dict.fromkeys([self._leader(), victim, *servers]))[: len(servers) // 2 + 1]
        names = [each.id for each in having]
        world.links.close(between(names, [name for name in world.servers if name not in names]))
        self._wait(self._longest)
        for server in having:
            server.kill()
        victim.put_back(copy)
        world.links.heal()
        victim.start()
        self._wait(self._longest)
        self._rebuild(victim)

    def _rebuild(self, server: ServerProcess) -> None:
        """Have a server removed that has forgotten something; the next repair adds it again."""

        def is_removed() -> bool:
            self._restore()
            return "ok" in self._leader().ask({"do": "remove", "server": server.id})

        self._world.wait_for(f"the removal of {server.id}", is_removed, HEAL_SECONDS)
        self._is_out.add(server.id)

    def _break_disk(self, server: ServerProcess, disk: Disk) -> None:
        """Have a server's disk fail; in place of a Go server's that of one in Python.

        Go programs call the kernel past the library that makes disks fail.
        """
        if server.is_go:
            server = self._chance.choice([s for s in self._world.servers.values() if not s.is_go])
        server.set_disk(disk)


def _says_too_old(server: ServerProcess) -> bool:
    return "too old" in server.ask({"do": "explain"}).get("ok", "")


def between(some: list[str], others: list[str]) -> list[Pair]:
    """Return the ways between two sides, in both directions."""
    return [pair for a in some for b in others for pair in ((a, b), (b, a))]
