"""Asks a server whether it is running, and with which data directory, before it gets a vote."""

from __future__ import annotations

from functools import partial

from raft.engine.core import Core
from raft.engine.inbox_messages import ChangeConfiguration, LeaderCallback
from raft.errors import RaftError
from raft.messages import AppendEntriesRequest
from raft.runtime import Deadline

_ATTEMPTS_PER_HEARTBEAT_TIMEOUT = 10


class VoterProbe:
    """Sends empty requests to the server that `message` names, until it responds or `stop`.

    A replicator cannot tell this: there is none before the change, it dials the former address, and
    what it has heard may predate a wipe. The results belong to the main thread, which is woken by
    each of them.
    """

    def __init__(self, core: Core, message: ChangeConfiguration, deadline: Deadline) -> None:
        self._core = core
        self.message = message
        self.deadline = deadline  # of the change, counted once the first attempt has ended
        self.incarnation: str | None = None  # None until the server responds
        self.error: Exception | None = None  # why the latest attempt has failed
        self._stopped = core.runtime.event()
        # With its record, a voter notices that it was rolled back, and reports a new incarnation.
        records = core.incarnations.records_for_rollback_check(message.server_id)
        self._request = AppendEntriesRequest(core.header, core.state.term, notes=records)

    def start(self) -> None:
        """Start the probe's thread. Raises `NoThreadError`."""
        self._core.threads.spawn(f"probe-{self.message.server_id}", self._run)

    def stop(self) -> None:
        """Signal the probe's thread to exit, without waiting for it."""
        self._stopped.set()

    def has_result(self) -> bool:
        """Return True once the first attempt has ended."""
        return self.incarnation is not None or self.error is not None

    def _run(self) -> None:
        core, message, request = self._core, self.message, self._request
        while not self._stopped.is_set():
            timeout = core.config.heartbeat_timeout
            try:
                response = core.transport.append_entries(
                    message.server_id, message.address, request, timeout
                )
            except (RaftError, OSError) as error:
                result = partial(self._on_failure, error)
            else:
                result = partial(self._on_response, response.header.incarnation)
                self.stop()
            core.inbox.post(LeaderCallback(request.term, result))
            self._stopped.wait(timeout / _ATTEMPTS_PER_HEARTBEAT_TIMEOUT)

    def _on_failure(self, error: Exception) -> None:
        self.error = error

    def _on_response(self, incarnation: str) -> None:
        self.incarnation = incarnation
