"""What each state machine makes of the same log, in a few bytes that a leader can compare.

The leader appends a barrier with the extensions `ASKED`. Every server computes its digest when it
has applied that entry, so all of them speak of one state. No message or entry is of a new type: a
server of hashicorp/raft finds a barrier, and says nothing. `raft/engine/diagnostics/divergence.py` has
the other half.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence

from raft.engine.fsm.validation import is_comparable
from raft.interfaces import FSM
from raft.logs import Logger
from raft.runtime import let_pass
from raft.types import Log, LogType

ASKED = b"digest"
_BYTES = 16
_NOT_YET = (1 << 56) - 1  # no entry has this index


class Digests:
    """Asks the state machine for its digest where the log says so. FSM thread only."""

    def __init__(self, fsm: FSM, logger: Logger) -> None:
        self._fsm = fsm if is_comparable(fsm) else None
        self._logger = logger
        self.tell: Callable[[int, bytes], None] = lambda _index, _digest: None
        # Entries up to here were in the log at the start. Nobody waits for their digests, and there
        # may be thousands.
        self.since = _NOT_YET

    def parts(self, logs: Sequence[Log]) -> Iterator[Sequence[Log]]:
        """Cut entries after each at which a digest is due."""
        first = 0
        if self._fsm is not None:
            for end, log in enumerate(logs, 1):
                if self._is_due(log):
                    yield logs[first:end]
                    first = end
        if first < len(logs):
            yield logs[first:]

    def _is_due(self, log: Log) -> bool:
        is_asked = log.type is LogType.BARRIER and log.extensions == ASKED
        return is_asked and log.index > self.since

    def applied(self, log: Log) -> None:
        """Tell the digest if it is due at this entry, the last one applied."""
        if self._fsm is None or not self._is_due(log):
            return
        try:
            found: object = self._fsm.digest()
            if not isinstance(found, bytes | bytearray | memoryview):
                self._logger.warning(
                    "this server is not compared with the others: `digest` of its state machine"
                    " returned %s, not bytes",
                    type(found).__name__,
                )
                self._fsm = None
                return
            digest = hashlib.blake2b(found, digest_size=_BYTES).digest()
        except BaseException as error:
            let_pass(error)
            self._logger.exception("the state machine gave no digest index=%d", log.index)
        else:
            self.tell(log.index, digest)
