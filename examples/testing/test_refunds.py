"""Check that durable functions replay correctly. These tests need no node and no worker."""

import random

import pytest

from raft.shared import Shared, receive, sleep, step, wait_for
from raft.testing import ReplayError, check_replay

shared = Shared()


def pay(order: int, cents: int) -> str:
    """Stand in for the payment service."""
    return f"paid {cents} for order {order}"


@shared.durable
def refund(order: int) -> str:
    """Add up the returned items until none comes for two weeks, and pay after an approval."""
    cents = 0
    while (price := receive("returned", timeout=14 * 86400)) is not None:
        cents += price
    return step(pay, order, cents) if wait_for("approved") else "refused"


@shared.durable
def reward(order: int) -> None:
    """Pay a random amount, which differs in each replay."""
    cents = random.randrange(10**9)  # a mistake: this belongs in a step
    sleep(86400)
    step(pay, order, cents)


def test_a_refund_survives_replays() -> None:
    """After the last message, `receive` times out at once."""
    result = check_replay(refund, 17, messages={"returned": [300, 600]}, answers={"approved": True})
    assert result == "paid 900 for order 17"


def test_the_mistake_is_found() -> None:
    """The error names the first line that differs."""
    with pytest.raises(ReplayError, match=r"cents = random\.randrange"):
        check_replay(reward, 17)
