"""State machines with different features, and clusters to deploy them to."""

import json

from raft.shared import SharedMachine
from raft.testing.cluster import SCALE, Cluster, wait_for


class Plain:
    """Keeps all that it gets, and by which rules."""

    rules = 0

    def __init__(self):
        self.given = []

    def apply(self, log):
        self.given.append([log.data.decode("latin-1"), self.rules])
        return self.rules

    def snapshot(self):
        return json.dumps(self.given).encode()

    def restore(self, reader):
        self.given = json.loads(reader.read())


def with_parts():
    return SharedMachine(Plain())


def with_first_parts():
    """Return the state machine of a release that knows version 1 of the parts alone."""
    machine = with_parts()
    machine.fsm.newest = 1
    return machine


def patient(config):
    """Keep a leader on a busy machine: tests here speak of the one that they have found."""
    config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = 0.5 * SCALE


def cluster_of(make_fsm, count=3):
    return Cluster(count, make_fsm=make_fsm, configure=patient)


def deploy(cluster, member, make_fsm):
    member.make_fsm = make_fsm
    cluster.restart(member)
    cluster.followers()

    def is_heard():
        core = cluster.leader().node._core
        heard = ({core.local_id: core.report} | core.peer_reports()).get(member.id)
        return heard and heard.program == member.node._core.report.program

    wait_for(is_heard, what=f"the leader to know the program of {member.id}")
