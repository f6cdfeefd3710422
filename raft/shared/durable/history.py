"""Matches the calls of a replayed function to the records of its run.

A call normally takes the next record, which must have its name. The record's mark holds a digest of
the call's arguments. A call with another digest still *borrows* the record, because it may only
have passed a timestamp. Misalignment is proven when one digest is both that of a lent record and
that of a call without a record of its own. The function is then replayed a second time, and calls
find their records by digest.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raft.encoding.values import dump_value
from raft.shared.durable import source
from raft.shared.durable.records import read_mark
from raft.shared.durable.results import unpack_result
from raft.shared.fsm.run_commands import CANCEL_STEP

CHANGE_PREFIX = "changed "  # prefix of the names of the records that `changed` leaves
_HASH_SEED = hash("raft") & 0xFFFF  # equal in processes that order sets of strings alike


class MismatchError(Exception):
    """The function's calls do not fit the records of the run."""


class Record(NamedTuple):
    """A recorded step or timeout."""

    position: int
    packed: bytes
    mark: dict[str, Any]
    is_borrowed: bool  # it was recorded for a call with other arguments


def mark_call(digest: bytes) -> dict[str, Any]:
    """Return the mark by which a replay recognizes the call with this digest."""
    return {"call": digest, "seed": _HASH_SEED}


class History:
    """The records of a run, and which of them one replay has used."""

    def __init__(self, steps: Sequence[tuple[str, int, bytes]], *, by_digest: bool) -> None:
        self.steps: list[tuple[str, int, bytes]] = []
        """All records, including those that this attempt has added."""
        self.by_digest = by_digest
        self.changes: set[str] = set()
        """The names for which `changed` has returned True in this run."""
        self._unused: list[int] = []  # positions in ascending order
        self._latest = -1  # the position of the record that was used last
        self._marks: dict[int, dict[str, Any]] = {}
        self._cancel_position: int | None = None  # None once the function has been cancelled
        self._lent: set[tuple[str, bytes]] = set()  # records that went to another call
        self._unmatched: set[tuple[str, bytes]] = set()  # calls without a record of their own
        self._reordered_loops: set[source.SetLoop] = set()
        self.wrong_items_at = ""
        """The `file:line` of a loop over a set that may have ended early, after other items than
        those that were recorded."""
        self.extend(steps)

    def extend(self, steps: Sequence[tuple[str, int, bytes]]) -> None:
        """Take all of the run's records, and offer the new ones to the next calls."""
        for position in range(len(self.steps), len(steps)):
            name = steps[position][0]
            if name == CANCEL_STEP:
                self._cancel_position = position
            elif name.startswith(CHANGE_PREFIX):  # no call uses it, so its `if` can be deleted
                self.changes.add(name.removeprefix(CHANGE_PREFIX))
            else:
                self._unused.append(position)
        self.steps = list(steps)

    def mark_bytes(self) -> int:
        """Return the size of all marks."""
        return sum(len(dump_value(self._mark(position))) for position in range(len(self.steps)))

    @property
    def is_replaying(self) -> bool:
        """True while some records have not been used yet."""
        return bool(self._unused)

    def next_name(self) -> str:
        """Return the name of the next record, or "" if all have been used."""
        return self.steps[self._next_position()][0] if self._unused else ""

    def _next_position(self) -> int:
        return self._unused[bisect(self._unused, self._latest) % len(self._unused)]

    def _mark(self, position: int) -> dict[str, Any]:
        if position not in self._marks:
            self._marks[position] = read_mark(self.steps[position][2])
        return self._marks[position]

    # ---- matching calls ----

    def take(self, name: str, digest: bytes | None = None) -> Record | None:
        """Return the record for a call, or None if the call is new. May raise `MismatchError`."""
        if not self._unused:
            if digest is not None and (name, digest) in self._lent:
                raise _out_of_order(name)
            return None
        position = self._search(name, digest) if self.by_digest else self._next_position()
        recorded_name, _, packed = self.steps[position]
        if recorded_name != name:
            raise MismatchError(
                f"step '{position + 1} {recorded_name}' of the run is {name!r} in this code"
            )
        mark, is_borrowed = self._mark(position), False
        if digest is not None and (recorded := mark.get("call", digest)) != digest:
            is_borrowed = True
            loops = self._note_set_loops(mark)
            if loops and ("error" in mark or any(each.may_end_early for each in loops)):
                self.wrong_items_at = source.set_loop_location() or ""
            self._lent.add((name, recorded))
            self._unmatched.add((name, digest))
            if (name, digest) in self._lent or (name, recorded) in self._unmatched:
                raise _out_of_order(name)
        self._unused.remove(position)
        self._latest = position
        return Record(position, packed, mark, is_borrowed)

    def _search(self, name: str, digest: bytes | None) -> int:
        """Return the best unused record: by name, then by digest, and then the next in line."""
        following = self._next_position()
        named = [position for position in self._unused if self.steps[position][0] == name]
        best = [each for each in named if self._mark(each).get("call") == digest] or named
        return following if following in best or not best else best[0]

    def may_match_by_digest(self) -> bool:
        """Return True if a call has missed its record, so that a second replay may do better."""
        if self.by_digest or not self._unmatched:
            return False
        calls = ((step[0], self._mark(at).get("call")) for at, step in enumerate(self.steps))
        return not self._unmatched.isdisjoint(calls)

    # ---- loops over sets ----

    def _note_set_loops(self, mark: Mapping[str, Any]) -> list[source.SetLoop]:
        """Remember and return the enclosing loops that had another order when `mark` was made."""
        loops = [] if mark.get("seed", _HASH_SEED) == _HASH_SEED else source.find_set_loops()
        self._reordered_loops.update(loops)
        return loops

    def is_in_reordered_loop(
        self, digest: bytes, failed_call: Mapping[str, Any] | None, *, has_crashed: bool
    ) -> bool:
        """Return True if a new step continues a loop over a set that had another order before.

        Step keys count calls, so the step would get the key of another item. `failed_call` is the
        mark of the previous try at this position. After a crash, that try is unknown.
        """
        if failed_call is not None and failed_call["call"] != digest:
            self._note_set_loops(failed_call)
        elif has_crashed and self.by_digest:
            self._note_set_loops(self._mark(self._latest))
        loops, self._reordered_loops = self._reordered_loops, set()
        return bool(loops) and not loops.isdisjoint(source.find_set_loops())

    # ---- cancellation with cleanup ----

    @property
    def has_cancel_request(self) -> bool:
        """True if the run was asked to clean up, and the function has not been told yet."""
        return self._cancel_position is not None

    def is_cancel_due(self, awaits: str) -> bool:
        """Return True if the cancellation interrupts a step, or a wait for the signal `awaits`.

        A wait whose signal had arrived before the request is not interrupted, because the function
        may already have been past it.
        """
        position = self._cancel_position
        if position is None or (self._unused and self._unused[0] < position):
            return False
        return awaits not in unpack_result(self.steps[position][2])

    def take_cancel_request(self) -> None:
        """Note that the function has been told of the cancellation."""
        self._cancel_position = None


def _out_of_order(name: str) -> MismatchError:
    return MismatchError(
        f"the calls of {name!r} come in another order than they were recorded. Loop over"
        ' sorted(...) instead of a set, and put a new step under `if changed("name")`'
    )
