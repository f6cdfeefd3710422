"""One run that combines several topics of the simulation, which the seed draws.

A run is short: it has one trial or a few faults of each topic, in random order, with random faults
in between. Besides the topics of `tests.faults.simulation.campaign`, there are eight more:

- "fleet": dozens of non-voters join, serve callers, vanish and get promoted.
- "leaving": servers without application code are upgraded, and leave releases.
- "named": all servers have the same release, and nothing is deployed.
- "outvoted": one host has another result and state, and a majority outvotes it.
- "overload": commands and queries take time, and arrive in bursts of up to ten times the capacity.
- "readmit": no operator rebuilds a wiped voter.
- "slow": hosts start slowly, stall and have bottlenecks, and connections fail as those of TCP do.
- "window": the leader's window holds one command, and faults strike while others wait in its line.
"""

import random
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

from raft.config import Config
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.runtime import Scheduler, SimulationError
from raft.testing.simulation.sizes import scale_down
from tests.faults.simulation.campaign.faults import (
    DiskFaults,
    Fault,
    FaultGroup,
    NetworkFaults,
    ServerFaults,
)
from tests.faults.simulation.campaign.isolation import ResourceFaults, delay
from tests.faults.simulation.campaign.liveness import LivenessTrials
from tests.faults.simulation.campaign.nemesis import Nemesis, Topic
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.scenario import Scenario, WrongEndError
from tests.faults.simulation.campaign.state_faults import StateFaults
from tests.faults.simulation.combined.catch_up import CatchUpTrial
from tests.faults.simulation.combined.deployments import Deployments
from tests.faults.simulation.combined.dialing import DialingTransport
from tests.faults.simulation.combined.first_elections import SlowFounding
from tests.faults.simulation.combined.fleet import FleetTrial
from tests.faults.simulation.combined.leaving import LeavingTrial
from tests.faults.simulation.combined.narrow_window import LineFaults, Volleys, window_of_one
from tests.faults.simulation.combined.outvoting import OutvotingTrial
from tests.faults.simulation.combined.overload import OverloadTrials
from tests.faults.simulation.combined.readmission import UnattendedDisks
from tests.faults.simulation.combined.release_checks import ReleaseChecks
from tests.faults.simulation.combined.slow_hosts import SlowTrials
from tests.faults.simulation.combined.snapshot_errors import SnapshotErrors

COMMAND = "python -m tests.faults.simulation.combined.run"
# A seed draws from each row, by these weights. The topics of the first row exclude each other,
# because each decides which version of the state machine a server runs.
TOPICS = (
    {"": 3, "persistent": 3, "elections": 2, "activation": 1, "service": 1},
    {"": 6, "forgetting": 2, "reads": 1, "losing": 1},
    {"": 3, "readmit": 2},
    {"": 1, "named": 1, "leaving": 3, "releases": 9},
)
_SLOW_PROBABILITY = 1 / 3  # of the topic "slow", which goes with any others
_OVERLOAD_PROBABILITY = 1 / 5  # likewise. A burst costs about as much as the rest of a run
_FLEET_PROBABILITY = 1 / 6  # likewise. A fleet costs several times as much
_WINDOW_PROBABILITY = 1 / 4  # likewise
_OUTVOTED_PROBABILITY = 1 / 3  # of the runs whose servers all have one application
_CONFLICTS = (
    {"losing", "persistent"},  # a state on disk that has the lost writes rightly halts its server
    # These topics need an application's state machine, or send commands for one.
    *({"leaving", topic} for topic in (*TOPICS[0], "reads", "losing")),
)
_CLUSTER_SIZES = (3, 5, 3, 2, 3, 1, 3, 3, 4, 3, 3)  # no other choice has a period of 11 seeds
# These groups demand no service, so their faults can strike in the middle of a deployment.
_PLAIN_GROUPS = ServerFaults, NetworkFaults, DiskFaults, Operations, StateFaults, ResourceFaults
# The possible numbers of turns in a run. "" has the faults of every run. Other topics have one.
_TURNS = {"": (0, 1), "errors": (0, 1), "persistent": (2, 3), "releases": (1, 1, 2)}
_MAX_FAULT_INTERVAL = 0.5  # seconds
_READINESS_SECONDS = 10.0


def draw_topics(seed: int, forced: Collection[str] = ()) -> list[str]:
    """Return at least two topics for a seed. `forced` may have those that go with any others."""
    rng, topics = random.Random(f"topics {seed}"), []
    while len(topics) < 2 or any(pair <= set(topics) for pair in _CONFLICTS):
        topics = [each for row in TOPICS if (each := rng.choices([*row], [*row.values()])[0])]
    if "guests" in forced:
        others = [each for each in topics if each in {*TOPICS[1], *TOPICS[2]} - {"losing"}]
        topics = ["persistent", *others, "releases"]
    if rng.random() < _SLOW_PROBABILITY or "slow" in forced:
        topics.append("slow")
    # Only an application has slow commands, and the servers of "leaving" have none.
    if (rng.random() < _OVERLOAD_PROBABILITY or "overload" in forced) and "leaving" not in topics:
        topics.append("overload")
    if rng.random() < _FLEET_PROBABILITY or "fleet" in forced:
        topics.append("fleet")
    if rng.random() < _WINDOW_PROBABILITY or "window" in forced:
        topics.append("window")
    is_uniform = not {"leaving", "activation", "service"} & set(topics)
    if (rng.random() < _OUTVOTED_PROBABILITY or "outvoted" in forced) and is_uniform:
        topics.append("outvoted")
    return topics


