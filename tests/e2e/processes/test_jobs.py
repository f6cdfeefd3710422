"""Test the checker that `jobs.py` uses to find duplicated or lost job executions."""

import pytest

from tests.e2e.processes.jobs import Run, violations

RUNS = [
    Run(due=1, token=1, missed=0, begun=1.0, until=1.5, is_done=True),
    Run(due=3, token=2, missed=1, begun=3.0),  # its process was killed
    Run(due=5, token=3, missed=0, begun=5.0, until=5.5, is_done=True),
]
CLAIMS = {1: {"running", "done"}, 3: {"running"}, 4: {"running"}, 5: {"running", "done"}}


def test_due_times_that_ran_or_were_skipped_or_unknown_have_nothing_wrong() -> None:
    assert violations(RUNS, CLAIMS) == []


@pytest.mark.parametrize(
    ("more", "wrong"),
    [
        (Run(1, 4, 0, 6.0), "due time 1 was begun 2 times"),
        (Run(6, 4, 0, 6.0), "was never claimed"),
        (Run(4, 4, 0, 5.4), "began while another had the turn"),
        (Run(4, 3, 0, 6.0), "has no higher token"),
        (Run(4, 4, 2, 6.0), "has not missed all"),
    ],
)
def test_the_checker_reports_inconsistent_job_runs(more: Run, wrong: str) -> None:
    found = violations([*RUNS, more], CLAIMS)

    assert [text for text in found if wrong in text]


def test_a_run_that_is_said_to_be_done_must_have_ended() -> None:
    assert violations(RUNS, CLAIMS | {4: {"running", "done"}}) == [
        "due time 4 is done running, but did not end"
    ]
