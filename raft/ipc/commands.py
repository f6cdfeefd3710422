"""A client's commands, and the one policy by which `RaftClient.apply` and `call` retry them.

The node itself retries a command across elections (`engine/forwarding/forwarder.py`). The client
retries it when the connection or the session is lost. `call` does so on its caller's thread, and
`apply` on a background thread (`command_sender.py`).
"""

import threading
from collections.abc import Callable
from typing import Any, Protocol

from raft.errors import (
    EnqueueTimeoutError,
    NotAppliedError,
    OperationIDError,
    OutcomeUnknownError,
    RaftError,
    ResultTimeoutError,
    SessionForgottenError,
    TransportShutdownError,
)
from raft.ipc.connection import ClientConnection, LinkLostError, NotServedError
from raft.ipc.sequence_numbers import SequenceNumbers
from raft.runtime import THREADS, Deadline
from raft.util.effects import noted_as_command

RETRY_DELAY = 0.05  # seconds before reconnecting to the node
# Seconds for which a command with an unknown outcome is resent. This must stay well below the time
# for which `raft.sessions` remembers an operation id.
_MAX_RESEND_SECONDS = 600.0
_UNSAFE_RETRY = (
    "the command may take effect, so it was not retried. Safe retries need"
    " raft.sessions.ExactlyOnce, which `raft serve` adds, and an operation_id if the node has no"
    " session left for this client"
)


class Client(Protocol):
    """The interface through which a command uses its client's connection and session."""

    _is_closed: bool
    _connection: ClientConnection

    def _usable_connection(self) -> ClientConnection: ...

    def _with_connection[T](
        self, connect_deadline: Deadline, send: Callable[[ClientConnection], T]
    ) -> T: ...

    def _no_node_error(self, cause: object) -> EnqueueTimeoutError: ...

    def _knows_session(self) -> bool: ...

    def _own_sequence_numbers(self) -> SequenceNumbers | None: ...

    def _begin_session(self, deadline: Deadline) -> SequenceNumbers | None: ...

    def _forget_session(self, numbers: SequenceNumbers) -> None: ...


class Command:
    """A command, and what its attempts so far allow. One thread at a time makes an attempt."""

    numbers: SequenceNumbers | None = None  # of the session in which it has a number
    number = 0
    place = b""  # the session fields of its log entry
    is_in_doubt = False  # True once an attempt has ended with an unknown outcome

    def __init__(
        self,
        client: Client,
        data: bytes,
        operation_id: str,
        deadline: Deadline,
        extensions: bytes = b"",
    ) -> None:
        self.client, self.deadline = client, deadline
        self.data, self.operation_id, self.extensions = data, operation_id, extensions

    def join(self, numbers: SequenceNumbers | None) -> None:
        """Take a number in a session, unless there is none or the command must keep its number."""
        if numbers is not None and self.numbers is None:
            self.number, self.place = numbers.allocate(self.operation_id)
            self.numbers = numbers

    def leave(self) -> None:
        """Give up the command's number, so that the servers may discard its result."""
        numbers, self.numbers, self.place = self.numbers, None, b""
        if numbers is not None:
            numbers.finish(self.number)

    def arguments(self, timeout: float | None) -> tuple[Any, ...]:
        """Return the arguments of the next attempt, which are those of `ClientBatcher.call`."""
        return self.data, self.operation_id, self.extensions, self.place, self.is_in_doubt, timeout

    def prepare_retry(self, error: BaseException) -> BaseException | None:
        """Return None if the command may be sent again, or else the error for its caller."""
        if isinstance(error, LinkLostError):
            if not (self.operation_id or self.place):
                return OutcomeUnknownError(f"{error}: {_UNSAFE_RETRY}")
            if not self.is_in_doubt:
                self.is_in_doubt, left = True, self.deadline.remaining()
                if left is None or left > _MAX_RESEND_SECONDS:
                    self.deadline = Deadline(THREADS, _MAX_RESEND_SECONDS)
            if self.deadline.is_over():
                return ResultTimeoutError(f"timed out waiting for the node to respond: {error}")
        elif isinstance(error, SessionForgottenError) and self.numbers is not None:
            self.client._forget_session(self.numbers)
            if self._needs_its_number():
                return self.final_error(error)
        elif not isinstance(error, NotServedError):
            return self.final_error(error)
        if not self._needs_its_number():
            self.leave()
        return None

    def _needs_its_number(self) -> bool:
        return self.is_in_doubt and not self.operation_id

    def final_error(self, error: BaseException) -> BaseException:
        """Return the last attempt's error, unless it would deny the effect of an earlier one."""
        is_unsent = isinstance(error, NotAppliedError | TransportShutdownError)
        # A conflict of ids applies to every attempt.
        if not (self.is_in_doubt and is_unsent) or isinstance(error, OperationIDError):
            return error
        kind = ResultTimeoutError if isinstance(error, TimeoutError) else OutcomeUnknownError
        return kind(
            "the command may have taken effect before the connection was lost, and could not be"
            f" sent again: {error}"
        )

    @noted_as_command
    def call(self) -> Any:
        """Send the command until it has a result. Blocks, and needs no other thread."""
        try:
            while True:
                try:
                    if not (self.operation_id or self.place):
                        self.join(self.client._begin_session(self.deadline))
                    return self.client._with_connection(self.deadline, self._call_once)
                except RaftError as error:
                    if (final := self.prepare_retry(error)) is error:
                        del final  # the traceback would make it a cycle, which holds the client
                        raise
                    if final is not None:
                        raise final from None
                    if isinstance(error, LinkLostError):
                        threading.Event().wait(RETRY_DELAY)
        finally:
            self.leave()

    def _call_once(self, link: ClientConnection) -> Any:
        return link.call(self.deadline, *self.arguments(self.deadline.remaining()))
