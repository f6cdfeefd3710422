"""Test that this library keeps its promises in the experiments of `benchmarks.compare`."""

import signal
import sys

import pytest

from benchmarks.compare import count_stale_reads, lose_server, running, time_takeover

TTL = 20.0  # seconds; so long that only the end of its owner can free a lock in time


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a killed owner's lock must expire")
@pytest.mark.timeout(120)
def test_reads_are_current_and_a_lock_outlives_the_leader_but_not_its_owner():
    with running("ours", TTL) as (service, _):
        assert count_stale_reads(service, reads=5) == 0
        assert time_takeover(service, signal.SIGKILL) < TTL / 4
        assert lose_server(service, watch=3.0) == "no"

    assert all(server.poll() is not None for server in service.servers)
