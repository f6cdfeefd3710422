"""What each server reports about its state machine, so that the leader can detect divergence.

A state machine with a `digest` method reports a digest (`Digests`). Any other one reports the last
command that it rejected with an exception (`Refusals`). Both travel in `RPCHeader.digest`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from raft.engine.fsm.validation import is_comparable
from raft.interfaces import FSM
from raft.logs import Logger
from raft.runtime import let_pass
from raft.types import NO_INDEX, Log, LogType

ASKED = b"digest"
_BYTES = 16
_FIRST = 7  # bytes
_NOT_YET = (1 << 56) - 1  # no entry has this index


class Digests:
    """Asks the state machine for its digest where the log says so. FSM thread only.

    The leader appends a barrier with the extensions `ASKED`. Every server computes its digest when
    it has applied that entry, so all of them speak of one state. No message or entry is of a new
    type: a server of hashicorp/raft finds a barrier, and says nothing.
    `raft/engine/diagnostics/divergence.py` has the other half.
    """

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


class Refusals(NamedTuple):
    """What one state machine has done in this process.

    They do while a new version is deployed host by host, and their states differ from then on. Each
    server says in its messages what it knows of its own state machine, so a leader notices. State
    machines with a `digest` are compared by that instead, and use the same place.
    """

    began: int = NO_INDEX
    """The first entry that it applied comes right after this one."""
    applied: int = NO_INDEX
    """The last entry that it applied."""
    last: int = NO_INDEX
    """The last entry that it answered by an exception."""

    def pack(self) -> tuple[int, bytes]:
        """Return it in the form of a digest; none has this length."""
        return self.applied, self.began.to_bytes(_FIRST) + self.last.to_bytes(8)


def is_digest(said: bytes) -> bool:
    """Tell whether a server has said what its state is, and not what it has refused."""
    return len(said) != _FIRST + 8


def disputed(one: tuple[int, bytes], other: tuple[int, bytes]) -> int:
    """Return an entry that one state machine has refused and the other has not, else `NO_INDEX`."""
    if is_digest(one[1]) or is_digest(other[1]):
        return NO_INDEX
    both = sorted((_unpack(one), _unpack(other)), key=lambda each: each.last)
    answered, refused = both
    is_known = answered.began < refused.last <= answered.applied
    return refused.last if is_known and answered.last != refused.last else NO_INDEX


def _unpack(said: tuple[int, bytes]) -> Refusals:
    began, last = int.from_bytes(said[1][:_FIRST]), int.from_bytes(said[1][_FIRST:])
    return Refusals(began, said[0], last)
