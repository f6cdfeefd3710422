"""Simulations that tests run in, and clusters that lead, for those that see what comes next."""

import inspect
from functools import wraps

from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.runtime import Scheduler


def first_task(make):
    """Return a decorator: the test runs as the first task of a simulation of its own.

    It gets `make(scheduler)`, and then its parameters; one named `seed` is the simulation's.
    """

    def decorate(test):
        @wraps(test)
        def run(**parameters):
            scheduler = Scheduler(parameters.get("seed", 1))
            scheduler.run(lambda: test(make(scheduler), **parameters))

        signature = inspect.signature(test)
        _, *others = signature.parameters.values()
        run.__signature__ = signature.replace(parameters=others)  # what pytest has to give
        return run

    return decorate


def in_led_cluster(story, count=3, *, seed=1, commands=1, configure=lambda _: None):
    """Run `story(cluster, leader)` once a leader has committed so many; return its answer."""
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