def _deck(groups: Iterable[FaultGroup]) -> list[Fault]:
    return [fault for each in groups for n, fault in each.weighted_faults for _ in range(n)]


class CombinedNemesis(Nemesis):
    """Gives each topic its turn, and injects random faults between and during deployments."""

    def __init__(self, cluster: SimCluster, topics: list[str], *, is_forgetful: bool) -> None:
        self._topics = topics
        self._decks: dict[str, list[Fault]] = {}
        self.fleet: FleetTrial | None = None
        self.overload: OverloadTrials | None = None
        self.line_faults: LineFaults | None = None
        self.outvoting: OutvotingTrial | None = None
        self.are_writers_paused = False
        super().__init__(cluster, is_forgetful=is_forgetful)
        self._plain_faults = _deck(i for i in self._groups if isinstance(i, _PLAIN_GROUPS))
        self.counts |= {fault.__name__: 0 for deck in self._decks.values() for fault in deck}

    def _add_topic(self, about: Topic, trials: LivenessTrials) -> None:
        cluster = self._cluster
        if "readmit" in self._topics:
            disks = UnattendedDisks(cluster, self._operations, self.repair)
            self._groups = tuple(disks if isinstance(i, DiskFaults) else i for i in self._groups)
            self._decks["readmit"] = [disks.come_back_empty, disks.interrupt_readmission]
        self._decks[""] = _deck(self._groups)
        errors = SnapshotErrors(cluster)
        self._groups += (errors,)
        self._decks["errors"] = _deck([errors])
        for topic in self._topics:
            before = self._groups
            if topic == "releases":
                self._add_deployments()
            elif topic == "leaving":
                self._groups += (LeavingTrial(cluster, self._inject_plain_fault),)
            elif topic == "slow":
                self._add_slow_hosts()
            elif topic == "overload":
                self._add_overload()
            elif topic == "fleet":
                self.fleet = FleetTrial(
                    cluster, self._operations, self.end, self._inject_plain_fault
                )
            elif topic == "named":
                self._name_programs()
            elif topic == "outvoted":
                self.outvoting = OutvotingTrial(
                    cluster, self.releases, self.end, self._inject_plain_fault
                )
                self._groups += (self.outvoting,)
            elif topic == "window":
                self.line_faults = LineFaults(cluster, self.end)
                self._groups += (self.line_faults,)
            else:
                super()._add_topic(topic, trials)
            if deck := _deck(each for each in self._groups if each not in before):
                self._decks[topic] = deck

    def _add_deployments(self) -> None:
        self.releases = deployments = Deployments(
            self._cluster, self._operations, self._repair_groups, self._inject_plain_fault
        )
        if "readmit" in self._topics:
            deployments.weighted_faults.append((8, deployments.roll_out_on_new_disks))
        if "slow" in self._topics:
            deployments.weighted_faults += [
                (40, deployments.switch_slowly),
                (20, deployments.roll_out_slowly_amid_faults),
            ]
        self._groups += (deployments,)
        ReleaseChecks(self._cluster)

    def _add_slow_hosts(self) -> None:
        cluster, operations = self._cluster, self._operations
        cluster.make_transport = DialingTransport
        self._groups += (SlowTrials(cluster, operations, self.end, self._inject_plain_fault),)
        if "leaving" not in self._topics:  # only an application has slow commands
            self._groups += (CatchUpTrial(cluster, operations, self.end, self._paused_writers),)
        self._founding = SlowFounding(cluster, operations, self.repair)

    def _add_overload(self) -> None:
        cluster, operations = self._cluster, self._operations
        self.overload = OverloadTrials(
            cluster, operations, self.end, self._inject_plain_fault, self._paused_writers
        )
        self._groups += (self.overload,)

    @contextmanager
    def _paused_writers(self) -> Iterator[None]:
        """Keep the usual clients from writing, because their free commands would hide a fault."""
        self.are_writers_paused = True
        yield
        self.are_writers_paused = False

    def end(self) -> None:
        """Also end the delays that a deployment has left, if a topic sends more than they allow."""
        if {"overload", "window"} & set(self._topics):
            delay(self._cluster.live_servers(), 0.0)
        super().end()

    def _name_programs(self) -> None:
        choose = self._cluster.choose_program
        self._cluster.choose_program = lambda server: choose(server)._replace(release="r1")

    def run_required_trials(self) -> None:
        """Only start slow hosts, because all trials of a topic would take too long for one seed."""
        if self._founding is not None and self._scheduler.pick(2):
            self._founding.form_slowly()

    def wipe_majority(self) -> None:
        """End a run that has slow hosts with a bootstrap or a recovery, unless "losing" ends it."""
        if self._founding is None or "losing" in self._topics:
            return
        if self._scheduler.pick(2):
            super().wipe_majority()
        else:
            self.counts["recover_survivors"] = int(self._founding.recover_unequal_survivors())

    def run(self, until: float) -> None:
        """Give each topic its turns, however long they take."""
        rng = self._scheduler.rng
        turns = [topic for topic in self._decks for _ in range(rng.choice(_TURNS.get(topic, [1])))]
        rng.shuffle(turns)
        self._cluster.wait_for(self._cluster.leader, _READINESS_SECONDS, "the first leader")
        for topic in turns:
            self._scheduler.sleep(_MAX_FAULT_INTERVAL * rng.random())
            if topic == "releases":
                self.end()  # an operator begins a deployment in a healthy cluster
            elif topic == "forgetting" and self._upgrades is not None:
                # These trials demand service, which a sole voter with too old a program refuses.
                self._repair_all()
            self._inject_from(self._decks[topic])
            self._scheduler.sleep(_MAX_FAULT_INTERVAL * rng.random())
            if self._scheduler.pick(2):
                self._inject_plain_fault()
        if self.fleet is not None:
            self._scheduler.note("fault fleet")
            self.counts["fleet"] = int(self.fleet.run(self.releases))

    def _inject_plain_fault(self) -> None:
        self._inject_from(self._plain_faults)

    def _inject_from(self, deck: list[Fault]) -> None:
        if self._scheduler.pick(2) or self._are_all_lost():
            self.repair()
        if not self._are_all_lost():
            self._inject(self._scheduler.rng.choice(deck))


