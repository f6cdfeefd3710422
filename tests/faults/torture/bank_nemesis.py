"""The nemesis of torture with `--sqlite`, which adds faults of the state machine's files."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

from tests.faults.torture.bank import broken_mark, trap_of
from tests.faults.torture.nemesis import Nemesis
from tests.faults.torture.servers import POLL_SECONDS, Disk, ServerProcess

LONGEST_DELAY = 0.03  # seconds from the beginning of a snapshot or restore to the kill
TRAP_SECONDS = 3.0  # how long to wait for a follower to be sent a snapshot


class BankNemesis(Nemesis):
    """Also kills servers in snapshots and restores, loses their states, and breaks migrations."""

    def _faults(self) -> tuple[tuple[int, Callable[[], None]], ...]:
        return (
            *super()._faults(),
            (9, self.kill_in_snapshot),
            (7, self.kill_in_restore),
            (3, self.kill_in_install),
            (5, self.lose_state),
            (1, self.lose_all_states),
            (6, self.put_older_state_back),
            (5, self.deploy_broken_migration),
        )

    def deploy_broken_migration(self) -> None:
        """Release a program whose migration fails on some or all servers, until a repair."""
        servers = list(self._world.servers.values())
        self._newest += 1
        for server in self._chance.sample(servers, self._chance.randint(1, len(servers))):
            if not broken_mark(server.folder).exists():
                broken_mark(server.folder).write_text(str(self._newest))
        for server in servers:
            self._install(server, self._newest)
        self._wait(self._longest)

    def repair(self) -> None:
        """Also deploy the corrected migration."""
        for server in self._world.servers.values():
            if broken_mark(server.folder).exists():
                broken_mark(server.folder).unlink()
                server.kill()
        super().repair()

    def _start(self, server: ServerProcess) -> None:
        super()._start(server)
        if server.client_port is None and server.version < self._newest:
            self.counts["too_old"] += 1  # the state has a migration that the program lacks
            server.kill()
            server.version = self._newest
            super()._start(server)

    def _restart(self, server: ServerProcess) -> None:
        if server.disk is Disk.FINE:
            self._start(server)

    def _set_trap(self, server: ServerProcess, phase: str) -> Path:
        trap = trap_of(server.folder, phase)
        new = trap.with_suffix(".new")
        new.write_text(str(LONGEST_DELAY * self._chance.random() ** 2))
        return new.rename(trap)

    def kill_in_snapshot(self) -> None:
        """Kill a server while it writes a snapshot."""
        server = self._leader() if self._chance.random() < 0.5 else self._one()
        trap = self._set_trap(server, "snapshot")
        server.ask({"do": "snapshot"})
        trap.unlink(missing_ok=True)

    def kill_in_restore(self) -> None:
        """Kill a server while it restores a snapshot at startup, over an older state or none."""
        server = self._one()
        self._set_back(server, is_lost=self._chance.random() < 0.5)
        trap = self._set_trap(server, "restore")
        if server.disk is Disk.FINE:
            server.start()
        trap.unlink(missing_ok=True)

    def kill_in_install(self) -> None:
        """Kill a follower while it restores the leader's snapshot over its own state."""
        server = self._follower()
        server.kill()
        self._pause.wait(self._longest / 2)
        self._leader().ask({"do": "snapshot"})
        trap = self._set_trap(server, "restore")
        if server.disk is Disk.FINE and server.start():
            give_up = time.monotonic() + TRAP_SECONDS
            while trap.exists() and time.monotonic() < give_up:
                self._pause.wait(POLL_SECONDS)
        trap.unlink(missing_ok=True)

    def lose_state(self) -> None:
        """Delete the state folder of a server."""
        server = self._leader() if self._chance.random() < 0.5 else self._one()
        self._lose(server)
        self._restart(server)

    def lose_all_states(self) -> None:
        """Delete the state folders of all servers. Their snapshots and logs remain."""
        for server in self._world.servers.values():
            self._lose(server)

    def put_older_state_back(self) -> None:
        """Replace the state folder of a server with an older copy."""
        server = self._one()
        self._set_back(server, is_lost=False)
        self._restart(server)

    def _lose(self, server: ServerProcess) -> None:
        server.kill()
        if (state := server.folder / "state").exists():
            server.note("loses its state")
            self.counts["states_lost"] += 1
            shutil.rmtree(state)

    def _set_back(self, server: ServerProcess, *, is_lost: bool) -> None:
        """Stop a server after a snapshot, and leave it no state or an older one."""
        # The copy is inside the server's folder, so that it is never newer than the log beside it.
        state, older = server.folder / "state", server.folder / "older-state"
        if not is_lost and not older.exists() and state.exists():
            server.kill()
            shutil.copytree(state, older)
            self._restart(server)
            self._wait(self._longest)
        if self._chance.random() < 0.6:
            server.ask({"do": "snapshot"})
        if is_lost or not older.exists():
            self._lose(server)
            return
        server.kill()
        server.note("gets an older state")
        self.counts["states_replaced"] += 1
        shutil.rmtree(state, ignore_errors=True)
        if self._chance.random() < 0.5:
            older.rename(state)
        else:
            shutil.copytree(older, state)
