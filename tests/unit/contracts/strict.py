"""Extra contract tests that apply only to this project's own log stores."""

from typing import Any

from raft.testing.contracts import StrictContract, entries


class OwnLogStoreContract(StrictContract):
    """No test is skipped, and there is one that a store which walks a range would never end."""

    def test_a_range_without_an_end_is_deleted_at_once(self, store: Any) -> None:
        store.store_logs(entries(1, 10))

        store.delete_range(2**63, 2**64)
        store.delete_range(5, 2**64)
        assert (store.first_index(), store.last_index()) == (1, 4)
        store.delete_range(-(2**64), 2**64)

        assert (store.first_index(), store.last_index()) == (0, 0)
