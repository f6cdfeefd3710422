"""Test how a leader reacts when its wall clock jumps."""

import pytest

from raft.messages import TimeoutNowRequest
from raft.testing.script import servers
from tests.unit.roles.fixtures import Bench

DAY = 86400 * 10**9


def set_clock(bench, by):
    shown = bench.runtime.wall_time_ns
    bench.runtime.wall_time_ns = lambda: shown() + by


def asked(bench):
    return [c.server_id for c in bench.transport.calls if isinstance(c.request, TimeoutNowRequest)]


@pytest.mark.parametrize("by", [DAY, -DAY])
def test_who_leads_when_the_clock_is_set_hands_over(by):
    """Entries keep the times of before until another term begins. It is tried now and then."""
    bench = Bench(storing=["n2", "n3"], election_timeout=0.1)
    bench.runtime.advance(0.5)
    assert asked(bench) == []

    set_clock(bench, by)
    bench.runtime.advance(0.1)
    assert asked(bench) == ["n2"]
    bench.runtime.advance(1.4)

    assert len(asked(bench)) == 2


def test_a_lone_voter_begins_another_term_when_its_clock_is_set():
    bench = Bench(servers("n1"))
    set_clock(bench, 10**9)
    bench.runtime.advance(0.5)
    assert bench.is_leading()

    set_clock(bench, DAY)
    bench.runtime.advance(0.1)

    assert not bench.is_leading()
