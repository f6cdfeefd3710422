"""Helpers that run a test inside a simulation, or against a simulated cluster with a leader."""

import inspect
from functools import wraps
from itertools import islice
from unittest.mock import patch

from raft.testing.simulation import simulate, user_machine
from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.random_faults import run_seed
from raft.testing.simulation.runtime import Scheduler
from tests.faults.simulation.campaign.scenario import TIMEOUT


def first_task(make):
    """Return a decorator that runs a test as the first task of a new simulation.

    The test receives `make(scheduler)`, followed by its pytest parameters. A parameter named `seed`
    also seeds the simulation.
    """

    def decorate(test):
        @wraps(test)
        def run(**parameters):
            scheduler = Scheduler(parameters.get("seed", 1))
            scheduler.run(lambda: test(make(scheduler), **parameters))

        signature = inspect.signature(test)
        _, *others = signature.parameters.values()
        # Hide the first parameter, so that pytest does not treat it as a fixture.
        run.__signature__ = signature.replace(parameters=others)
        return run

    return decorate


def in_led_cluster(story, count=3, *, seed=1, commands=1, configure=lambda _: None):
    """Call `story(cluster, leader)` in a new simulated cluster, and return its result.

    The call is made once a leader has committed `commands` commands. The safety invariants are
    checked afterwards.
    """
    scheduler = Scheduler(seed)
    cluster = SimCluster(scheduler, configure)
    servers = [cluster.add() for _ in range(count)]
    cluster.bootstrap(servers)
    found = []

    def run():
        for server in servers:
            server.start()
        leader = cluster.wait_for(cluster.leader, 60, "a leader")
        for number in range(commands):
            leader.call(lambda node, n=number: node.apply(b"%d" % n).result(10), 10)
        found.append(story(cluster, leader))

    scheduler.run(run)
    cluster.invariants.check()
    return found[0]


def occurs(case, times, within):
    """Return True as soon as `case(seed)` has held for `times` of the first `within` seeds."""
    return len(list(islice(filter(case, range(within)), times))) == times


def simulate_eventfully(*arguments, at_least=1, **options):
    """Call `simulate` with seeds from 0, until they had faults, commands and snapshot installs."""
    missing = {"faults", "acknowledged", "installs"}

    def run_and_record(*arguments):
        result = run_seed(*arguments)
        missing.difference_update([name for name in missing if getattr(result, name)])

    seeds = (seed for seed in range(40) if missing or seed < at_least)
    with patch.object(user_machine, "run_seed", run_and_record):
        simulate(*arguments, seeds=seeds, **options)
    assert not missing


def quick(config):
    config.heartbeat_timeout = config.election_timeout = TIMEOUT
    config.leader_lease_timeout = TIMEOUT * 0.75


def in_quick_cluster(story, count=3, seed=1):
    return in_led_cluster(story, count, seed=seed, commands=5, configure=quick)
