"""Seeded bugs that let one value from a visitor stop a node, or block the reads of others."""

from tests.faults.simulation.bugs.model import bug

_TESTS = "tests/unit/test_guard.py::"

BUGS = (
    bug(
        "depth guard visits a shared object once",
        "a chain of shared objects passes the guard, and overflows the encoder's stack",
        "guard._walk",
        "known.height + 1",
        "1",
        caught_by=f"{_TESTS}test_a_shared_object_counts_on_its_deepest_path",
    ),
    bug(
        "session lets an encoding error escape",
        "an exception whose `__str__` fails halts every node",
        "_CachedResult.store",
        "except Exception as error:",
        "except ValueError as error:",
        caught_by=f"{_TESTS}test_an_exception_without_a_text_does_not_fail_its_batch",
    ),
)
