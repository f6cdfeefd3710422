"""The list of all seeded bugs that the simulation must detect."""

from __future__ import annotations

from tests.faults.simulation.bugs import (
    activation,
    clients,
    commits,
    elections,
    forgetting,
    forwarding,
    guests,
    leases,
    logs,
    losing,
    majorities,
    members,
    reads,
    reviewed,
    service,
    snapshots,
)

# Runs about these topics look for some bugs, and usual runs for the others.
TOPICS = dict.fromkeys(service.BUGS, "service") | dict.fromkeys(forgetting.BUGS, "forgetting")
TOPICS |= dict.fromkeys(majorities.BUGS, "elections")
TOPICS |= dict.fromkeys(losing.BUGS, "losing")
TOPICS |= dict.fromkeys(activation.BUGS, "activation")
TOPICS |= dict.fromkeys(reads.BUGS, "reads")

BUGS = (
    *elections.BUGS,
    *logs.BUGS,
    *commits.BUGS,
    *snapshots.BUGS,
    *members.BUGS,
    *clients.BUGS,
    *guests.BUGS,
    *forwarding.BUGS,
    *leases.BUGS,
    *reviewed.BUGS,
    *TOPICS,
)
