"""Test that counters are exact, and that a decimal with a huge exponent does not stall a node."""

from contextlib import suppress
from decimal import Decimal

import pytest

from raft.encoding.values import dump_value, load_value
from raft.shared.client.validation import check_amount
from raft.shared.fsm import keyspace as keyspace_module
from raft.shared.fsm.commands import Increment
from raft.shared.fsm.keyspace import Keyspace, LogClock
from tests.support.spies import record_calls


def test_a_huge_decimal_is_refused_before_it_is_converted():
    with pytest.raises(ValueError, match="too large"):
        check_amount(Decimal("1e999999999999"))


@pytest.mark.parametrize("text", ["0e999999", "3e38531"])
def test_a_decimal_within_the_limit_is_accepted(text):
    assert check_amount(Decimal(text)) == Decimal(text)


@pytest.mark.slow
def test_a_stored_huge_decimal_is_incremented_quickly_and_as_released(monkeypatch):
    keyspace = Keyspace(LogClock(), 1)
    keyspace.set_value("dict/cache", "n", dump_value(Decimal("-1e999999")), 0)
    fractions = record_calls(monkeypatch, keyspace_module, "Fraction")

    total = keyspace.increment("dict/cache", "n", 1, None, must_exist=True, is_exact=False)

    assert len(fractions) == 1  # `int` needs quadratic time for a decimal
    is_same = total == -(10**999999)  # the sum is rounded to 28 digits
    assert is_same


def increment(value, *fields):
    keyspace = Keyspace(LogClock(), 1)
    keyspace.set_value("dict/prices", "tea", dump_value(value), 0)
    with suppress(TypeError):
        Increment("dict/prices", "tea", 1, None, *fields).apply(keyspace)
    return load_value(keyspace.find("dict/prices", "tea").value)


@pytest.mark.parametrize("value", [9.99, Decimal("9.99")])
def test_a_value_with_a_fraction_stays_unless_a_stored_command_rounds_it(value):
    assert (increment(value, False, "exact"), increment(value)) == (value, 10)


@pytest.mark.parametrize("value", [9.0, 1e20, Decimal("9.00"), Decimal("1e30")])
def test_a_whole_value_is_counted_exactly(value):
    assert increment(value, False, "exact") == int(value) + 1
