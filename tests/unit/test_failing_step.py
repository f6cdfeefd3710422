"""Test the stored text that names the step at which a run failed."""

from types import SimpleNamespace

from raft.shared.durable.replay.findings import (
    failing_step,
    with_failing_step,
    without_failing_step,
)


def test_the_failing_step_is_stored_at_the_end_of_the_error():
    stored = "KeyError: 'no address'\nThe failing step is '3 charge'."

    assert with_failing_step("KeyError: 'no address'\n", "3 charge") == stored
    assert failing_step(SimpleNamespace(error=stored)) == "3 charge"
    assert failing_step(SimpleNamespace(error=f"{stored}\nmore")) == ""
    assert without_failing_step(stored) == "KeyError: 'no address'\n"