class CombinedScenario(Scenario):
    """Has the clients of `--releases`, and also demands that no member complains in the end."""

    nemesis_class = CombinedNemesis

    def __init__(self, seed: int, topics: list[str]) -> None:
        self._topics = topics
        scheduler, nodes = Scheduler(seed), _CLUSTER_SIZES[seed % len(_CLUSTER_SIZES)]
        super().__init__(scheduler, seed, nodes, 0.0, about="releases")
        if self._nemesis.fleet is not None:
            self._nemesis.fleet.write = self._probe
        if "leaving" in topics:
            self.command_prefix = b"\0raft.shared 1\n"
        self._volleys = Volleys(self.cluster, self.command_prefix, self._record_outcome)
        if (faults := self._nemesis.line_faults) is not None:
            faults.send_volley, faults.call = self._volleys.send, partial(self._send, is_call=True)
        if "service" in topics:
            self.cluster.configure = self._configure_small_limits
        if {"activation", "leaving"} & set(topics) or scheduler.pick(2):
            self.oracle.is_exactly_once = True
            self.has_operation_ids = "leaving" not in topics  # its commands are not valid ids
            self.cluster.session_lifetime = 10_000.0

    def _configure_small_limits(self, config: Config) -> None:
        self._configure(config)
        scale_down(config)

    def _make_nemesis(self, *, is_forgetful: bool) -> Nemesis:
        if "reads" in self._topics:  # its trials stop clocks, which lease reads do not tolerate
            self.cluster.lease_rng = None
        return self.nemesis_class(self.cluster, self._topics, is_forgetful=is_forgetful)

    def _is_narrow(self) -> bool:
        """Return False while a check measures the cluster, whose bounds are for the real window."""
        overload = self._nemesis.overload
        return not (self._is_closing or (overload is not None and overload.is_measuring))

    def _send(
        self, command: bytes, server: SimServer | None = None, *, is_call: bool = False
    ) -> bool:
        if self._nemesis.are_writers_paused:
            return False
        return super()._send(command, server, is_call=is_call)

    def _roaming_client(self, number: int) -> Callable[[], None]:
        client = super()._roaming_client(number)
        if number or "window" not in self._topics:
            return client

        def run_both() -> None:
            task = self._scheduler.current_task().process.spawn("caller", client)
            self._volleys.run(self._is_narrow, lambda: self._is_closing)
            task.join()

        return run_both

    def run(self) -> None:
        """Run the scenario, and then the trial after which no invariant holds."""
        with window_of_one(self._is_narrow) if "window" in self._topics else nullcontext():
            super().run()
            if "losing" in self._topics:
                self._nemesis.lose_writes()

    def _check_end(self) -> None:
        super()._check_end()
        for server in self._members(self.cluster.leader()):
            try:
                self.cluster.wait_for(server.node.is_ready, _READINESS_SECONDS, f"a ready {server}")
            except SimulationError as error:
                raise WrongEndError(f"{error}: {server.call(Raft.explain, 1.0)[1]}") from error
            core = server.node._core
            if "leaving" in self._topics and core.features.release.label:
                raise WrongEndError(f"{server} has not left releases: {self.cluster.describe()}")
            found = core.fsm.checks.record.findings
            # A server that was away can have missed the operator's acceptance.
            has_odd_host = self._nemesis.outvoting is not None and self._nemesis.outvoting.odd
            if found.changed or ((found.disputed or core.result_finding) and not has_odd_host):
                raise WrongEndError(f"{server} reports different results: {found}")
