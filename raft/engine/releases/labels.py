"""Ties each command to the one release of the application that may apply it (`Config.release`).

A state has a *label*, which its snapshots carry. An entry *opens* a release, and the label is then
its name. Another entry *seals* it. A server of any other release stops at the opening entry, or at
a snapshot with that label, like one that is too old: it *stands by*. Any release may restore sealed
state. A cluster without releases has the empty label, which stops nobody.

A server that runs no application code is *neutral*: it applies the log alike under every label.
Until the cluster has left releases, it goes by the name in its label. As a leader among servers of
the open release, it would otherwise seal that release to switch to it.

After a crash, a leader may *take over* an open release: it passes that label, and seals the release
for it. It applies none of its commands, unless the user permits that (`takeover.py`).
Its state may then differ from that release's, so it counts only if this server appends the seal.
A permitted command *forks* the state, because each server would begin at another snapshot. A forked
state needs its own seal, even if the log has one. There, all other servers give up their state.

A server also stands by once it is *outvoted* (`determinism/result_checks.py`). If the program may
read the machine's object (`object_readers.py`), a server that stands by *follows* the leader's
snapshots: it restores each, but applies no command to it and takes no snapshot of it.

No label stops a `SQLiteFSM`, but only a command whose effect it cannot reproduce (`effects.py`).

Safety rests on these local checks alone. `deployments.py` decides when to open and seal.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from io import BufferedReader
from typing import NamedTuple

from raft.consensus.storage.raft_log import RaftLog
from raft.engine.fsm.streams import RestoreReader
from raft.errors import NotAppliedError, RaftError, TooOldError
from raft.messages import SnapshotReader
from raft.sessions import SESSION_TABLE_MAGIC
from raft.status.findings import Finding, Kind
from raft.types import NO_INDEX, NO_TERM, Log, LogType, SnapshotMeta

SEALED = "-"
ENTRY_PREFIX = b"version release "  # followed by the new label; a seal then names the old one
FORK_SUFFIX = " forked"  # ends the seal of a forked state
FENCE = b"version 0 09000000"  # not a version; it precedes the first release, and each label
LABEL_PREFIX = SESSION_TABLE_MAGIC + b"\0\0\0\1\xc1" + FENCE + b"\n"
RELEASE_KEY = b"HadRelease"  # names the code that last ran here; if set, snapshots may have labels
OUTVOTED_KEY = b"OutvotedAt"  # holds `ReleaseTracker.outvoted_at`
FORKED_KEY = b"ForkedAt"  # holds `takes_over_upto` of a takeover that may fork a state on disk
_UNKNOWN_TERM = NO_TERM - 1  # of a leader from before this start
_RECORD_OF_0_4_0 = b"1"  # that version also labelled the state of neutral servers
_MAX_LABEL_BYTES = 130
RESTORE_PENDING, RESTORE_FAILED = "pending", "failed"  # values of `ReleaseReport.restore`
REFRESH_WANTED, REFRESH_AWAITED = "wanted", "awaited"  # values of `ReleaseReport.refresh`
COMPARE_NAMES = (
    "If these hosts have the same commit, the state machine uses a setting or package that differs"
    " between them. To find it, compare the lines `release covers` of `raft status` on each host."
)
STALE_OBJECT = (
    "Read with `query` here. The state machine's object is no longer updated, because its snapshot"
    " is too large to restore again and again. If your program must read the object, remove its"
    " `query` method."
)


class OtherReleaseError(TooOldError):
    """An entry or a snapshot belongs to another release. The server's state ends before `index`."""

    is_wrong_machine = True
    label, index = "", NO_INDEX
    has_lost_state = False  # True if a batch was cut short, so that only a restore can follow


class UnreadableStateError(OtherReleaseError):
    """This release cannot restore the state that it would have to take over."""

    writer, reason = "", ""


