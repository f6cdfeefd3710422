"""Test that leadership moves to the highest-priority server, unless that server is unhealthy."""

from dataclasses import replace

import pytest

from raft import Config
from raft.testing.cluster import Cluster, Member
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count

pytestmark = pytest.mark.slow


def prefer(member: Member, priority: int) -> None:
    member.node.reload_config(replace(member.node.reloadable_config(), priority=priority))


def test_the_preferred_server_leads_and_nothing_is_lost_on_the_way() -> None:
    def configure(config: Config) -> None:
        config.priority = {"n2": 5, "n3": 3}.get(config.local_id, 0)

    with Cluster(3, configure=configure) as cluster:
        wanted = cluster.members["n2"]
        apply_count(cluster.leader(), 10)

        cluster.wait_for(wanted.is_leader, WAIT_TIMEOUT, "the preferred leader")

        cluster.wait_for(
            lambda: {p.id: p.priority for p in wanted.node.peers()} == {"n1": 0, "n3": 3}
        )
        apply_count(wanted, 10)
        assert len(cluster.assert_same_state()) == 20


def test_it_can_be_changed_while_the_nodes_run() -> None:
    """ETC-06: each of them leads in its turn."""
    with Cluster(3) as cluster:
        cluster.leader()
        for member in cluster.members.values():
            prefer(member, 7)

            cluster.wait_for(member.is_leader, WAIT_TIMEOUT, f"{member.id} to lead")

            prefer(member, 0)
