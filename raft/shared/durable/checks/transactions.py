"""Stops a run whose recorded steps have written inside a database transaction that is rolled back.

A durable function may open a transaction around its steps. A wait, a retry or a crash inside that
block rolls the writes back, but the steps stay recorded, so a replay would skip them. An
integration, such as the one for Django, registers its databases in `TRANSACTION_FINDERS`.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any, NamedTuple, Protocol

from raft.shared.durable.results import StepError

_ADVICE = (
    "Open the transaction inside one step, and call plain functions in it. Then repeat the run from"
    " before that step"
)


class PendingWrite(Protocol):
    """A write that was made inside a transaction."""

    is_committed: bool

    def is_open(self) -> bool:
        """Return True if the write has been neither committed nor rolled back."""


class Transaction(Protocol):
    """An open transaction of the calling thread."""

    database: str

    def watch(self, on_write: Callable[[], object]) -> AbstractContextManager[object]:
        """Call `on_write` for each statement in the block that may change the database."""

    def track_write(self) -> PendingWrite:
        """Return an object that follows the fate of a write made at this point."""


TRANSACTION_FINDERS: list[Callable[[], Sequence[Transaction]]] = []
"""Functions that return the calling thread's open transactions."""


class _StepWrite(NamedTuple):
    step: str
    write: PendingWrite
    is_replayed: bool  # an earlier attempt made the write, so this transaction does not contain it


class TransactionGuard:
    """Follows the uncommitted writes of one attempt's steps."""

    def __init__(self, refuse: Callable[[StepError], StepError]) -> None:
        """`refuse` makes an error the attempt's verdict, and returns it."""
        self._refuse = refuse
        self._writes: list[_StepWrite] = []
        self.written: list[str] = []
        """The databases in which the latest step left uncommitted writes. Record them with it."""

    def watch(self, step: str, work: Callable[[], Any]) -> Callable[[], Any]:
        """Prepare a new step, and return the function to call in place of `work`.

        Raise `StepError` if the step would continue a transaction that has lost earlier writes.
        """
        if not TRANSACTION_FINDERS:
            return work
        self.written = []
        self._forget_ended()
        for each in self._writes:
            if each.is_replayed:
                raise self._refuse(
                    StepError(
                        f"the step {each.step} is recorded, but its database writes were rolled"
                        f" back with the transaction around it. {_ADVICE}"
                    )
                )
        transactions = _open_transactions()
        return partial(self._call_watched, step, work, transactions) if transactions else work

    def note_replayed(self, step: str, databases: Sequence[str]) -> None:
        """Note a replayed step that left uncommitted writes in `databases` when it ran."""
        self._forget_ended()
        for each in _open_transactions():
            if each.database in databases:
                self._writes.append(_StepWrite(step, each.track_write(), is_replayed=True))

    def check_wait(self) -> None:
        """Raise `StepError` if suspending the run would roll back the writes of a step."""
        self._forget_ended()
        if self._writes:
            raise self._refuse(
                StepError(
                    "this wait would roll back the transaction around it, with the database writes"
                    f" of the recorded step {self._writes[0].step}. {_ADVICE}"
                )
            )

    def is_open(self) -> bool:
        """Return True if ending the attempt now would roll back writes of its own steps."""
        return any(not each.is_replayed and each.write.is_open() for each in self._writes)

    def forbids_retry(self, error: BaseException) -> bool:
        """Return True, and add advice to `error`, if a retry would skip rolled-back writes.

        Call this after `error` has left the function. The commit itself may have raised it.
        """
        lost = [each for each in self._writes if not each.is_replayed]
        if lost := [each for each in lost if not each.write.is_committed]:
            error.add_note(
                "The run is not retried, because the database writes of the recorded step"
                f" {lost[0].step} were rolled back. {_ADVICE}."
            )
        return bool(lost)

    def _forget_ended(self) -> None:
        """Drop committed writes, and rolled-back ones that the function has gone on without."""
        self._writes = [each for each in self._writes if each.write.is_open()]

    def _call_watched(
        self, step: str, work: Callable[[], Any], transactions: Sequence[Transaction]
    ) -> Any:
        writes: list[tuple[str, PendingWrite]] = []

        def note_write(transaction: Transaction) -> None:
            # The step may roll back a savepoint of its own, and then write again.
            if not any(name == transaction.database and each.is_open() for name, each in writes):
                writes.append((transaction.database, transaction.track_write()))

        try:
            with ExitStack() as stack:
                for transaction in transactions:
                    stack.enter_context(transaction.watch(partial(note_write, transaction)))
                return work()
        finally:
            for database, write in writes:
                if write.is_open():
                    self.written.append(database)
                    self._writes.append(_StepWrite(step, write, is_replayed=False))


def _open_transactions() -> list[Transaction]:
    return [each for find in TRANSACTION_FINDERS for each in find()]