class OutvotedError(OtherReleaseError):
    """A majority contradicts this server's state. It needs a snapshot that includes `index`."""

    def __init__(self, index: int = NO_INDEX) -> None:
        super().__init__("its state differs from that of a majority")
        self.index = index


@dataclass(frozen=True, slots=True)
class Opening:
    """An entry that opens the release `label`, and the state that it has met on this server."""

    index: int
    label: str
    sealed_at: int  # 0 if this is the first release
    sealed: str  # as in `ReleaseReport`


class FailedSwitch(NamedTuple):
    """The latest switch that this server has given up as a leader. It outlasts the term."""

    name: str | None = None
    retry_at: float = -math.inf
    reason: str = ""
    failures: int = 0  # of all switches since this server started


def describe_release(name: str) -> str:
    """Name a server's code, as the object of "runs"."""
    return f"release {name}" if name else "code without a release name"


def is_standby_error(error: BaseException | None) -> bool:
    """Return True if a request failed because its server stood by, which may have ended since."""
    return error is not None and isinstance(error.__cause__, OtherReleaseError)


def parse_release_entry(log: Log) -> tuple[str, str] | None:
    """Return the label that an entry sets and the release that it seals, or None for others."""
    if not log.extensions.startswith(ENTRY_PREFIX) or log.type is not LogType.BARRIER:
        return None
    label, _, sealed = log.extensions[len(ENTRY_PREFIX) :].decode(errors="replace").partition(" ")
    return label, sealed.removesuffix(FORK_SUFFIX)


def is_forked_seal(log: Log) -> bool:
    """Return True for the entry that seals a forked state."""
    return log.extensions.endswith(FORK_SUFFIX.encode()) and parse_release_entry(log) is not None


def find_seal(log: RaftLog, index: int) -> Log | None:
    """Return the seal of a state that is sealed at `index`, or None if the log has lost it."""
    with suppress(RaftError):
        for earlier in range(index, NO_INDEX, -1):
            if parse_release_entry(entry := log.entries(earlier, 1, 1)[0]):
                return entry
    return None


def find_sealed_release(log: RaftLog, index: int) -> str:
    """Return the release whose state is sealed at `index`, or "" if the log has lost the seal."""
    seal = find_seal(log, index)
    labels = seal and parse_release_entry(seal)
    return labels[1] if labels else ""


def label_header(label: str) -> bytes:
    """Return the start of a snapshot with this label."""
    return LABEL_PREFIX + label.encode() + b"\n" if label else b""


def read_label(reader: BufferedReader) -> str:
    """Consume and return a snapshot's label."""
    if not reader.peek(len(LABEL_PREFIX)).startswith(LABEL_PREFIX):
        return ""
    reader.read(len(LABEL_PREFIX))
    return reader.readline(_MAX_LABEL_BYTES).decode(errors="replace").rstrip("\n")


def relabel(
    meta: SnapshotMeta, reader: SnapshotReader, label: str
) -> tuple[SnapshotMeta, SnapshotReader]:
    """Return a snapshot with `label` in place of its own. Reads the first bytes."""
    old, wanted = b"", len(LABEL_PREFIX) + _MAX_LABEL_BYTES
    while len(old) < wanted and (more := reader.read(wanted - len(old))):
        old += more
        if not LABEL_PREFIX.startswith(old[: len(LABEL_PREFIX)]):
            break
    rest = old[len(LABEL_PREFIX) :].partition(b"\n")[2] if old.startswith(LABEL_PREFIX) else old
    if (new := label_header(label) + rest) != old:
        meta = replace(meta, size=meta.size + len(new) - len(old), checksum="")
    return meta, _Relabelled(new, reader)


class _Relabelled:
    def __init__(self, start: bytes, rest: SnapshotReader) -> None:
        self._start, self._rest = start, rest

    def read(self, size: int = -1, /) -> bytes:
        count = len(self._start) if size < 0 else size
        data, self._start = self._start[:count], self._start[count:]
        return data if data and size >= 0 else data + self._rest.read(size)

    def close(self) -> None:
        self._rest.close()


