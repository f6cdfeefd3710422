"""Test that clients read their own writes while peers answer for their nodes, amid partitions."""

from functools import partial

import pytest

from tests.faults.explorer.busy_hosts import Client, begin_snapshot, let_peers_answer
from tests.faults.explorer.world import STEP_SECONDS, World
from tests.faults.simulation.campaign.releases import fewer_heartbeats
from tests.faults.simulation.campaign.scenario import TIMEOUT


def run_clients(world):
    """Return the number of writes that a peer has answered."""
    rng, hosts = world.scheduler.rng, world.start_calmly()
    clients, until = [Client(world, host) for host in hosts], world.scheduler.now + 20 * TIMEOUT

    def use(client):
        while world.scheduler.now < until:
            client.write()
            client.read(may_ask_peer=rng.random() < 0.5)
            world.sleep(TIMEOUT * rng.random())

    for host in hosts:
        let_peers_answer(host)
    process = world.scheduler.current_task().process
    tasks = [process.spawn("client", partial(use, client)) for client in clients]
    while world.scheduler.now < until:
        begin_snapshot(world, rng.choice(hosts), 2 * TIMEOUT * rng.random())
        world.sleep(TIMEOUT * rng.random())
        if rng.random() < 0.15:
            world.isolate(rng.choice(hosts))
        else:
            world.reconnect()
    for task in tasks:
        task.join()
    world.reconnect()
    assert world.use(STEP_SECONDS)
    return sum(client.peer_answers for client in clients)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.full(keep=1)
def test_a_client_reads_its_own_writes_although_a_peer_has_answered_them(seed):
    world, counts = World(seed), []
    world.cluster.oracle.is_exactly_once = True

    with fewer_heartbeats():
        world.scheduler.run(lambda: counts.append(run_clients(world)))

    assert counts[0] > 0
