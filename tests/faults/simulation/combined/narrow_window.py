"""A window of one command, so that faults meet the leader's line, its tickets and its receipts."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from itertools import count
from unittest.mock import patch

from raft.engine.overload.admission import CommandAdmission
from raft.futures import ApplyFuture
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.runtime import ProcessState, SimRuntime, SimulationError
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import transfer_to_anybody
from tests.faults.simulation.campaign.scenario import TIMEOUT, _wait_for_result

_DIRECT_PERIOD = 4  # at one in this many log indexes, a lone command passes an empty line
_DEADLINES = (None, None, 0.002, 0.02, 0.2, 2.0)  # the shortest are about one commit
_MAX_VOLLEY = 5  # commands
_MAX_VOLLEY_INTERVAL = 1.5  # seconds
_GRACE_SECONDS = 0.05  # for the thread that completes a future at its deadline
_GRACE_PERIODS = 3  # because a paused process wakes all of its threads at once
_DRAIN_SECONDS = 30.0
_STRIKES = 4  # in one turn
_MAX_STRIKE_DELAY = 0.02  # seconds after the commands, in which the line is rarely empty


def window_of_one(is_active: Callable[[], bool]) -> AbstractContextManager[object]:
    """While `is_active`, leaders keep one command unapplied, and most join even an empty line."""
    usual_room = CommandAdmission._room

    def room(self: CommandAdmission) -> int:
        usual = usual_room(self)  # which also stops counting the applied commands
        if not is_active():
            return usual
        is_open = self.line.count or self._core.raft_log.last_index() % _DIRECT_PERIOD == 0
        return 1 - len(self._unapplied) if is_open else 0

    return patch.object(CommandAdmission, "_room", room)


class Volleys:
    """Sends several commands at once with `apply`, and checks that each future completes."""

    def __init__(
        self,
        cluster: SimCluster,
        prefix: bytes,
        record: Callable[[bytes, SimServer, bool, object], None],
    ) -> None:
        """`record` gets a command, its server, whether it has ended, and its result or error."""
        self._cluster, self._scheduler, self._record = cluster, cluster.scheduler, record
        self._commands = (b"%bvolley-%d" % (prefix, number) for number in count())
        self._pending: dict[bytes, tuple[SimServer, SimRuntime]] = {}

    def run(self, is_active: Callable[[], bool], is_closing: Callable[[], bool]) -> None:
        """Send volleys to any server that claims to lead, and then wait for all outcomes."""
        rng = self._scheduler.rng
        while not is_closing():
            leaders = [each for each in self._cluster.live_servers() if each.is_leader()]
            if leaders and is_active():
                self.send(rng.choice(leaders), rng.randint(1, _MAX_VOLLEY))
            self._scheduler.sleep(_MAX_VOLLEY_INTERVAL * rng.random())
        self._cluster.wait_for(self._is_drained, _DRAIN_SECONDS, "the futures of apply")

    def send(self, server: SimServer, size: int = _MAX_VOLLEY) -> None:
        """Start a volley on a live server, without waiting for it."""
        rng = self._scheduler.rng
        for _ in range(size):
            command = next(self._commands)
            self._pending[command] = server, server.process
            send = partial(self._apply, server, server.node, command, rng.choice(_DEADLINES))
            self._scheduler.add_task(f"raft-{server.id}-caller", server.process, send)

    def _apply(self, server: SimServer, node: Raft, command: bytes, within: float | None) -> None:
        future = node.apply(command, within=within)
        if within is not None and not _completes(future, within):
            self._scheduler.stop(SimulationError(f"{command!r} has no outcome after {within} s"))
        outcome: object
        try:
            outcome = _wait_for_result(future, None)
        except Exception as error:  # noqa: BLE001 - `record` judges it
            outcome = error
        del self._pending[command]
        self._record(command, server, True, outcome)

    def _is_drained(self) -> bool:
        for command, (server, process) in list(self._pending.items()):
            if process.state is ProcessState.DEAD:
                del self._pending[command]
                self._record(command, server, False, None)
        return not self._pending


class LineFaults(FaultGroup):
    """Strikes while commands wait. Random faults seldom do, because the line empties quickly."""

    send_volley: Callable[[SimServer], None]
    call: Callable[[bytes, SimServer], object]

    def __init__(self, cluster: SimCluster, heal: Callable[[], None]) -> None:
        """The scenario must set `send_volley` and `call`."""
        super().__init__(cluster)
        self._heal, self._numbers = heal, count()
        self.weighted_faults = [(1, self.strike_waiting_line)]

    def strike_waiting_line(self) -> None:
        """Let all voters send commands, and interrupt the leader or one of the others."""
        scheduler, rng = self._scheduler, self._scheduler.rng
        for _ in range(_STRIKES):
            self._heal()
            leader = self._cluster.wait_for(self._cluster.leader, _DRAIN_SECONDS, "a leader")
            voters = self._targets.voters(leader) or [leader]
            calls = [partial(self.call, b"line-%d" % next(self._numbers), i) for i in voters * 2]
            tasks = [self._driver_process.spawn("caller", each) for each in calls]
            if leader.is_up():
                self.send_volley(leader)
            scheduler.sleep(_MAX_STRIKE_DELAY * rng.random())
            self._strike(rng.choice((leader, rng.choice(voters))))
            scheduler.sleep(3 * TIMEOUT * rng.random())
            self._heal()
            for task in tasks:
                task.join()

    def _strike(self, server: SimServer) -> None:
        strikes = {
            "crash": server.crash,
            "cut off": partial(self._cluster.cut_off, [server]),
            "transfer": partial(server.call, transfer_to_anybody, TIMEOUT),
            "stop": partial(server.call, lambda node: node.shutdown().result(), _DRAIN_SECONDS),
        }
        name = self._scheduler.rng.choice([*strikes])
        self._scheduler.note(f"{name} {server} while commands wait")
        strikes[name]()


def _completes(future: ApplyFuture, within: float) -> bool:
    for seconds in (within, *[_GRACE_SECONDS] * _GRACE_PERIODS):
        try:
            future.exception(seconds)
        except TimeoutError:
            continue
        return True
    return False
