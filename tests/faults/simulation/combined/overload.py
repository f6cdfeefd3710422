"""Bursts of up to ten times the capacity, on a cluster without faults and amid random ones.

The library's own commands arrive steadily before, during and after each burst.
The deadlines of the other topics assume free commands, so costs apply only during these trials.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from raft.errors import (
    LeadershipTransferInProgressError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
)
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.recovery import expect_recovery
from tests.faults.simulation.load import (
    REFUSED,
    SUCCEEDED,
    UNKNOWN,
    Load,
    Request,
    Stream,
    expect_goodput,
    expect_known_outcomes,
    expect_no_starvation,
    expect_single_copies,
    slow_appends,
)

_COST = 0.08  # seconds; so high that a burst needs few calls, and 25 still fit into a timeout
_TIMEOUT = 2.0
_PEAK_SECONDS = 3 * _TIMEOUT
_GOODPUT = {2: 0.85, 10: 0.75}  # as shares of the capacity, by the factor of the overload
_QUERY_GOODPUT = 0.85
_CALM_SECONDS = 0.5
_FAULTS = 4  # in one burst
_SPELL_RECOVERY_SECONDS = 3.0  # once the last slow command is applied
_RECOVERY_SECONDS = 12.0  # after faults, as at the end of a run


class ViewLoad(Load):
    """Like the manual's views, it tries `apply(within=...)` first, unless its callers retry."""

    def _call(self, node: Raft, request: Request, command: bytes) -> bytes:
        if request.stream.retries:  # `apply` takes no operation id
            return super()._call(node, request, command)
        future = node.apply(command, within=request.stream.timeout)
        try:
            result = future.result()
        except NotLeaderError, LeadershipTransferInProgressError:
            return super()._call(node, request, command)
        except NotAppliedError as error:
            request.outcome, request.error = REFUSED, error
            self._oracle.refused(command)
        except OutcomeUnknownError as error:
            request.outcome, request.error = UNKNOWN, error
            self._oracle.commands.unknown[command] = None
        else:
            request.outcome = SUCCEEDED
            self._oracle.acknowledged(command, future.index(), result)
        return b""


