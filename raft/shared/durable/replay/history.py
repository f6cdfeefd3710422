"""Matches the calls of a replayed function to the records of its run.

A call normally takes the next record, which must have its name. The record's mark holds a digest of
the call's arguments. A call with another digest still *borrows* the record, because its step may
only have moved to another module. Misalignment is proven when the record's fingerprint contradicts
the call, or when one digest is both that of a lent record and that of a call without a record of
its own. The function is then replayed a second time, and calls find their records by digest. That
is a mismatch if a call finds none, or if it reorders changes to an argument that may build on each
other.

In a loop over a set that had another order when it was recorded, a record is *unproven* unless its
digest matches and covers the loop's item. The run then stops if the loop goes on or may have ended
early. Results that differ get only a warning, because a function that adds them up is right.
"""

from bisect import bisect
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from raft.encoding.values import dump_value
from raft.shared.durable.checks.hidden_items import HiddenItems
from raft.shared.durable.checks.set_loops import SetLoop, find_set_loops
from raft.shared.durable.replay import frames
from raft.shared.durable.replay.records import (
    has_fingerprints,
    is_marked_result,
    read_mark,
    without_mark,
)
from raft.shared.durable.results import unpack_result
from raft.shared.durable.values.arguments import StepArguments, hides_item, is_plain_call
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


@cache
def _bytes_around_digest(seed: int) -> list[bytes]:
    return dump_value(mark_call(bytes(8)) | {"seed": seed}).split(bytes(8))


def _has_plain_mark(packed: bytes, digest: bytes, *, has_fingerprint: bool) -> bool:
    """Return True for a result with just the mark that this process would give the call."""
    mark = digest.join(_bytes_around_digest(_HASH_SEED))
    # A fingerprint is the only entry that comes between the map's header and the call's entries.
    return is_marked_result(packed) and packed.endswith(mark[1:] if has_fingerprint else mark)


def is_from_other_seed(mark: Mapping[str, Any]) -> bool:
    """Return True if the process that made a mark had another order for sets of strings."""
    return bool(mark.get("seed", _HASH_SEED) != _HASH_SEED)


def _unproven_loops(call: Sequence[Any], *, is_borrowed: bool) -> list[SetLoop]:
    """Return the enclosing loops over sets in which a record may belong to another item."""
    if not is_borrowed and is_plain_call(call):
        return []  # most calls, for which reading the stack would double the time of a replay
    return [loop for loop in find_set_loops() if is_borrowed or hides_item(call, loop.items)]


def _outcome(record: Record) -> bytes:
    """Return the parts of a record that affect the calling code."""
    result = b"" if frames.is_result_discarded() else without_mark(record.packed)
    return result + bytes(record.mark.get("changes", b""))


