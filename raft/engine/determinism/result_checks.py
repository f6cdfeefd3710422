"""A server's part in comparing results. The leader's is in `result_comparison.py`.

Results may differ in a correct program, and so may the snapshots of equal states. So results select
the entry, and the state confirms it:

1. Each follower sends a `ResultReport`, with checksums of the server's recent marks.
2. If one differs from its own, the leader appends a `CHECK` with its marks. Each server reports the
   first entry at which it differs, and a hash of its state.
3. The leader appends a `VERDICT`. If the states differ too, each server stores its mark of that
   *disputed* entry, and reports it from then on. So every later leader has the finding.
4. The verdict also names the servers that a majority has *outvoted* (`outvoting.py`).
   Each stops at that entry, keeps a copy of its state, and stands by. After a restart, it continues
   from a later snapshot, which is the majority's.

A difference may also show in no result. So a timer and `Raft.compare_replicas` cause a `CHECK`
without marks, a *comparison*, in which digests alone can outvote a server.

A voter's clean stop causes a `CHECK` without marks. If only the hashes differ, the verdict names a
*minority*. Such a server does the same, but continues from that snapshot at once.

Go servers take no part. These entries are barriers, and none changes a state.
"""

import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from operator import mul
from typing import NamedTuple

from raft.codec import loads
from raft.engine.determinism.marks import RAISED, STATES_DIFFER, differ
from raft.engine.determinism.replay_check import ReplayCheck
from raft.engine.determinism.result_record import WINDOW, ResultRecord
from raft.engine.determinism.state_hash import PENDING, StateHasher
from raft.errors import ProtocolError
from raft.types import NO_INDEX, Log, LogType, ServerID, SnapshotMeta

# The extensions of the barriers. Their data is a list of the arguments of their handlers.
CHECK, VERDICT, ACCEPT = b"results check", b"results verdict", b"results accept"
BARRIERS = (CHECK, VERDICT, ACCEPT)
# The arguments of the two kinds of `CHECK` that have no marks.
_FOR_COMPARISON, _FOR_STOP = "comparison", "stop"
COMPARISON, STOP = (NO_INDEX, NO_INDEX, b"", _FOR_COMPARISON), (NO_INDEX, NO_INDEX, b"", _FOR_STOP)
_BARRIER = LogType.BARRIER  # looking up an enum's member costs as much as a call
MAX_COMPARED = WINDOW // 2  # entries; the rest of the ring allows for the age of a report
# Servers have marks from different entries on. So the checksums are of ever longer ranges, which
# end this far before the applied entry.
_DISTANCES = (MAX_COMPARED, 4096, 512, 64, 16, 4, 1, 0)
_REPORT = struct.Struct(f">9Q{len(_DISTANCES)}I")
_MODULUS = (1 << 30) - 35  # a prime
_RESTORE_GAP = 1 << 23  # half of the indexes that a user's restore skips


class ResultReport(NamedTuple):
    """The content of `ServerReport.results`. Ranges of entries exclude their start."""

    start: int  # the server has the marks after this entry
    applied: int
    checked: int  # this and the next two are those of `Findings`
    disputed: int
    disputed_mark: int
    answered: int  # the latest `CHECK`
    differing: int  # the first entry that differed from the leader's there, or 0
    state: int  # the hash of the state there
    differing_mark: int = 0  # the mark of the entry `differing`
    checksums: tuple[int, ...] = ()

    def ranges(self) -> list[tuple[int, int]]:
        """Return the range of each checksum."""
        bounds = [*(self.applied - each for each in _DISTANCES), min(self.checked, self.applied)]
        return list(pairwise(sorted(max(self.start, each) for each in bounds)))

    @classmethod
    def decode(cls, data: bytes) -> ResultReport | None:
        """Parse a report, and ignore any fields that later releases have added."""
        if len(data) < _REPORT.size:
            return None
        fields = _REPORT.unpack_from(data)
        return cls._make((*fields[:9], fields[9:]))


