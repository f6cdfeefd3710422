"""The list of all seeded bugs, and of those that the simulation must find."""

from tests.faults.simulation.bugs import (
    activation,
    clients,
    commits,
    elections,
    fleet,
    forgetting,
    forwarding,
    founding,
    handovers,
    inline,
    leases,
    logs,
    losing,
    majorities,
    members,
    overload,
    persistent,
    reads,
    releases,
    reviewed,
    service,
    snapshots,
    values,
    watches,
)

# Runs about these topics look for some bugs, and usual runs for the others.
TOPICS = dict.fromkeys(service.BUGS, "service") | dict.fromkeys(forgetting.BUGS, "forgetting")
TOPICS |= dict.fromkeys(majorities.BUGS, "elections")
TOPICS |= dict.fromkeys(losing.BUGS, "losing")
TOPICS |= dict.fromkeys(founding.BUGS, "founding")
TOPICS |= dict.fromkeys(activation.BUGS, "activation")
TOPICS |= dict.fromkeys(reads.BUGS, "reads")
TOPICS |= dict.fromkeys(persistent.BUGS, "persistent")
TOPICS |= dict.fromkeys(releases.BUGS, "releases")

BUGS = (
    *elections.BUGS,
    *logs.BUGS,
    *commits.BUGS,
    *snapshots.BUGS,
    *members.BUGS,
    *clients.BUGS,
    *inline.BUGS,
    *forwarding.BUGS,
    *leases.BUGS,
    *reviewed.BUGS,
    *watches.BUGS,
    *overload.BUGS,
    *fleet.BUGS,
    *handovers.BUGS,
    *values.BUGS,
    *TOPICS,
)

# One bug for each checker and each topic, with the checker that must find it. So many seeds find
# these that the search stays short under any schedule.
SIMULATED = {
    "vote record in memory only": "invariant",
    "follower is read before it has come so far": "oracle",
    "restart forgets the members in the log": "liveness",
    "snapshot lacks its version": "oracle",
    "older copy is not noticed": "invariant",
    "mistyped address stops the cluster": "liveness",
    "committed entries are truncated silently": "invariant",
    "empty servers outvote the survivor": "invariant",
    "silence is consent": "liveness",
    "asker counts in any term": "oracle",
    "state on disk gets entries twice": "invariant",
    "any release applies the log": "oracle",
}