class ReleaseTracker:
    """This server's release, and the label of its state. Any thread may read the fields."""

    def __init__(
        self,
        own: str = "",
        *,
        record: bytes = b"",
        on_opening: Callable[[Opening], None] = lambda _: None,
        take_snapshot: Callable[[], None] = lambda: None,
    ) -> None:
        """`record` is the value of `RELEASE_KEY` from before this start.

        A replay without a node, which has no snapshot thread, omits the two callbacks.
        """
        self.own, self.record = own, record
        self._on_opening, self._take_snapshot = on_opening, take_snapshot
        self.is_neutral = False
        self.label = ""
        self.since = NO_INDEX  # a snapshot from here on has that label
        self.sealed = ""  # the sealed release, if this server has applied the seal itself
        self.is_used = bool(own or record)  # if False, nothing here or in the leader has work
        # The state came from a sealed snapshot, and `restore` may have converted it. So no other
        # release may get it before this one is opened.
        self.is_inherited = False
        # A new server may replay commands from before the first release, with later code. It
        # discards that state at the opening entry, and must not keep it in a snapshot.
        self.has_caught_up = not own
        self.rehearses = False  # restore another release's snapshot too, only to see if that works
        self.takes_over_upto = NO_INDEX  # up to this entry, the labels of other releases pass
        self.led_term = NO_TERM  # the latest term in which this server has led
        self.is_forked = False  # until this server has sealed the state, or restored another
        self.replayed = ""  # another release, whose last commands the user lets this one apply
        self.has_only_run_sql = False  # so no name that a user gave has stood for any code here
        self.changes: Mapping[str, str] = {}  # by release: the files and packages that differ
        self.proves_effects = False  # so this server can be a guest, and a switch needs no snapshot
        self.disproven = ""  # the release whose effects this code has failed to reproduce
        self.has_unlabelled_commands = False  # the state may have them from other code than theirs
        self.failure = ""  # why this release could not take the state over
        self.failed_switch = FailedSwitch()  # set by the main thread
        # The latest verdict against this server. No snapshot up to there is restored or sent.
        self.outvoted_at = NO_INDEX
        self.is_outvoted = False  # until a restart, because the cause would soon strike again
        self.follows_snapshots = False
        self.max_followed_bytes = math.inf  # a larger snapshot is the last one that it follows
        self.shown_index = NO_INDEX  # the machine's object has the committed entries up to here
        self.is_stopping = False  # set by the shutdown thread
        self.reader: RestoreReader | None = None  # of the latest restore, to show its progress

    def ignore_name(self) -> None:
        """Note that this server runs no application code.

        If it did before, its log may have commands for that code. It then leaves them to their
        release, like any server without a name.
        """
        self.own, self.has_caught_up, self.is_used = "", True, bool(self.record)
        self.is_neutral = self.record in (b"", _RECORD_OF_0_4_0)

    def runs_plain_sql(self) -> None:
        """Note that only SQLite applies the commands here, and that `own` names its version."""
        self.has_only_run_sql = self.record in (b"", _RECORD_OF_0_4_0)

    def check(self, label: str, index: int) -> None:
        """Raise `OtherReleaseError` unless this server may apply entry `index` under `label`."""
        self.is_used |= bool(label)
        if self.is_outvoted:
            raise OutvotedError(index)
        may_be_guest = self.proves_effects and label != self.disproven
        if self.is_other(label) and index > self.takes_over_upto and not may_be_guest:
            raise self.mismatch(label, index)

    def is_guest(self) -> bool:
        """Return True if this server applies commands only with a proof of their effects."""
        return self.proves_effects and self.is_other(self.label)

    def is_other(self, label: str) -> bool:
        """Return True if `label` names a release whose code may differ from this server's."""
        is_label_of_0_4_0 = self.record == _RECORD_OF_0_4_0 and "sqlite" not in label
        if self.is_neutral or (self.has_only_run_sql and is_label_of_0_4_0):
            return False
        return label not in ("", SEALED, self.own)

    def is_taken_over(self) -> bool:
        """Return True if the state is forked, or this code may have changed another release's."""
        is_exact = self.proves_effects and self.label != self.replayed
        is_foreign = self.since <= self.takes_over_upto and self.is_other(self.label)
        return self.is_forked or (is_foreign and not is_exact)

    def check_seal(self, log: Log) -> None:
        """Raise `OtherReleaseError` if another leader has sealed a release that this one took over.

        The other servers get that leader's state, so this server needs it too.
        """
        is_new = log.index > self.takes_over_upto
        if is_new and self.is_taken_over() and log.term != self.led_term:
            raise self.mismatch(self.label, log.index)

    def check_forked_seal(self, log: Log) -> None:
        """Raise `OtherReleaseError` at another server's seal of a forked state.

        That server may be gone, so a takeover passes the entry, and thereby forks the state again.
        """
        if not is_forked_seal(log) or log.term == self.led_term or self.is_neutral:
            return
        if log.index > self.takes_over_upto:
            raise self._other_branch(log.index)
        self.is_forked = True

    def recall_fork(self, takes_over_upto: int) -> None:
        """Note that a takeover before this start may have forked the state, and left no seal."""
        self.is_forked, self.takes_over_upto, self.led_term = True, takes_over_upto, _UNKNOWN_TERM

    def check_own_fork(self, log: Log) -> None:
        """Raise `OtherReleaseError` if another server leads before a forked state is sealed."""
        if log.index >= self.takes_over_upto and self.led_term not in (NO_TERM, log.term):
            raise self._other_branch(log.index)

    def _other_branch(self, index: int) -> OtherReleaseError:
        error = OtherReleaseError(
            "a crashed release's last commands have been applied again, so this server needs the"
            f" state that another has at entry {index}"
        )
        error.label, error.index = self.label, index
        return error

    def refuses_commands(self, label: str) -> bool:
        """Return True if this server must not apply the application's commands under `label`."""
        return self.is_other(label) and label != self.replayed

    def check_command(self, index: int) -> None:
        """Raise `OtherReleaseError` unless the user permits this command of a crashed release."""
        if self.label != self.replayed or index > self.takes_over_upto:
            raise self.mismatch(self.label, index)
        self.is_forked = True

    def mismatch(
        self, label: str, index: int, kind: type[OtherReleaseError] = OtherReleaseError
    ) -> OtherReleaseError:
        """Return the error for entry `index`, which belongs to the release `label`."""
        error = kind(str(self.describe_mismatch(label, index)).removesuffix("."))
        error.label, error.index = label, index
        return error

    def describe_own(self, label: str) -> str:
        """Name this server's code, and the parts in which it differs from the release `label`."""
        changes = self.changes.get(label)
        return describe_release(self.own) + (f", which differs in {changes}" if changes else "")

    def check_snapshot(self, label: str, index: int) -> None:
        """Raise `OtherReleaseError` unless the machine may restore the snapshot at `index`."""
        if NO_INDEX < self.outvoted_at >= index:
            raise OutvotedError(self.outvoted_at + 1)
        if not (self.rehearses or self.follows_snapshots):
            self.check(label, index + 1)

    def is_following(self, failure: BaseException | None) -> bool:
        """Return True if a server that has stopped with `failure` follows snapshots."""
        return (
            self.follows_snapshots and isinstance(failure, OtherReleaseError) and not self.failure
        )

    def has_outgrown_following(self) -> bool:
        """Return True if the program may read an object that is too large to follow snapshots."""
        return 0 < self.max_followed_bytes < math.inf and not self.follows_snapshots

    def describe_mismatch(self, label: str, index: int) -> Finding:
        """Return the finding about a state of another release. Its summary is a clause."""
        return Finding(
            Kind.WRONG_CODE,
            f"the state at entry {index} belongs to release {label}, and this server runs"
            f" {self.describe_own(label)}.",
            steps=[
                f"Run {label} once more on one host, by installing the code from before: it hands"
                " the state over when a majority runs another release, or when you stop it with"
                " SIGTERM or Ctrl-C. Run an embedded node with `raft serve` this time, because a"
                " web server can skip the clean stop.",
                "If that code is gone or broken, start the present code once with"
                f" RAFT_RELEASE={label}, on every host. It then applies the commands since the last"
                " snapshot again, and may change them. If you set Config.release, put the name"
                " there.",
            ],
            cause=f"{self.own} cannot follow {label}",
        )

    def before_entry(self, label: str, index: int) -> None:
        """Announce an entry that opens a release, even if this server will stand by there."""
        if self.is_neutral or label == SEALED:
            return
        if self.label == SEALED:
            self._on_opening(Opening(index, label, self.since, self.sealed))
        elif label and label == self.own:
            self._on_opening(Opening(index, label, NO_INDEX, ""))

    def check_unread_label(self, start: bytes, index: int) -> None:
        """Stand by if a server that expected no label has met one at the `start` of a snapshot.

        The leader then sends that snapshot again, and this time the label is read.
        """
        if start.startswith(LABEL_PREFIX):
            self.is_used = True
            error = OtherReleaseError("the snapshot belongs to a release, and this server has none")
            error.index = index
            raise error

    def unreadable(self, reason: str, label: str, index: int) -> UnreadableStateError:
        """Record that the snapshot at `index` cannot be taken over, and return the error."""
        writer = "the release that ran before" if label == SEALED else f"release {label}"
        self.failure = (
            f"{describe_release(self.own)} cannot take the state over, because {reason}. Deploy a"
            f" fix, or {writer}"
        )
        hint = (
            ". If this server has crashed or missed a deployment, only its snapshot may be"
            " outdated: let that earlier release catch up, stop it cleanly, and try again"
        )
        error = UnreadableStateError(self.failure + hint * self.rehearses)
        error.index, error.writer, error.reason = index + 1, writer, reason
        return error

    def refusal(self, cause: OtherReleaseError, leader_id: str) -> NotAppliedError:
        """Return the error for a request that needs the state of a server that stands by."""
        if self.is_following(cause):
            reason = f"{cause}. Its state machine only follows the leader's snapshots"
        elif isinstance(cause, OutvotedError):
            reason = f"{cause}. `call` and `query` work here"
        elif leader_id and not self.failure:
            reason = (
                f"it runs {describe_release(self.own)}, and its state belongs to another. Try again"
                f" once it has caught up or the deployment is over, or on the host of {leader_id}."
                " `call` and `query` work here"
            )
        else:
            reason = self.failure or str(cause)
        error = NotAppliedError(f"this server stands by, and has no current state: {reason}")
        error.__cause__ = cause
        return error

    def applied(self, label: str, sealed: str, index: int, *, is_converted: bool = False) -> None:
        """Record an entry that opens or seals a release.

        A converted state needs a snapshot of its own, or a restart would run its migrations again.
        """
        self.is_forked &= index < self.takes_over_upto
        follows_snapshot = self.label == SEALED and label not in ("", SEALED) and not is_converted
        stays_on_disk = self.proves_effects and self.label and label
        self._set_label(label, sealed, index, is_inherited=False)
        if not (follows_snapshot or stays_on_disk):
            self._take_snapshot()

    def restored(self, label: str, index: int) -> None:
        """Record a restored snapshot. Raise `OtherReleaseError` if the server still stands by."""
        self.failure = ""
        self.check(label, index + 1)
        self.is_forked = False
        self._set_label(label, "", index, is_inherited=label == SEALED)

    def _set_label(self, label: str, sealed: str, index: int, *, is_inherited: bool) -> None:
        self.has_unlabelled_commands &= not label
        if self.is_neutral:
            self.own = sealed if label == SEALED else label
        self.since, self.label, self.sealed, self.is_inherited = index, label, sealed, is_inherited