@dataclass(slots=True)
class Answer:
    """This server's answer to a check."""

    check: int
    start: int
    marks: tuple[int, ...]  # the ring may have lost them when the verdict comes
    differing: int
    state: int = PENDING
    is_judged: bool = False
    reported: set[int] = field(default_factory=set)  # the states that the leader may have seen
    # A leader collects each server's hash here, and the incarnation that has reported it.
    states: dict[ServerID, int] = field(default_factory=dict)
    disks: dict[ServerID, str] = field(default_factory=dict)


def _unpack(marks: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(marks) // 8}Q", marks)


class ResultChecks:
    """Records one server's results, and answers the leader's barriers."""

    def __init__(
        self,
        server_id: ServerID,
        record: ResultRecord,
        hasher: StateHasher,
        replay: ReplayCheck,
        on_news: Callable[[], None],
        was_skipped: Callable[[int, int], bool],
    ) -> None:
        self._server_id, self.record, self.hasher = server_id, record, hasher
        self.replay = replay
        self.on_news = on_news  # makes the node send a new report
        # Returns True if the machine has not really applied a replayed entry with this mark.
        self._was_skipped = was_skipped
        self.startup_index = NO_INDEX  # the last entry that may have been applied before the start
        self.outvoting_verdict = NO_INDEX  # the entry at which this server must stop
        self.minority_verdict = NO_INDEX  # the same, but only until the majority's snapshot comes
        self.hash_seconds = 0.0  # how long the state's latest hash took
        self._start = self._applied = NO_INDEX
        self._is_replaying = record.highest > NO_INDEX
        self.answer: Answer | None = None  # to the latest check
        self.compared: Answer | None = None  # to the latest comparison, until it is accepted
        self.compared_at = hasher.timings.now()
        self.is_restored = False  # the state has been replaced since the latest comparison

    # ---- for any thread ----

    def report(self) -> ResultReport | None:
        """Return the report without checksums, or None during a replay."""
        applied, found, answer = self._applied, self.record.findings, self.answer
        if self._is_replaying:
            return None
        answered = NO_INDEX, NO_INDEX, 0, 0
        if answer is not None:
            state = answer.state
            mark = answer.marks[answer.differing - answer.start - 1] if answer.differing else 0
            answered = answer.check, answer.differing, state, mark
            answer.reported.add(state)
        start = max(self._start, applied - MAX_COMPARED)
        findings = found.checked, found.disputed, found.disputed_mark
        return ResultReport(start, applied, *findings, *answered)

    def encoded_report(self) -> bytes:
        """Return the value for `ServerReport.results`."""
        if (report := self.report()) is None or not report.applied:
            return b""
        return _REPORT.pack(*report[:9], *(self.checksum(*each) or 0 for each in report.ranges()))

    def checksum(self, start: int, end: int) -> int | None:
        """Return the checksum of a range of marks, or None if some are unknown."""
        if not (self._start <= start < end <= self._applied):
            return None
        # `zlib` would release the GIL, and a busy node's main thread would wait to get it back.
        found = int.from_bytes(self.record.marks(start, end)) % _MODULUS
        return found if self.record.mark(start + 1) else None

    # ---- on the FSM thread ----

    def start_at(self, meta: SnapshotMeta, *, has_label: bool = False) -> None:
        """Continue after a snapshot. One from elsewhere replaces the state, and ends findings.

        Under releases only a user's restore ends them, because a switch may spread a wrong state.
        """
        if meta.index > self.record.highest and not meta.unsettled:
            is_restore = meta.index - self.record.highest > _RESTORE_GAP
            self._clear(meta.index, keeps_findings=has_label and not is_restore)
        start = meta.index
        while start > meta.index - MAX_COMPARED and self.record.mark(start):
            start -= 1
        self.replay.reset()
        self._is_replaying = meta.index < self.record.highest
        self._start, self._applied, self.is_restored = start, meta.index, True
        self.answer = self.compared = None

    def batch_end(self, logs: Sequence[Log]) -> int:
        """Return the first of these entries at which the state may be hashed, or else the last."""
        ends = [i.index for i in logs if i.type is _BARRIER and self._must_handle(i)]
        if logs[0].index <= self.record.highest:
            ends.append(self.record.highest)  # a replay is judged at its end
        return min([*ends, logs[-1].index])

    def _clear(self, index: int, *, keeps_findings: bool = False) -> None:
        self._start, self._is_replaying = index, False
        self.replay.reset()
        self.record.clear(index, keeps_findings=keeps_findings)

    def on_applied(
        self, logs: Sequence[Log], marks: list[int], is_awaited: Sequence[object]
    ) -> None:
        """Record a batch before its results are delivered. It must not pass `batch_end`.

        `is_awaited` says for each entry whether this server acknowledges it, and may be empty.
        """
        record, last = self.record, logs[-1]
        if logs[0].index > record.highest + 1:  # a user's restore has been committed
            self._clear(logs[0].index - 1)
        if self._is_replaying or logs[0].index <= self.startup_index:
            count = self._replay(logs, marks)
            logs, marks, is_awaited = logs[count:], marks[count:], is_awaited[count:]
        if any(is_awaited):
            own = (
                marks
                if all(is_awaited)
                else list(map(mul, marks, map(bool, is_awaited), strict=False))
            )
            record.add(logs, marks, own)
            record.flush()
        elif logs:  # after a crash, a replay records these again
            record.add(logs, marks, bytes(len(logs)))
        is_news = last.type is _BARRIER and self._must_handle(last)
        if is_news:
            self._on_barrier(last)
        self._applied = last.index
        if is_news:
            self.on_news()

    def _replay(self, logs: Sequence[Log], marks: list[int]) -> int:
        """Record the entries that may have been applied before, and return their number."""
        record = self.record
        logs = logs[: max(record.highest, self.startup_index) + 1 - logs[0].index]
        if logs and self._is_as_recorded(logs, marks[: len(logs)]):
            return len(logs)
        for log, mark in zip(logs, marks, strict=False):
            self._replay_entry(log, mark)
            if self._is_replaying and log.index == record.highest:
                self.replay.finish(log.index)
                self._is_replaying = False
        return len(logs)

    def _is_as_recorded(self, logs: Sequence[Log], marks: list[int]) -> bool:
        """Return True if replaying these entries one by one would have no effect."""
        found, span = self.record.findings, range(logs[0].index, logs[-1].index + 1)
        indexes, times, before, acknowledged = self.record.columns(span.start, len(span))
        replay = self.replay
        notable = found.changed, found.disputed, self.record.highest
        return (
            not any(index in span for index in notable)
            and (indexes, times, before) == (list(span), [log.appended_at for log in logs], marks)
            and all(marks)
            and acknowledged == list(map(mul, marks, map(bool, acknowledged), strict=False))
            and (replay.has_compared or not any(acknowledged))
        )

    def _may_have_ceased_to_raise(self, log: Log, acknowledged: int) -> bool:
        """Return True if only its lack of a result suggests that a failed command was skipped.

        It may have been carried out instead, which the state shows at the end of the replay.
        """
        is_guess = acknowledged == RAISED and not self._was_skipped(log.index, RAISED)
        return is_guess and self.replay.knows_initial_state()

    def _replay_entry(self, log: Log, mark: int) -> None:
        """Compare a replayed entry's mark with the recorded one, and update the record."""
        slot_index, earlier_mark, acknowledged = self._load_slot(log)
        is_command, found = log.type is LogType.COMMAND, self.record.findings

        is_skipped = is_command and self._was_skipped(log.index, mark)
        if acknowledged and (not is_skipped or self._may_have_ceased_to_raise(log, acknowledged)):
            self.replay.compare(log, mark, acknowledged)
        if is_skipped:
            mark = earlier_mark

        is_disputed = log.index == found.disputed and found.disputed_mark != STATES_DIFFER
        if mark and is_disputed:
            found.disputed_mark = mark
        if earlier_mark and differ(earlier_mark, mark):
            found.checked = min(found.checked, log.index - 1)

        is_slot_reused = slot_index > log.index  # by a later entry
        if is_slot_reused or not mark:
            self._start = log.index
        is_recorded = slot_index == log.index and mark == earlier_mark
        if not (is_slot_reused or is_recorded):
            self.record.add([log], [mark], [acknowledged])

    def _load_slot(self, log: Log) -> tuple[int, int, int]:
        """Return the index in an entry's slot, and the entry's last and acknowledged marks or 0.

        Clear the record if it belongs to another log.
        """
        slot_index, appended_at, earlier_mark, acknowledged = self.record.slot(log.index)
        if slot_index != log.index:
            return slot_index, 0, 0
        if appended_at != log.appended_at:
            self._clear(log.index - 1)
            return log.index - 1, 0, 0
        return slot_index, earlier_mark, acknowledged

    def _must_handle(self, barrier: Log) -> bool:
        """Return False if a barrier is not about results, or is being replayed."""
        return barrier.extensions in BARRIERS and barrier.index > self.record.findings.decided

    def _on_barrier(self, log: Log) -> None:
        with suppress(ProtocolError, TypeError, struct.error):  # from a later release
            if log.extensions == ACCEPT:
                self._accept(log.index)
            elif log.extensions == VERDICT:
                self._conclude(log.index, *loads(log.data))
            elif log.index > self.startup_index:
                self._check(log, *loads(log.data))

    def _check(self, log: Log, checked: int, start: int, marks: bytes, purpose: str = "") -> None:
        index, theirs, is_comparison = log.index, _unpack(marks), purpose == _FOR_COMPARISON
        end, judged = start + len(theirs), min(checked, self.record.findings.checked)
        own_start = min(end, max(start, self._start, index - WINDOW))
        own = _unpack(self.record.marks(own_start, end))
        pairs = enumerate(zip(own, theirs[own_start - start :], strict=False), own_start + 1)
        differing = next((i for i, (a, b) in pairs if a != b and i > judged and differ(a, b)), 0)
        # The answer is pending from now on, so that the leader waits for a slow hash.
        answer = self.answer = Answer(index, own_start, own, differing)
        began = self.hasher.timings.now()
        if is_comparison:
            self.compared, self.compared_at, self.is_restored = answer, began, False
        state = self.hasher.hash(
            logged_index=index if is_comparison else NO_INDEX,
            stop=log if purpose == _FOR_STOP else None,
        )
        state.add_done_callback(lambda _: self._on_hashed(answer, state.result(), began))

    def _on_hashed(self, answer: Answer, state: int, began: float) -> None:
        self.hash_seconds = self.hasher.timings.now() - began
        answer.state = state
        self.on_news()

    def _conclude(
        self,
        index: int,
        check: int,
        judged: list[ServerID],
        entry: int,
        is_disputed: bool,
        outvoted: Mapping[ServerID, int] = frozendict(),
        minority: Mapping[ServerID, int] = frozendict(),
    ) -> None:
        """Store a verdict: `entry` differed, if it is not 0, and it matters if `is_disputed`.

        `outvoted` and `minority` have the hashes of the states that were judged. A server that
        rebuilds its state from the log meets the verdicts on its former one.
        """
        found, answer, mark = self.record.findings, self.answer, self.record.mark(entry)
        if answer is not None and answer.check == check:
            answer.is_judged = True
            mark = dict(enumerate(answer.marks, answer.start + 1)).get(entry, mark)
            if self._server_id in judged:
                found.checked = max(found.checked, answer.start + len(answer.marks))
            if outvoted.get(self._server_id) in answer.reported:
                self.outvoting_verdict = index
            if minority.get(self._server_id) in answer.reported:
                self.minority_verdict = index
        if is_disputed and mark:
            found.disputed, found.disputed_mark = entry, mark
        elif entry == found.disputed:
            found.disputed = NO_INDEX
        elif entry and not is_disputed:
            found.results_vary = True
        found.decided = index
        self.record.save()

    def _accept(self, index: int) -> None:
        found = self.record.findings
        for each in range(max(found.changed, index - WINDOW), index) if found.changed else ():
            self.record.accept(each)
        found.checked = found.decided = index
        found.changed = found.disputed = NO_INDEX
        self.answer = self.compared = None
        self.record.save()
