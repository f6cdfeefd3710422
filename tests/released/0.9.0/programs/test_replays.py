"""docs/testing.md: check_replay and skip_time."""
import random

import pytest

from raft.shared import Shared, receive, sleep, step, wait_for
from raft.testing import ReplayError, check_replay, skip_time

pytest_plugins = ["raft.contrib.pytest"]

DAY = 86400
shared, invoices = Shared(), []


def pay(order, cents):
    return f"paid {cents} for order {order}"


@shared.durable
def refund(order):
    cents = 0
    while (price := receive("returned", timeout=14 * DAY)) is not None:
        cents += price
    return step(pay, order, cents) if wait_for("approved") else "refused"


@shared.durable
def reward(order):
    cents = random.randrange(10**9)
    sleep(DAY)
    step(pay, order, cents)


@shared.durable
def subscribe(customer):
    for month in range(1, 13):
        sleep(30 * DAY)
        step(invoices.append, month)
    return "ended"


def test_a_refund_survives_replays():
    result = check_replay(refund, 17, messages={"returned": [300, 600]}, answers={"approved": True})
    assert result == "paid 900 for order 17"


def test_the_mistake_is_found():
    with pytest.raises(ReplayError, match="cents = random.randrange"):
        check_replay(reward, 17)


def test_a_subscription_sends_twelve_invoices(raft_node):
    run = subscribe.start("ada")
    with shared.work():
        skip_time(shared, 100 * DAY)
        assert invoices == [1, 2, 3]
        skip_time(shared, 265 * DAY)
    assert (len(invoices), run.look().result) == (12, "ended")
