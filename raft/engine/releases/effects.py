"""Lets a `SQLiteFSM` apply the commands of another release, as long as it provably acts alike.

The machine hashes what each command or migration does: its *effect* (`raftsqlite/fsm/effects.py`).
The leader appends the effects to the log (`effect_log.py`). A *guest* is a server
whose state has the label of another release. It waits for the effect of each command, and compares
before it commits. So its state is exactly that of the open release, and a switch copies nothing.
If an effect differs or is unknown, the guest rolls the command back, and stands by.

An entry of effects *covers* the commands up to some index. It has their effects as far as its
author knows them, so a guest never waits for a second one.
"""

from collections.abc import Callable, Sequence

from raft.codec import dumps, loads
from raft.consensus.validation import MAX_INDEX
from raft.engine.releases.labels import OtherReleaseError, ReleaseTracker
from raft.errors import FSMHaltError
from raft.types import NO_INDEX, Log, LogType

EFFECTS_PREFIX = b"effects "  # of the barrier's extensions, followed by the last covered index
_MAX_UNLOGGED = 1 << 14  # effects; older ones are forgotten


class AwaitedEffectError(OtherReleaseError):
    """No committed entry covers the next command yet."""


def covered_index(log: Log) -> int | None:
    """Return the last index that an entry of effects covers, or None for any other entry."""
    if log.type is not LogType.BARRIER or not log.extensions.startswith(EFFECTS_PREFIX):
        return None
    return int(log.extensions[len(EFFECTS_PREFIX) :])


class Effects:
    """The effects that this server has computed, and those that it has to reproduce.

    Only the FSM thread changes them. The main thread reads the public fields, and calls `encode`.
    """

    def __init__(
        self, basis: str, release: ReleaseTracker, runs_code: Callable[[Log], bool]
    ) -> None:
        """`runs_code` returns True for the entries that the application's code applies."""
        self._basis, self._release, self._runs_code = basis, release, runs_code
        # Returns some committed entries from an index on, or none if there are no more.
        self.read_committed: Callable[[int], Sequence[Log]] = lambda _: ()
        self.may_arrive: Callable[[], bool] = bool  # False under a leader that lacks the effects
        self.on_applied: Callable[[], None] = lambda: None  # set by a leader; must not block
        self.startup_index = MAX_INDEX  # the end of the log when the node started
        self.applied_index = NO_INDEX  # no later entry has run the application's code here
        self.logged_index = NO_INDEX  # the applied entries cover the commands up to here
        self.is_awaited = False  # True while this guest waits for the leader
        self.unproven_index = NO_INDEX  # the entry at which the running batch has failed its proof
        self._unlogged: dict[int, bytes] = {}
        self._expected: dict[int, bytes] = {}
        self._scanned_index = self._covered_index = NO_INDEX

    # ---- for the leader ----

    def unlogged_count(self) -> int:
        """Return how many known effects no applied entry covers."""
        return len(self._unlogged)

    def encode(self, after: int, upto: int) -> tuple[bytes, bytes]:
        """Return the data and the extensions of an entry that covers the commands up to `upto`."""
        known = [[i, effect] for i, effect in self._unlogged.copy().items() if after < i <= upto]
        return dumps([self._basis, known]), b"%s%d" % (EFFECTS_PREFIX, upto)

    # ---- applying ----

    def restart_at(self, index: int) -> None:
        """Note that the state now is that of a snapshot, whose last effects are unknown."""
        if index < self.applied_index:
            self._unlogged, self.logged_index = {}, NO_INDEX
        self.applied_index, self.is_awaited = index, False
        self._expected, self._scanned_index, self._covered_index = {}, NO_INDEX, NO_INDEX

    def provable(self, logs: Sequence[Log], applied_on_disk: int) -> Sequence[Log]:
        """Return the first of `logs` that may be applied. Raise `OtherReleaseError` if none may."""
        release, self.is_awaited = self._release, False
        if not release.is_guest():
            if not release.label and any(map(self._runs_code, logs)):
                release.has_unlabelled_commands = True
            return logs
        for offset, log in enumerate(logs):
            needs_proof = log.index > applied_on_disk and self._runs_code(log)
            needs_proof = needs_proof and self._must_prove(log.index)
            # A takeover that the user has permitted needs the state, which a failed proof destroys.
            awaits_takeover = needs_proof and release.label == release.replayed
            if awaits_takeover or self._is_from_other_basis(log):
                error = release.mismatch(release.label, log.index)
            elif needs_proof and not self._find(log.index):
                error = release.mismatch(release.label, log.index, AwaitedEffectError)
                self.is_awaited = not offset
            else:
                continue
            if offset:
                return logs[:offset]
            raise error
        return logs

    def _is_from_other_basis(self, log: Log) -> bool:
        """Return True if a leader shows that no proof can succeed, so that calls are relayed."""
        is_notice = log.index > self.startup_index and covered_index(log) == NO_INDEX
        return is_notice and loads(log.data)[0] != self._basis

    def _must_prove(self, index: int) -> bool:
        release = self._release
        is_permitted = release.label == release.replayed and index <= release.takes_over_upto
        return release.is_guest() and not is_permitted

    def _find(self, index: int) -> bool:
        """Read ahead, and return True if a committed entry covers the command at `index`."""
        self._scanned_index = max(self._scanned_index, index)
        while self._covered_index < index:
            if not (logs := self.read_committed(self._scanned_index + 1)):
                return False
            for log in logs:
                if (covered := covered_index(log)) is not None:
                    basis, effects = loads(log.data)
                    self._expected.update(effects if basis == self._basis else ())
                    self._covered_index = max(self._covered_index, covered)
            self._scanned_index = logs[-1].index
        return True

    def record(self, index: int, effect: bytes) -> None:
        """Note an effect. On a guest, raise unless the log has the same, to prevent the commit."""
        if self._must_prove(index) and effect != self._expected.get(index):
            self.unproven_index = index
            raise FSMHaltError("the effect is not known to be that of the open release")
        if self._release.is_guest() and not self._must_prove(index):
            self._release.is_forked = True
        if self._release.label:
            self._unlogged[index] = effect

    def take_failure(self) -> OtherReleaseError | None:
        """Return the reason to stand by, if `record` has ended the latest batch."""
        release, index = self._release, self.unproven_index
        if not index:
            return None
        self.unproven_index = NO_INDEX
        # Each further attempt could fail the calls that wait for this server's results.
        if index in self._expected:
            release.disproven = release.label
        error = release.mismatch(release.label, index)
        error.has_lost_state = True
        return error

    def after_batch(self, logs: Sequence[Log]) -> None:
        """Note that entries are applied, and forget the effects that are no longer needed."""
        for log in logs:
            if (covered := covered_index(log)) is not None:
                self.logged_index = max(self.logged_index, covered)
                self._unlogged = {i: each for i, each in self._unlogged.items() if i > covered}
            elif self._expected:
                self._expected.pop(log.index, None)
        if len(self._unlogged) > _MAX_UNLOGGED:
            self._unlogged = dict([*self._unlogged.items()][-_MAX_UNLOGGED // 2 :])
        if last := next(filter(self._runs_code, reversed(logs)), None):
            self.applied_index = last.index
            self.on_applied()
