"""Test what the leader tells a standby server that asks whether a rollout may go on."""

from raft.messages import RPC, ReadIndexRequest
from tests.unit.roles.mixed_versions import Led, program, running


def test_the_response_shows_the_outcome_of_the_latest_snapshot():
    led, responses = Led(program("n2"), program("n3")), []
    request = ReadIndexRequest(running("n3", "b", "standby"))

    for failure in "broken", "":
        led.core.snapshotter.failure = failure
        led.leader.on_rpc(RPC(request, lambda response, _: responses.append(response)))

    assert ["snapshot of this server failed" in each.header.troubles for each in responses] == [
        True,
        False,
    ]
