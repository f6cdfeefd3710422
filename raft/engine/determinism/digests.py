"""Reports the `digest` of a state machine in `RPCHeader.digest`, for the leader to compare."""

import hashlib
from collections.abc import Callable
from functools import partial

from raft.engine.determinism.state_hash import when_computed
from raft.engine.fsm.timings import Timings
from raft.engine.fsm.validation import is_comparable
from raft.interfaces import FSM
from raft.logs import Logger
from raft.types import NO_INDEX, Log, LogType

DIGEST_REQUEST = b"digest"
# The length of a state digest, in bytes.
_DIGEST_BYTES = 16
_UNREACHABLE_INDEX = (1 << 56) - 1  # higher than the index of any real entry


class DigestReporter:
    """Computes the state machine's digest at the entries that request one. FSM thread only.

    The leader appends a barrier whose extensions are `DIGEST_REQUEST`. Every server computes its
    digest right after applying that entry, so all digests describe the same log position. This
    needs no new message or entry type: a hashicorp/raft server sees an ordinary barrier and reports
    nothing. `raft/engine/determinism/digest_comparison.py` compares the digests.
    """

    def __init__(
        self, fsm: FSM, logger: Logger, timings: Timings, on_digest: Callable[[int, bytes], None]
    ) -> None:
        self._fsm = fsm if is_comparable(fsm) else None
        self._logger, self._timings = logger, timings
        self._has_reported = False
        self._on_digest = on_digest
        # The last log index at startup. Entries up to this index that request a digest are ignored:
        # no comparison is waiting for those digests, and there may be thousands of them.
        self.startup_index = _UNREACHABLE_INDEX

    def withdraw(self) -> None:
        """Stop reporting the last digest, because the state was replaced or has been accepted."""
        if self._has_reported:
            self._has_reported = False
            self._on_digest(NO_INDEX, b"")

    def _requests_digest(self, log: Log) -> bool:
        is_asked = log.type is LogType.BARRIER and log.extensions == DIGEST_REQUEST
        return is_asked and log.index > self.startup_index

    def on_applied(self, log: Log) -> None:
        """Compute and report the digest if `log`, the entry just applied, requests one."""
        if self._fsm is None or not self._requests_digest(log):
            return
        with self._timings.timing("digest"):
            when_computed(
                self._fsm.digest,
                partial(self._report, log.index),
                lambda error: self._logger.error(
                    "failed to compute state machine digest index=%d", log.index, exc_info=error
                ),
            )

    def _report(self, index: int, found: object) -> None:
        if isinstance(found, bytes | bytearray | memoryview):
            digest = hashlib.blake2b(found, digest_size=_DIGEST_BYTES).digest()
            self._has_reported = True
            self._on_digest(index, digest)
        else:
            self._logger.warning(
                "replica comparison is disabled on this server: the state machine's"
                " `digest` returned %s, not bytes",
                type(found).__name__,
            )
            self._fsm = None
