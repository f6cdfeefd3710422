"""Test what the contract suites require of third-party stores."""

from unittest import SkipTest
from unittest.mock import Mock

import pytest

from raft.testing.contracts import StableStoreContract, StrictContract


class StrictStableStoreContract(StrictContract, StableStoreContract):
    """As our own stores run it."""


@pytest.mark.parametrize(
    ("contract", "outcome"),
    [(StableStoreContract, SkipTest), (StrictStableStoreContract, AssertionError)],
)
def test_a_store_that_takes_what_no_node_passes_fails_only_if_it_is_to_be_strict(
    contract: type[StableStoreContract], outcome: type[BaseException]
) -> None:
    careless = Mock()

    with pytest.raises(outcome, match="TypeError was not raised"):
        contract().test_what_is_no_bytes_and_no_number_of_64_bits_is_refused(careless)
