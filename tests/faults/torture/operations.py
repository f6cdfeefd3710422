"""Operator actions for the torture test: bursts of cluster changes, each followed by a pause.

During a pause the network is healthy, and at most one server that should be running is down. A
leader must therefore accept a write within `WRITE_SECONDS`. A removed server stays out of the
cluster until it is added again.
"""

import time
from collections.abc import Callable

from tests.faults.torture.clients import Client
from tests.faults.torture.nemesis import HEAL_SECONDS, Nemesis
from tests.faults.torture.servers import ServerProcess, World

WRITE_SECONDS = 10.0
MOST_IN_A_ROW = 6
MISSING_CHANCE = 0.5  # that one server stays down in the quiet moment
BREATH = 1.0  # seconds between two operations, at most


class Operator(Nemesis):
    """Draws operations, and waits for a write when all is well."""

    def __init__(self, world: World, seed: int, client: Client) -> None:
        super().__init__(world, seed, BREATH, BREATH)
        self._client = client
        self._removed: set[str] = set()  # that is certain
        self._stopped: set[str] = set()  # removed servers that stay down
        self._missing: ServerProcess | None = None  # stays down though all else is well

    def _faults(self) -> tuple[tuple[int, Callable[[], None]], ...]:
        return (
            (3, self.add_nonvoter),
            (4, self.add_voter),
            (4, self.remove_server),
            (2, self.remove_and_stop),
            (2, self.return_removed_server),
            (3, self.wipe_removed_server),
            (2, self.demote_voter),
            (3, self.transfer),
            (3, self.stop_one),
            (2, self.stop_leader),
            (1, self.kill_all),
            (1, self.pause_one),
            (2, self.pause_leader),
            (1, self.pause_all),
            (1, self.halve),
            (2, self.isolate_leader),
        )

    def run(self, until: float) -> None:
        """Let operations follow each other until a moment of the monotonic clock."""
        while time.monotonic() < until:
            done = []
            unsure = self._unsure()
            for _ in range(self._chance.randint(1, MOST_IN_A_ROW)):
                done.append(self._strike())
                self._wait(BREATH)
            if self._chance.random() < MISSING_CHANCE and self._unsure() == unsure:
                self._missing = self._one()
                self._missing.kill()
                done.append(f"without {self._missing}")
            self._restore()
            self._await_write(done)

    def _unsure(self) -> int:
        """Return how many orders may have had an effect or not, so nobody knows the members."""
        return sum(server.unsure for server in self._world.servers.values())

    def end(self) -> None:
        """Have all servers as voters again."""
        self._stopped.clear()
        super().end()

    def _should_run(self, server: ServerProcess) -> bool:
        return server.id not in self._stopped and server is not self._missing

    def _await_write(self, done: list[str]) -> None:
        """Measure how long it takes until the cluster takes a write."""
        missing, self._missing = self._missing, None
        begun, stalled = time.monotonic(), self._world.stalled

        def passed() -> float:
            return time.monotonic() - begun - (self._world.stalled - stalled)

        def takes_write() -> bool:
            if missing is not None and passed() > WRITE_SECONDS:
                missing.start()  # it is needed, if there are less than three voters
            return self._client.write()

        self._world.wait_for("a write", takes_write, HEAL_SECONDS)
        seconds = passed()
        for server in self._world.servers.values():
            server.note(f"a write after {seconds:.1f} s, after {' '.join(done)}")
        voters = list(self._leader().status.get("servers", {}).values()).count("VOTER")
        if seconds > WRITE_SECONDS and missing is not None and voters < 3:
            return
        self.waits.append(seconds)
        if seconds > WRITE_SECONDS:
            at = time.strftime("%H:%M:%S")
            self.wrong.append(f"no write for {seconds:.1f} s until {at}, after {' '.join(done)}")

    # ---- members ----

    def add_nonvoter(self) -> None:
        """Add a server without a vote; it may get one later."""
        self._add(self._outsider(), "add_nonvoter")

    def add_voter(self) -> None:
        """Add a server, or promote a non-voter."""
        self._add(self._outsider(), "add")

    def remove_and_stop(self) -> None:
        """Have a server removed, and stop it for long."""
        removed = self._remove()
        if removed is not None and self._stays_out(removed):
            self._stop(removed)

    def return_removed_server(self) -> None:
        """Start a removed server with what it has; nobody adds it."""
        if self._stopped:
            self._return(self._world.servers[self._chance.choice(sorted(self._stopped))])

    def wipe_removed_server(self) -> None:
        """Have a server removed, empty it and add it again."""
        removed = self._remove()
        if removed is None or not self._can_be_emptied(removed):
            return
        for name in self._removed:  # they may not know, and count on the one that forgets
            self._stop(self._world.servers[name])
        removed.wipe()
        self._return(removed)
        self.counts["emptied"] += 1
        self._world.links.heal()

        def is_back() -> bool:
            self._ask_for(removed.id, "add")
            return removed.id not in self._is_out

        # A majority of the others has just agreed to the removal.
        self._world.wait_for("an emptied server as a voter", is_back, HEAL_SECONDS)

    def _can_be_emptied(self, removed: ServerProcess) -> bool:
        """Tell whether it is sure of all servers that they are members, or removed."""
        members = self._leader().ask({"do": "status"}).get("ok", {}).get("servers", {})
        return self._stays_out(removed) and not (
            self._world.servers.keys() - self._removed - members.keys()
        )

    def _outsider(self) -> ServerProcess:
        """Return one without a vote, if there is any."""
        members = self._leader().status.get("servers", {})
        outside = [s for s in self._world.servers.values() if members.get(s.id) != "VOTER"]
        return self._chance.choice(outside) if outside else self._one()

    def _add(self, server: ServerProcess, order: str) -> None:
        self._return(server)
        self._ask_for(server.id, order)

    def _ask_for(self, name: str, order: str) -> bool:
        if may_be_member := super()._ask_for(name, order):
            self._removed.discard(name)
        return may_be_member

    def _remove(self) -> ServerProcess | None:
        removed = super()._remove()
        if removed is not None:
            self._removed.add(removed.id)
        return removed

    def _stop(self, server: ServerProcess) -> None:
        """End a removed server's process until `_return`."""
        server.kill()
        self._stopped.add(server.id)

    def _return(self, server: ServerProcess) -> None:
        """Start a server that was stopped for long."""
        if server.id in self._stopped:
            self._stopped.discard(server.id)
            server.start()

    # ---- processes ----

    def stop_one(self) -> None:
        """End any process until the next moment of peace."""
        self._one().kill()

    def stop_leader(self) -> None:
        """End the leader's process until the next moment of peace."""
        self._leader().kill()

    def pause_all(self) -> None:
        """Stop all processes where they stand."""
        for server in self._world.servers.values():
            server.pause()
