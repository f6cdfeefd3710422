"""The file `before-….raft`, in which `raft restore` saves the state that it replaces."""

import argparse
from pathlib import Path

from raft.cli import pipes
from raft.cli.progress import StatusLine
from raft.client import RaftClient
from raft.errors import RaftError, SnapshotError
from raft.ipc.backup_client import download_replaced_state
from raft.types import SnapshotMeta


class UndoFile:
    """A backup that is saved before a restore, and updated afterwards.

    The first version shows that the file can be written, and remains if the leader cannot add the
    writes that arrive during the upload. Without `--yes`, a failure to save it raises `RaftError`.
    """

    def __init__(self, client: RaftClient, options: argparse.Namespace, line: StatusLine) -> None:
        self._client, self._options, self._line = client, options, line
        self.state: SnapshotMeta | None = None  # None in a new cluster, or if `snapshot` is broken
        self.path: str | None = None
        self.message = ""  # a line to append to the command's output
        self.may_lack_writes = False
        try:
            self.state = client.describe_state()
        except SnapshotError as error:
            self._give_up(error)

    def save(self) -> None:
        """Back up the current state, if there is one."""
        if self.state is None:
            return
        source, saving = self._options.file, "saving the current state"
        folder = Path.cwd() if pipes.is_input_stream(source) else Path(source).parent
        path = str(folder / f"before-{self.state.id}.raft")
        try:
            progress = self._line.track(saving, saving, saving)
            self._client.save_backup(path, described=self.state, progress=progress)
        except SnapshotError as error:
            self._give_up(error)
        else:
            self.path = path

    def complete(self) -> None:
        """Add the writes since `save`, now that the restore has succeeded."""
        if self.state is None or self.path is None:
            return
        self.message = f"\nthe previous state is in {self.path}: restore that file to undo this"
        saved, saving = self.state.index, "saving the replaced state"
        try:
            progress = self._line.track(saving, saving, saving)
            download_replaced_state(self._client._request_once, self.path, saved, progress)
        except (RaftError, OSError) as error:
            self.may_lack_writes = True
            self.message += (
                f"\nthat file ends at entry {saved}, and lacks any writes that arrived during the"
                f" restore: {error}. See `raft help restoring a backup`"
            )

    def _give_up(self, error: SnapshotError) -> None:
        if not self._options.yes:
            raise RaftError(
                f"cannot save the current state: {error}. Add --yes to overwrite it anyway"
            ) from None
        self.message, self.may_lack_writes = f"\nthe previous state was not saved: {error}", True
