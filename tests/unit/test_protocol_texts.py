"""Test that the error texts that clients and servers match on are the same in every release."""

from types import SimpleNamespace

import pytest

from raft.compat import texts
from raft.shared.durable.replay.findings import (
    failing_step,
    with_failing_step,
    without_failing_step,
)


@pytest.mark.parametrize(
    ("text", "wording"),
    [
        (texts.DISK_LOSS_REASON, "another data directory, or another history, than before"),
        (texts.DISK_IS_UNFIT, "disk is not fit"),
        (texts.HAS_PROMISED, "it has promised a leader"),
        (texts.OLDER_TERM, "older term"),
        (texts.VOTED_FOR, "voted for "),
        (texts.LONGER_LOG, "log ends earlier than ours"),
    ],
)
def test_the_texts_that_decide_a_first_election_keep_their_released_wording(text, wording):
    assert text == wording


def test_the_matchers_recognize_what_released_servers_say():
    assert texts.names_a_leader("leader n1 is known")
    assert not texts.names_a_leader("no leader is known")


def test_the_failing_step_is_stored_and_read_as_in_0_2_0():
    stored = "KeyError: 'no address'\nThe failing step is '3 charge'."

    assert texts.FAILING_STEP == "\nThe failing step is '{}'."
    assert with_failing_step("KeyError: 'no address'\n", "3 charge") == stored
    assert failing_step(SimpleNamespace(error=stored)) == "3 charge"
    assert failing_step(SimpleNamespace(error=f"{stored}\nmore")) == ""
    assert without_failing_step(stored) == "KeyError: 'no address'\n"
