"""Test which position a command of a web request takes after earlier ones have failed."""

from contextlib import suppress

import pytest

from raft import EnqueueTimeoutError, OutcomeUnknownError, ResultTimeoutError
from raft.futures import ApplyFuture
from raft.util.positions import RequestIDs


def apply(ids, command):
    with ids.take(command) as position:
        position.future = ApplyFuture()
    return position


@pytest.mark.parametrize(
    ("error", "following"),
    [(EnqueueTimeoutError, 0), (OutcomeUnknownError, 0), (KeyboardInterrupt, 0), (ValueError, 1)],
)
def test_only_a_result_advances_the_position(error, following):
    ids = RequestIDs("cart")

    with suppress(error), ids.take(b"tea"):
        raise error

    assert ids.take(b"tea").number == following


def test_the_failed_commands_of_a_batch_keep_their_positions_in_any_order():
    ids = RequestIDs("cart")
    tea, jam, rye = (apply(ids, each) for each in (b"tea", b"jam", b"rye"))

    tea.future.fail(OutcomeUnknownError())
    jam.future.respond(1)
    rye.future.fail(EnqueueTimeoutError())

    assert [apply(ids, each).number for each in (b"rye", b"tea", b"tea")] == [2, 0, 3]


def test_another_command_takes_a_position_only_once_the_view_has_seen_the_failure():
    ids = RequestIDs("cart")
    tea = apply(ids, b"tea")
    tea.future.fail(OutcomeUnknownError())

    assert apply(ids, b"jam").number == 1
    with pytest.raises(OutcomeUnknownError):
        tea.future.result()
    assert apply(ids, b"rye").number == 0


@pytest.mark.parametrize(("waits_again", "following"), [(False, 0), (True, 1)])
def test_a_command_keeps_its_position_if_the_view_has_stopped_waiting(waits_again, following):
    ids = RequestIDs("cart")
    future = apply(ids, b"tea").future
    with pytest.raises(ResultTimeoutError):
        future.result(0)

    future.respond(1)
    if waits_again:
        future.result()

    assert apply(ids, b"tea").number == following
