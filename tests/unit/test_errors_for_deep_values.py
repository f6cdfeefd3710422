"""Test that an error does not print the whole of a deep value, which takes quadratic time."""

from functools import partial, reduce

import pytest

from raft import InvalidConfigError
from raft.shared.client import validation

CHECKS = [
    (validation.check_key, TypeError),
    (validation.check_amount, TypeError),
    (validation.check_ttl, InvalidConfigError),
    (partial(validation.check_delay, "delay"), InvalidConfigError),
    (partial(validation.check_count, "limit"), InvalidConfigError),
]


@pytest.mark.parametrize(("check", "error"), CHECKS)
def test_a_refusal_shows_only_the_outer_levels(check, error):
    value = reduce(lambda inner, _: [inner], range(1000), 0)

    with pytest.raises(error, match=r"\[\.\.\.\]"):
        check(value)
