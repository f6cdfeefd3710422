"""Seeded bugs in the contract with a `PersistentFSM`. Runs with `--persistent` find them."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "state on disk gets entries twice",
        "a restart replays the log, although the state machine has kept its state",
        "_ReplayFilter._skip_upto",
        "else link.skip_upto",
        "else NO_INDEX",
        caught_by="tests/unit/engine/test_startup.py::test_a_state_on_disk_gets_no_entry_that_it_has_applied",
    ),
)
