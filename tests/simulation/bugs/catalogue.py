"""All seeded bugs, in one list."""

from __future__ import annotations

from tests.simulation.bugs import (
    clients,
    commits,
    elections,
    forwarding,
    guests,
    leases,
    logs,
    members,
    reviewed,
    service,
    snapshots,
)

OF_SERVICE = service.BUGS  # runs about service look for these, and usual runs for the others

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
    *OF_SERVICE,
)