class History:
    """The records of a run, and which of them one replay has used."""

    def __init__(self, steps: Sequence[tuple[str, int, bytes]], *, by_digest: bool) -> None:
        self.steps: list[tuple[str, int, bytes]] = []
        """All records, including those that this attempt has added."""
        self.by_digest = by_digest
        self.has_fingerprints = has_fingerprints(steps)
        """False if the run began without them. Other arguments then cause only a warning."""
        self.changes: set[str] = set()
        """The names for which `changed` has returned True in this run."""
        self._unused: list[int] = []  # positions in ascending order
        self._latest = -1  # the position of the record that was used last
        self._marks: dict[int, dict[str, Any]] = {}
        self._cancel_position: int | None = None  # None once the function has been cancelled
        self._lent: set[tuple[str, bytes]] = set()  # records that went to another call
        self._unmatched: set[tuple[str, bytes]] = set()  # calls without a record of their own
        # The current loops with unproven records, each with the first outcome of each call site.
        self._reordered_loops: dict[SetLoop, dict[object, object]] = {}
        self._hidden_items: dict[str, HiddenItems] = {}  # by the name of the step
        # The objects in the calls that have changed an argument, by id, each with the highest
        # position of those calls. Holding an object keeps its id unique.
        self._last_uses: dict[int, tuple[int, object]] = {}
        self.wrong_items_at = ""
        """The `file:line` of a loop over a set that may have ended early, after other items than
        those that were recorded."""
        self.swapped_results_at = ""
        """The `file:line` of a loop over a set whose items may have got each other's results."""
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

    def has_argument_changes(self) -> bool:
        """Return True if a recorded step has changed an argument."""
        candidates = (at for at, step in enumerate(self.steps) if b"changes" in step[2])
        return any("changes" in self._mark(position) for position in candidates)

    def mark_bytes(self) -> int:
        """Return the size of all marks."""
        return sum(len(dump_value(self._mark(position))) for position in range(len(self.steps)))

    @property
    def is_replaying(self) -> bool:
        """True while some records have not been used yet."""
        return bool(self._unused)

    def is_past(self, count: int) -> bool:
        """Return True if the next call's record has, or would have, `count` records before it."""
        return (self._unused[0] if self._unused else len(self.steps)) >= count

    def next_name(self) -> str:
        """Return the name of the next record, or "" if all have been used."""
        return self.steps[self._next_position()][0] if self._unused else ""

    def _next_position(self) -> int:
        if not self.by_digest:
            return self._unused[0]
        return self._unused[bisect(self._unused, self._latest) % len(self._unused)]

    def _mark(self, position: int) -> dict[str, Any]:
        if position not in self._marks:
            self._marks[position] = read_mark(self.steps[position][2])
        return self._marks[position]

    # ---- matching calls ----

    def is_plain_replay(self, max_steps: int) -> bool:
        """Return True if a record is next, and neither a cancellation nor the limit comes first."""
        return bool(self._unused) and self._cancel_position is None and self._unused[0] < max_steps

    def take_plain(self, name: str, digest: bytes | None = None) -> bytes | None:
        """Take the next record if it is this very call's, and its mark asks nothing of a replay.

        Otherwise return None, and let `take` decide. This shortcut serves most replayed calls.
        """
        if not self._unused or self.by_digest or self._reordered_loops:
            return None
        recorded_name, _, packed = self.steps[self._unused[0]]
        if recorded_name != name:
            return None
        if digest and not _has_plain_mark(packed, digest, has_fingerprint=self.has_fingerprints):
            return None
        self._latest = self._unused.pop(0)
        return packed

    def digest_of_outline(self, name: str, outline: bytes) -> bytes | None:
        """Return the digest of the next record, if it has this outline and no changes to repeat."""
        if not self._unused or self.by_digest or self.steps[self._unused[0]][0] != name:
            return None
        mark = self._mark(self._unused[0])
        return mark["call"] if mark.get("outline") == outline and "changes" not in mark else None

    def take(
        self, name: str, digest: bytes | None = None, call: Sequence[Any] = ()
    ) -> Record | None:
        """Return the record for a call, or None if the call is new. May raise `MismatchError`.

        `call` holds the function and the arguments of a step.
        """
        self.forget_finished_loops()
        if not self._unused:
            if digest is not None and (name, digest) in self._lent:
                raise out_of_order(name)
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
            self._lent.add((name, recorded))
            self._unmatched.add((name, digest))
            if (name, digest) in self._lent or (name, recorded) in self._unmatched:
                raise out_of_order(name)
        self._unused.remove(position)
        self._latest = position
        record = Record(position, packed, mark, is_borrowed)
        if digest is not None and is_from_other_seed(mark):
            self._check_set_loops(name, record, call)
        return record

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

    def note_changing_call(self, position: int, arguments: StepArguments) -> set[int] | None:
        """Return the ids of a call's objects that a later record with changes has used already.

        Return None if this replay takes all records in their order.
        """
        if not self.by_digest:
            return None
        used_later = set()
        for key, value in arguments.objects().items():
            if key in self._last_uses and self._last_uses[key][0] > position:
                used_later.add(key)
            else:
                self._last_uses[key] = position, value
        return used_later

    # ---- loops over sets ----

    def _check_set_loops(self, name: str, record: Record, call: Sequence[Any]) -> None:
        """Note if a record from a process with another hash seed is unproven, and if it matters."""
        for loop in _unproven_loops(call, is_borrowed=record.is_borrowed):
            outcome, outcomes = _outcome(record), self._reordered_loops.setdefault(loop, {})
            if loop.may_end_early() or "error" in record.mark:
                self.wrong_items_at = loop.location
            elif outcome != outcomes.setdefault((name, frames.call_site()), outcome):
                self.swapped_results_at = loop.location

    def is_borrowing_harmless(self) -> bool:
        """Return True in a reordered loop over a set, while all its records have had one outcome.

        Such a loop stops by itself if it goes on, or may have ended early.
        """
        return bool(self._reordered_loops) and not self.swapped_results_at

    def note_error(self, error: BaseException) -> None:
        """Note an error that leaves the function, which the record of another item may cause."""
        for loop in self._reordered_loops:
            if loop.has_raised(error):
                self.wrong_items_at = loop.location

    def forget_finished_loops(self) -> None:
        """Forget the loops that the function has left, because it may begin them again."""
        if self._reordered_loops:
            for loop in self._reordered_loops.keys() - find_set_loops():
                del self._reordered_loops[loop]

    def note_new_call(
        self, digest: bytes, call: Sequence[Any], failed: Mapping[str, Any] | None, crashes: int
    ) -> None:
        """Note if a new step continues a loop over a set that had another order before.

        Step keys count calls, so the step would get the key of another item. `failed` is the mark
        of the previous try at this position. After a crash, that try is unknown.
        """
        loops = list(self._reordered_loops)
        if failed is not None and is_from_other_seed(failed):
            loops += _unproven_loops(call, is_borrowed=failed["call"] != digest)
        if crashes and self.by_digest and self._latest >= 0:
            loops += find_set_loops() if is_from_other_seed(self._mark(self._latest)) else ()
        if loops:
            self.wrong_items_at = loops[0].location

    def compare_hidden_items(self, name: str, record: Record, arguments: StepArguments) -> None:
        """Note if a call has got the record of a call whose objects had other content."""
        recorded, called = record.mark.get("hidden"), arguments.hidden
        if recorded and called and recorded != called:
            items = self._hidden_items.setdefault(name, HiddenItems())
            if items.lend(recorded, called, _outcome(record)) and not self.swapped_results_at:
                self.swapped_results_at = frames.caller_location()

    def repeats_hidden_item(self, name: str, arguments: StepArguments) -> bool:
        """Return True if the objects of a new call belong to a record that another call has got."""
        items, called = self._hidden_items.get(name), arguments.hidden
        return items is not None and called is not None and items.is_repeated(called)

    def has_call(self, name: str, arguments: StepArguments) -> bool:
        """Return True if a record has both the plain arguments and the objects of a call."""
        marks = (self._mark(at) for at, step in enumerate(self.steps) if step[0] == name)
        calls = ((mark.get("call"), mark.get("hidden")) for mark in marks)
        return (arguments.digest, arguments.hidden) in calls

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


def out_of_order(name: str) -> MismatchError:
    """Return the error for calls of the step `name` that cannot be matched to their records."""
    return MismatchError(
        f"the calls of {name!r} come in another order than they were recorded, so one would act"
        " twice. Loop over sorted(...) instead of a set, move queries and calls that may fail into"
        ' steps, and put a new step or a changed constant under `if changed("name")`'
    )
