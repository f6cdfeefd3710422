"""Reports on a server's state machine, from which the leader detects diverged replicas.

A state machine with a `digest` method reports a hash of its state (`DigestReporter`). Any other
state machine reports the last command that it rejected with an exception (`RejectionReport`). Both
kinds of report are sent in `RPCHeader.digest`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from raft.engine.fsm.validation import is_comparable
from raft.futures import AnyFuture
from raft.interfaces import FSM
from raft.logs import Logger
from raft.runtime import reraise_if_thread_exit
from raft.types import NO_INDEX, Log, LogType

DIGEST_REQUEST = b"digest"
# The length of a state digest, in bytes.
_DIGEST_BYTES = 16
_FIRST_FIELD_BYTES = 7  # length of the first field of a packed `RejectionReport`
_UNREACHABLE_INDEX = (1 << 56) - 1  # higher than the index of any real entry


class DigestReporter:
    """Computes the state machine's digest at the entries that request one. FSM thread only.

    The leader appends a barrier whose extensions are `DIGEST_REQUEST`. Every server computes its
    digest right after applying that entry, so all digests describe the same log position. This
    needs no new message or entry type: a hashicorp/raft server sees an ordinary barrier and reports
    nothing. `raft/engine/diagnostics/divergence.py` compares the digests.
    """

    def __init__(self, fsm: FSM, logger: Logger) -> None:
        self._fsm = fsm if is_comparable(fsm) else None
        self._logger = logger
        self.on_digest: Callable[[int, bytes], None] = lambda _index, _digest: None
        # The last log index at startup. Entries up to this index that request a digest are ignored:
        # no comparison is waiting for those digests, and there may be thousands of them.
        self.startup_index = _UNREACHABLE_INDEX

    def split_batches(self, logs: Sequence[Log]) -> Iterator[Sequence[Log]]:
        """Split `logs` into batches, ending a batch after each entry that requests a digest."""
        first = 0
        if self._fsm is not None:
            for end, log in enumerate(logs, 1):
                if self._requests_digest(log):
                    yield logs[first:end]
                    first = end
        if first < len(logs):
            yield logs[first:]

    def _requests_digest(self, log: Log) -> bool:
        is_asked = log.type is LogType.BARRIER and log.extensions == DIGEST_REQUEST
        return is_asked and log.index > self.startup_index

    def on_applied(self, log: Log) -> None:
        """Compute and report the digest if `log`, the entry just applied, requests one."""
        if self._fsm is None or not self._requests_digest(log):
            return
        self._report(log.index, self._fsm.digest)

    def _report(self, index: int, compute: Callable[[], object]) -> None:
        """Report the digest that `compute` returns. A future's result is reported on its thread."""
        try:
            found = compute()
            if isinstance(found, AnyFuture):
                found.add_done_callback(lambda done: self._report(index, partial(done.result, 0)))
                return
            if not isinstance(found, bytes | bytearray | memoryview):
                self._logger.warning(
                    "replica comparison is disabled on this server: the state machine's"
                    " `digest` returned %s, not bytes",
                    type(found).__name__,
                )
                self._fsm = None
                return
            digest = hashlib.blake2b(found, digest_size=_DIGEST_BYTES).digest()
        except BaseException as error:
            reraise_if_thread_exit(error)
            self._logger.exception("failed to compute state machine digest index=%d", index)
        else:
            self.on_digest(index, digest)


class RejectionReport(NamedTuple):
    """The range of entries that a state machine has applied, and the last one that it rejected.

    During a rolling deployment, one version of a state machine may reject a command that another
    version accepts. The two states then diverge. Each server sends this report to the leader in
    `RPCHeader.digest`, so that the leader can notice.

    A state machine with a `digest` method does not use this report.
    """

    began: int = NO_INDEX
    """The record covers only the entries after this index."""
    applied: int = NO_INDEX
    """The index of the last applied entry."""
    last: int = NO_INDEX
    """The index of the last entry whose result was an exception."""

    def pack(self) -> tuple[int, bytes]:
        """Encode the report for `RPCHeader.digest`. The bytes never have the length of a digest."""
        return self.applied, self.began.to_bytes(_FIRST_FIELD_BYTES) + self.last.to_bytes(8)


def is_digest(report: bytes) -> bool:
    """Return True if a server's report is a state digest, and not a packed `RejectionReport`."""
    return len(report) != _FIRST_FIELD_BYTES + 8


def find_disputed_index(one: tuple[int, bytes], other: tuple[int, bytes]) -> int:
    """Return the index of an entry that only one of two servers rejected, or `NO_INDEX`."""
    if is_digest(one[1]) or is_digest(other[1]):
        return NO_INDEX
    both = sorted((_unpack(one), _unpack(other)), key=lambda each: each.last)
    accepting, rejecting = both
    is_known = accepting.began < rejecting.last <= accepting.applied
    return rejecting.last if is_known and accepting.last != rejecting.last else NO_INDEX


def _unpack(report: tuple[int, bytes]) -> RejectionReport:
    began, last = (
        int.from_bytes(report[1][:_FIRST_FIELD_BYTES]),
        int.from_bytes(report[1][_FIRST_FIELD_BYTES:]),
    )
    return RejectionReport(began, report[0], last)
