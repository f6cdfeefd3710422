"""The client side of a watch on a dict. `raft/shared/fsm/watches.py` has the node's side.

A node retains only recent changes, and sends the current state to a watcher that is further behind.
The state does not name deleted keys, so the watcher tracks which keys its caller may know, and
reports those that the state lacks. If it cannot establish that set, it raises `WatchExpiredError`.
"""

from math import inf
from typing import Any, NamedTuple

from raft.errors import RaftError
from raft.runtime import THREADS
from raft.shared.client.connection import WATCH_TIMEOUT, SharedConnection
from raft.shared.client.validation import unpack
from raft.shared.fsm.watches import DictChange


class WatchExpiredError(RaftError):
    """The node no longer knows which keys were deleted after the version that a watch resumes from.

    Discard what you know of the watched keys, and read them again with `watch(since=0)`.
    """


class Batch(NamedTuple):
    """The result of one poll, which takes effect when it is passed to `Watcher.advance`."""

    version: int
    changes: list[DictChange]
    known: dict[str, int] | None = None  # if given, replaces the watcher's known keys


class Watcher:
    """A position in the changes of a dict, and the keys that existed at that position.

    Methods that block change nothing. An asyncio task can therefore run them on a thread, and lose
    no change if it is cancelled meanwhile.
    """

    def __init__(
        self, connection: SharedConnection, namespace: str, prefix: str, since: int
    ) -> None:
        """Start after version `since`. With 0 or less, the caller knows no keys yet."""
        self._connection = connection
        self._namespace = namespace
        self._prefix = prefix
        self._since = since
        # The version of each key that the caller may know, or 0 if that version is unknown. None
        # until the first poll has asked the node.
        self._known: dict[str, int] | None = None if since > 0 else {}

    def read_state(self) -> Batch:
        """Fetch the current state, subject to the connection's timeout."""
        return self._decode(self._connection.query("watch", self._namespace, self._prefix, -1))

    def poll(self) -> Batch:
        """Block until there is a batch, which may have no changes. Survives node restarts."""
        if self._known is None:
            return self._fetch_known_keys()
        response = None
        while response is None:
            response = self._connection.wait_for_changes(self._namespace, self._prefix, self._since)
        return self._decode(response)

    def advance(self, batch: Batch) -> list[DictChange]:
        """Move past a batch, and return its changes."""
        self._since = batch.version
        if batch.known is not None:
            self._known = batch.known
        assert self._known is not None
        for change in batch.changes:
            if change.why in ("deleted", "expired"):
                self._known.pop(change.key, None)
            else:
                self._known[change.key] = change.version
        return batch.changes

    def _fetch_known_keys(self) -> Batch:
        """Ask the node which keys a caller at the start version may know.

        `SharedDict.entry` returns the version of a key's last change, which may be years old. A
        caller that passes such a version needs only the deletions since its read.
        """
        read_at = self._connection.version_reads.get((self._namespace, self._since), -inf)
        keys, is_complete, seconds = self._request("known", self._since)
        if not is_complete and THREADS.elapsed() - read_at > seconds:
            raise self._expired()
        return Batch(self._since, [], dict.fromkeys(keys, 0))

    def _request(self, query: str, since: int) -> Any:
        response = None
        while response is None:
            response = self._connection.long_poll(
                WATCH_TIMEOUT, query, self._namespace, self._prefix, since
            )
        return response

    def _matching(self, rows: list[Any]) -> list[Any]:
        # Data from before 0.1.0 may have keys that are not strings. Skip those keys.
        return [row for row in rows if type(row[0]) is str and row[0].startswith(self._prefix)]

    def _decode(self, response: Any) -> Batch:
        kind, version, rows = response
        changes = [DictChange(*row) for row in self._matching(rows)]
        if kind == "state":
            changes = self._differences(changes, version)
        decoded = (
            DictChange(key, data and unpack(key, data), at, why) for key, data, at, why in changes
        )
        return Batch(version, list(decoded))

    def _differences(self, state: list[DictChange], version: int) -> list[DictChange]:
        """Return the changes that turn the known keys into `state`, which is at `version`.

        The caller may stop after any change and resume from its version. So deletions come first,
        with a version just above the previous position, and values follow from oldest to newest.
        """
        known = self._known or {}
        gone = sorted(known.keys() - {each.key for each in state})
        deletions = [DictChange(key, None, self._since + 1, "deleted") for key in gone]
        values = [each for each in state if known.get(each.key) != each.version]
        if deletions and not values:  # nothing follows, so the caller is up to date after this one
            deletions[-1] = deletions[-1]._replace(version=version)
        return deletions + sorted(values, key=lambda each: each.version)

    def _expired(self) -> WatchExpiredError:
        return WatchExpiredError(
            f"the node no longer knows which keys of {self._namespace} were deleted after version"
            f" {self._since}: discard the keys that you have, and read them again with"
            " watch(since=0)"
        )
