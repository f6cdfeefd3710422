"""Test reads on followers beside real 0.2.0 processes, and the torture test's count of them."""

from pathlib import Path

import pytest

from tests.faults.torture.clients import History
from tests.faults.torture.reads import KEY, read_under_each_leader
from tests.faults.torture.run import Round, check_follower_reads
from tests.faults.torture.servers import TortureError, World
from tests.faults.torture.sources import RELEASED
from tests.released.nodes import unpack


@pytest.mark.timeout(120)  # three processes, and elections until both releases have led
def test_followers_of_either_release_read_the_write_of_a_leader_of_the_other(
    tmp_path: Path,
) -> None:
    sources = unpack(RELEASED / "0.2.0" / "sources.tar.xz", tmp_path)
    with World("prp", tmp_path, 0.3, released=sources) as world:
        world.begin()
        servers = list(world.servers.values())
        is_old = {each: f"runs raft of {sources}" in each.log() for each in servers}
        leaders = []

        for leader, value, barriers in read_under_each_leader(world, is_old.get):
            queries = [each.socket.ask({"do": "read", "key": KEY}) for each in servers]
            assert [*barriers.values(), *queries] == 6 * [{"ok": value}]
            leaders.append(is_old[leader])

    assert list(is_old.values()) == [False, True, False]
    assert leaders == [False, True]


def test_a_round_without_follower_reads_of_one_method_does_not_pass() -> None:
    plain, history = Round("ppp", 1.0, 0, 0.3, False, False), History()
    history.note_follower_read("query")

    with pytest.raises(TortureError, match="no follower answered a read_barrier"):
        check_follower_reads(plain, history)
    history.note_follower_read("read_barrier")
    check_follower_reads(plain, history)
