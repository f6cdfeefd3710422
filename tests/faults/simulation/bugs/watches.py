"""Seeded bugs that let a watch go back in time, or stop silently. Simulated watchers find them."""

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

_TESTS = "tests/faults/simulation/test_watches.py::"
_CUT_OFF = f"{_TESTS}test_a_watch_that_is_cut_off_raises_and_then_resumes"
_NO_RESET = Change(
    "Watches.reset",
    "polls, self._polls, self._questions, self._round = self._polls, [], {}, None",
    "polls = []",
)

BUGS = (
    Bug(
        "watch outlives a restore",
        "a waiting poll shows a user's restore that the next leader cancels",
        (_NO_RESET,),
        f"{_TESTS}test_a_watch_never_shows_a_cancelled_restore",
    ),
    # Without the reset, the comparisons of indexes still hide an older state.
    Bug(
        "watch falls back to an older snapshot",
        "a waiting poll follows the replay after a failed restore",
        (
            _NO_RESET,
            Change("Watches._run_round", "question.index < index", "question.index != index"),
            Change("Watches._answer", "question.index < poll.since", "question.index < 0"),
        ),
        f"{_TESTS}test_a_watch_does_not_fall_back_with_a_failed_restore",
    ),
    bug(
        "watch polls without a read barrier",
        "a node that is cut off confirms its own outdated result",
        "Raft._start_poll",
        "self._start_query(poll, future, self._deadline(CONFIRM_INTERVAL))",
        "self._core.fsm.queries.submit(poll, future)",
        caught_by=_CUT_OFF,
    ),
    bug(
        "watch steps from memory",
        "an outbox sees the records that it has just marked",
        "Watch._follow",
        "result.poll < first_poll",
        "False",
        caught_by=_CUT_OFF,
    ),
    bug(
        "watch ignores max_age",
        "`get` keeps serving a flag that was changed long ago",
        "Watch.get",
        "age < max_age",
        "True",
        caught_by=_CUT_OFF,
    ),
    bug(
        "watch waits without confirmation",
        "a node that is cut off looks like one on which nothing changes",
        "Watch._follow",
        "timeout.remaining(now)",
        "CONFIRM_TIMEOUT",
        caught_by=_CUT_OFF,
    ),
)
