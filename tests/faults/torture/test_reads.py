"""Test that the torture test demands reads on followers."""

import pytest

from tests.faults.torture.clients import History
from tests.faults.torture.run import Round, check_follower_reads
from tests.faults.torture.servers import TortureError


def test_a_round_without_follower_reads_of_one_method_does_not_pass() -> None:
    plain, history = Round("ppp", 1.0, 0, 0.3, False, False), History()
    history.note_follower_read("query")

    with pytest.raises(TortureError, match="no follower answered a read_barrier"):
        check_follower_reads(plain, history)
    history.note_follower_read("read_barrier")
    check_follower_reads(plain, history)
