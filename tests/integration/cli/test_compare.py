"""`raft compare` during a deployment."""

import pytest

from raft import ExactlyOnce
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger


class Comparable(Ledger):
    digest = Ledger.snapshot


@pytest.mark.slow
def test_a_standby_says_why_it_cannot_be_compared(hosts):
    hosts.make_fsm, hosts.release = lambda: ExactlyOnce(Comparable()), "v1"
    hosts.form()
    hosts.stop("n3")
    hosts.check_out("v2")
    hosts.start("n3")
    wait_for(lambda: hosts.nodes["n3"].stats()["release_state"] == "standby", WAIT_TIMEOUT)

    for name in "n1", "n3":  # the command's own timeout is far longer than the test's
        hosts.until(
            name, "raft compare", lambda status, text: status == 1 and "n3 stands by" in text
        )
