"""Reports that a dataclass without a release name has replayed commands with edited code.

Results need not show that an old order has a new price, but the hash from the last clean stop does.
An equal hash proves the edit harmless. Another hash of the same fields proves that writes have
changed, which is a fault. Without either proof, the report does not count against health.
"""

from collections.abc import Callable
from typing import NamedTuple

from raft.engine.fsm.result_record import ResultRecord
from raft.engine.fsm.state_hash import StateHasher, are_comparable
from raft.logs import Logger
from raft.status.findings import Finding, Kind


class Edit(NamedTuple):
    """The difference between the code of two starts."""

    before: int  # hashes of the code
    after: int
    has_same_fields: bool
    last_command: int  # the index of the last one that is replayed
    migrations: list[str]  # the new ones, which only a development node accepts


class EditedReplay:
    """Used during the startup, and then on the FSM thread. Any thread may call `describe`."""

    def __init__(
        self,
        record: ResultRecord,
        hasher: StateHasher,
        logger: Logger,
        copy_stores: Callable[[], str],
        *,
        is_development: bool,
    ) -> None:
        self._record, self._hasher, self._logger = record, hasher, logger
        self._copy_stores, self._is_development = copy_stores, is_development
        self._pending: Edit | None = None  # until the replay has judged it

    def begin(self, edit: Edit) -> None:
        """Record the edit before its replay, so that a crash cannot hide it."""
        found, end = self._record.findings, edit.last_command
        if self._is_development:
            self._pending = edit
        elif found.edited_from == edit.after and found.copy_end == end:
            found.edited_from = 0  # the earlier code is back, and has applied all of these commands
        elif found.edited_from:
            self._report()
        else:
            found.edited_from, found.is_edit_harmful = edit.before, False
            if not found.changed:
                found.copy_name, found.copy_end = "", end
            has_hash = are_comparable(found.stopped_state, found.stopped_state)
            if has_hash and end <= found.stopped:
                self._pending = edit
            else:
                self._report()
        self._record.save()

    def at_last_stop(self) -> None:
        """Judge the edit, now that the replay has reached the position of the last stop."""
        edit, found = self._pending, self._record.findings
        if edit is None or self._is_development:
            return
        if self._hasher.hash_and_wait(found.stopped_state) == found.stopped_state:
            found.edited_from = 0
        else:
            found.is_edit_harmful = edit.has_same_fields
            self._report()
        self._pending = None
        self._record.save()

    def report_to_developer(self, changed: list[int]) -> None:
        """Log one line about a development node's replay, in which these results have changed."""
        edit, self._pending = self._pending, None
        if edit is None and not changed:
            return
        text = "earlier commands were replayed" + " with the edited code" * (edit is not None)
        advice = "To start over, stop the node and delete its folder"
        if edit is not None and edit.migrations:
            text += f", so the migration {edit.migrations[0]} could not convert their data"
            advice = "To convert it, undo the edit, run `raft snapshot`, and make the edit again"
        if changed:
            text += f". The replay has changed {len(changed)} results, from entry {changed[0]} on"
        self._logger.warning("%s. %s", text, advice)

    def _report(self) -> None:
        found = self._record.findings
        found.copy_name = found.copy_name or self._copy_stores()
        self._logger.warning("%s", self._describe_edit())

    def describe(self, *, is_harmful: bool) -> Finding | None:
        """Return the finding about a harmful edit, or about an unproven one, or None."""
        found = self._record.findings
        is_open = found.edited_from and not found.changed and self._pending is None
        return self._describe_edit() if is_open and found.is_edit_harmful == is_harmful else None

    def _describe_edit(self) -> Finding:
        found, path = self._record.findings, self._record.path
        source = f" --from {path.with_name(found.copy_name)}" if found.copy_name and path else ""
        return Finding(
            Kind.CHANGED_RESULTS,
            f"Earlier writes {'have' if found.is_edit_harmful else 'may have'} changed, because"
            " this server has replayed them with edited code or another Python.",
            steps=[
                "If the present state is right, run `raft accept-results`.",
                "To get the old state back, restart all servers with the earlier code.",
                "If this finding stays, run `raft backup earlier.raft --before"
                f" {found.copy_end + 1}{source}` here, and `raft restore earlier.raft`, which"
                " drops later writes.",
                "To prevent this, set RAFT_RELEASE (or Config.release) before the next edit.",
            ],
        )