class OverloadTrials(FaultGroup):
    """Offers bursts, after each of which the cluster must return to what it was."""

    def __init__(
        self,
        cluster: SimCluster,
        operations: Operations,
        heal: Callable[[], None],
        inject_fault: Callable[[], None],
        paused_writers: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__(cluster)
        self._setup = TrialSetup(cluster, operations, heal)
        self._heal, self._inject_fault = heal, inject_fault
        self._paused_writers = paused_writers
        self._rng = cluster.scheduler.rng
        self.is_measuring = False  # True during a burst without faults
        self.weighted_faults = [
            (3, self.burst_of_calls),
            (2, self.burst_of_queries),
            (2, self.burst_at_slow_leader),
            (3, self.burst_amid_faults),
            (4, self.slow_spell),
        ]

    def _prepare(self, kind: type[Load] | None = None) -> Load | None:
        """Heal the cluster, and return a load for its voters. None if it does not become stable."""
        self._heal()
        if (leader := self._setup.wait_until_stable(_CALM_SECONDS)) is None:
            return None
        voters = sorted(self._targets.voters(leader), key=lambda each: each is not leader)
        return (kind or self._rng.choice((Load, ViewLoad)))(self._cluster, voters)

    @contextmanager
    def _measuring(self) -> Iterator[None]:
        """Also stop the drift of the clocks. A tenth would use up the time for a refusal."""
        servers = list(self._cluster.servers.values())
        for each in servers:
            each.set_clock_speed(1.0 / each.clock_rate)
        self.is_measuring = True
        yield
        self.is_measuring = False
        for each in servers:
            each.set_clock_speed()

    def _draw_calls(self, load: Load) -> Stream:
        """Return calls at the capacity, on all hosts or on some, whose callers may retry."""
        hosts = self._rng.sample(load.hosts, self._rng.randint(1, len(load.hosts)))
        return Stream(hosts, 1 / _COST, _COST, _TIMEOUT, retries=self._rng.choice((0, 0, 2)))

    def _draw_factor(self, stream: Stream) -> int:
        factor = self._rng.choice([*_GOODPUT])
        hosts = " ".join(each.id for each in stream.hosts)
        self._scheduler.note(f"overload factor={factor} retries={stream.retries} hosts={hosts}")
        return factor

    def burst_of_calls(self) -> bool:
        """Most of the capacity must go to calls that succeed, and the others must be refused."""
        if (load := self._prepare()) is None:
            return False
        calls = self._draw_calls(load)
        factor = self._draw_factor(calls)
        with load, load.library_traffic(), self._measuring():
            burst = load.burst(_PEAK_SECONDS, [calls.times(0.5)], [calls.times(factor)])
        expect_goodput(burst, _COST, _GOODPUT[factor])
        expect_known_outcomes(burst)
        expect_no_starvation(burst, calls.hosts)
        return True

    def slow_spell(self) -> bool:
        """Commands take longer than their timeout for a while. Then quick ones must succeed."""
        if (load := self._prepare(ViewLoad)) is None:
            return False
        leader = load.hosts[0]
        calm = Stream(load.hosts[: self._rng.randint(1, len(load.hosts))], 6.0, 0.0, _TIMEOUT / 2)
        slow = calm._replace(cost=self._rng.uniform(1.2, 2.0) * calm.timeout)
        with load, load.library_traffic(), self._measuring(), self._paused_writers():
            baseline = load.measure(calm)
            load.offer(2 * slow.cost, slow)
            load.offer(calm.timeout, calm)
            last_slow = leader.disk.last_entry().index
            while any(i.is_up() and i.node.applied_index() < last_slow for i in load.hosts):
                load.offer(calm.timeout, calm)

            def compare() -> list[str]:
                return load.measure(calm).regressions(baseline)

            expect_recovery(self._cluster, compare, _SPELL_RECOVERY_SECONDS, "a slow spell")
        return True

    def burst_of_queries(self) -> bool:
        """Slow queries on one host must stay useful, and must fail no cheap write."""
        if (load := self._prepare()) is None:
            return False
        queries = Stream([self._rng.choice(load.hosts)], 1 / _COST, _COST, _TIMEOUT, is_query=True)
        writes = Stream(load.hosts, 2.0 * len(load.hosts), 0.0, _TIMEOUT)
        peak = queries.times(self._draw_factor(queries))
        with load, load.library_traffic(), self._measuring():
            burst = load.burst(_PEAK_SECONDS, [queries.times(0.5), writes], [peak, writes])
        expect_goodput(burst.of(peak), _COST, _QUERY_GOODPUT)
        if failures := burst.of(writes).failures():
            raise SimulationError(f"{len(failures)} writes failed beside queries: {failures[0]!r}")
        return True

    def burst_at_slow_leader(self) -> bool:
        """Forwarded requests time out at a slow leader, which must not append each resend."""
        if (load := self._prepare()) is None:
            return False
        calls = Stream(load.hosts, 1 / _COST, 0.0, 2 * _TIMEOUT)
        # Other clients write too, so a command takes only half the cost.
        with (
            load,
            load.library_traffic(),
            self._measuring(),
            slow_appends(load.hosts[0], _COST / 2) as copies,
        ):
            load.burst(_TIMEOUT, [calls.times(0.5)], [calls.times(4)])
        expect_single_copies(copies)
        return True

    def burst_amid_faults(self) -> bool:
        """Inject random faults during a burst. Only safety is checked until both have ended."""
        if (load := self._prepare()) is None:
            return False
        calls = self._draw_calls(load)
        queries = calls._replace(is_query=True)
        peak = [calls.times(self._draw_factor(calls)), queries.times(self._rng.choice((0.2, 2)))]
        with load, load.library_traffic():
            calm = calls.times(0.5)._replace(hosts=load.hosts)
            baseline, first_index = load.measure(calm), load.hosts[0].disk.last_entry().index
            burst = self._driver_process.spawn("burst", partial(load.offer, 2 * _TIMEOUT, *peak))
            for _ in range(_FAULTS):
                self._scheduler.sleep(_TIMEOUT * self._rng.random() / 2)
                self._inject_fault()
            burst.join()
            self._heal()

            def compare() -> list[str]:
                leader = self._cluster.wait_for(self._cluster.leader, _RECOVERY_SECONDS, "a leader")
                load.hosts = self._targets.voters(leader) or load.hosts
                is_same_size = len(load.hosts) == len(calm.hosts)
                expected = baseline if is_same_size else baseline._replace(messages=math.inf)
                return load.measure(calm._replace(hosts=load.hosts)).regressions(expected)

            # A server that has restarted applies the commands again, with half of its capacity.
            last_index = max(each.disk.last_entry().index for each in load.hosts)
            seconds = _RECOVERY_SECONDS + 2 * _COST * max(last_index - first_index, 0)
            expect_recovery(self._cluster, compare, seconds, "a burst amid faults")
            load.drain()
        return True
