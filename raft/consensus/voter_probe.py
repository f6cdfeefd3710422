"""Asks who is running at an address, before a server gets a vote there or moves there."""

from contextlib import suppress
from functools import partial
from typing import cast

from raft.consensus.core import Core
from raft.consensus.inbox_messages import ChangeConfiguration, LeaderCallback
from raft.consensus.probe import probe
from raft.errors import PeerUnreachableError, RaftError, WrongServerError
from raft.interfaces import WithPreVote
from raft.messages import AppendEntriesRequest, RPCHeader
from raft.runtime import Deadline
from raft.types import NO_INDEX, Server

_ATTEMPTS_PER_HEARTBEAT_TIMEOUT = 10


class _RemovedServerError(PeerUnreachableError):
    """The server that was removed at the address still answers there."""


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
        self._advertised_address = ""  # in the response
        self.since = core.runtime.monotonic()  # when the server responded, or else the probe began
        self.error: Exception | None = None  # why the latest attempt has failed
        self._stopped = core.runtime.event()
        self._earlier: list[VoterProbe] = []
        self._removed_id = core.membership.removed_from(message.address)
        # With its record, a voter notices that it was rolled back, and reports a new incarnation.
        records = core.incarnations.records_for_rollback_check(message.server_id)
        self._request = AppendEntriesRequest(core.header, core.state.term, records=records)

    def start(self, earlier: list[VoterProbe]) -> None:
        """Start the probe's thread. Raises `NoThreadError`.

        The `earlier` probes, of the same server and address, get this one's results too.
        """
        self._earlier = earlier
        self._core.threads.spawn(f"probe-{self.message.server_id}", self._run)

    def stop(self) -> None:
        """Signal the probe's thread to exit, without waiting for it."""
        self._stopped.set()
        self._earlier = []

    def has_result(self) -> bool:
        """Return True once the first attempt has ended."""
        return self.incarnation is not None or self.error is not None

    def has_met_removed_server(self) -> bool:
        """Return True if the latest attempt has reached the server that was removed there."""
        return isinstance(self.error, _RemovedServerError)

    def has_reached(self, sender: RPCHeader) -> bool:
        """Return True if the response has come from the process that sent this header."""
        if self.incarnation is None or sender.incarnation not in ("", self.incarnation):
            return False
        # A copy of a data directory has the same incarnation, and Go servers have none.
        return sender.address == self._advertised_address

    def _run(self) -> None:
        core = self._core
        while not self._stopped.is_set():
            timeout = core.config.heartbeat_timeout
            try:
                header = self._ask_unless_removed(timeout)
            except (RaftError, OSError) as error:
                result = partial(self._on_failure, error)
            else:
                result = partial(self._on_response, header)
                self._stopped.set()
            core.inbox.post(LeaderCallback(self._request.term, result))
            self._stopped.wait(timeout / _ATTEMPTS_PER_HEARTBEAT_TIMEOUT)

    def _ask_unless_removed(self, timeout: float) -> RPCHeader:
        """Ask the server, but treat a response from the removed server as no response.

        That response shows no mistake: as in Go, its host may get the new id after the change. But
        one that has been started empty is waiting to be added under its own id.
        """
        try:
            return self._ask(timeout)
        except WrongServerError:
            if not self._removed_id:
                raise
        core, address = self._core, self.message.address
        request = AppendEntriesRequest(core.header, self._request.term)
        with suppress(WrongServerError):
            response = core.transport.append_entries(self._removed_id, address, request, timeout)
            if response.last_log > NO_INDEX:
                raise _RemovedServerError(f"{self._removed_id} was removed, but still runs there")
        return self._ask(timeout)  # again, because the host may have got the new id just now

    def _ask(self, timeout: float) -> RPCHeader:
        core, target = self._core, (self.message.server_id, self.message.address)
        if self.message.server_id != core.local_id:
            return core.transport.append_entries(*target, self._request, timeout).header
        # This leader may get the request itself, and would take AppendEntries for a rival's.
        return probe(
            cast(WithPreVote, core.transport), core.header, Server(*target), timeout
        ).header

    def _unanswered(self) -> list[VoterProbe]:
        return [each for each in (*self._earlier, self) if each.incarnation is None]

    def _on_failure(self, error: Exception) -> None:
        for each in self._unanswered():
            each.error = error

    def _on_response(self, header: RPCHeader) -> None:
        for each in self._unanswered():
            each.incarnation, each._advertised_address = header.incarnation, header.address
            each.since, each.error = self._core.runtime.monotonic(), None
