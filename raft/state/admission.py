"""Holds back the calls that the cluster's active release would refuse, or answer misleadingly.

This runs in the caller, and decides only whether and when a request is sent. So it never changes
how a node decides an entry. Once a caller has seen its own classes active, it asks again only after
a refusal, for a result that contradicts its declarations, and before an SQL transaction commits.
"""

import math
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from raft.client import RaftClient
from raft.errors import (
    EnqueueTimeoutError,
    FSMError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    ResultTimeoutError,
)
from raft.runtime import THREADS, Deadline
from raft.state.methods import Operation, has_not_run
from raft.state.other_release import GapError, OtherRelease
from raft.state.reader import Surprise
from raft.state.schema import Schema
from raft.status.machine_status import DESCRIBE
from raft.status.release_state import ReleaseState
from raft.util.send_hook import HOOK

_POLL_INTERVAL = 0.1  # seconds between the questions of a call that waits
_CHECK_TIMEOUT = 1.0  # seconds. It is short because an open transaction may hold locks
_REFRESH_INTERVAL = 1.0  # seconds for which other calls rely on an answer that differs

# By a request's first word: the admission of the class that has last made one with `encode`.
ENCODERS: dict[bytes, Admission] = {}


class _Answer(NamedTuple):
    release: OtherRelease | None  # None if every request may be sent
    expires_at: float


class Sent(NamedTuple):
    """The outcome of a request. `node` is None if it has not reached a real node or client."""

    tree: Any
    node: Any
    timeout: float | None


_FINAL = _Answer(None, math.inf)
_UNCONFIRMED = _Answer(None, -math.inf)


class Admission:
    """Admits the calls of one machine's class, and caches the release of each node or client.

    It has no lock, so it is safe after a fork. If threads race, one merely asks again.
    """

    def __init__(self, schema: Schema, by_head: Mapping[bytes, Operation], description: str):
        self.schema, self._by_head, self.description = schema, by_head, description
        self._answers: dict[int, _Answer] = {}  # by the node's id, as a subclass may be unhashable
        self._inexact: set[Surprise] = set()  # caused by annotations that both sides share

    def admit(
        self,
        node: Any,
        request: bytes,
        timeout: float | None,
        *,
        operation_id: str | None = None,
        is_consistent: bool = True,
    ) -> tuple[bytes, float | None]:
        """Block until a request may be sent. Return the bytes to send, and the seconds left.

        If the release still lacks something at the timeout, raise an `EnqueueTimeoutError` whose
        cause is a `GapError`.
        """
        answer = self._answers.get(id(node), _UNCONFIRMED)
        if answer is _FINAL:
            return request, timeout
        operation = self._by_head[request.partition(b" ")[0]]
        deadline = _deadline(node, timeout)

        def fit(release: OtherRelease | None) -> tuple[bytes, float | None]:
            if release is None:
                return request, deadline.remaining()
            # A retry after the switch must repeat the bytes that its operation id was used with.
            fitted = release.fit(operation, request, may_shorten=not operation_id)
            return fitted, deadline.remaining()

        gap: GapError | None = None
        try:
            admitted = fit(answer.release)
            if THREADS.monotonic() < answer.expires_at:
                return admitted
        except GapError as error:
            gap = error  # but the switch may have happened since
        while True:
            try:
                release = self._ask(node, operation, deadline, is_consistent)
                return fit(release)
            except GapError as error:
                gap = error
                if release and release.seems_newer:
                    raise self.refusal(operation, gap) from gap
                reason: Exception = gap
            except (NotLeaderError, OutcomeUnknownError, TimeoutError) as error:
                if operation.role == "query" and gap is None:
                    raise
                reason = gap or error
            left = deadline.remaining()
            if left is not None and left < 2 * _POLL_INTERVAL:  # too late to learn the outcome
                raise self.refusal(operation, reason) from reason
            THREADS.event().wait(_POLL_INTERVAL)

    def check_again(
        self, node: Any, request: bytes, timeout: float | None, *, may_shorten: bool = True
    ) -> bytes:
        """Fit a request's arguments to the release that is active now, which may be a newer one.

        Raises like `admit`, but does not wait for a switch.
        """
        reply = _query_release(node, _deadline(node, timeout), is_consistent=True)
        if reply is None or reply["description"] == self.description:
            return request
        operation = self._by_head[request.partition(b" ")[0]]
        release = OtherRelease(self.schema, self.description, reply["description"])
        try:
            return release.fit_arguments(operation, request, may_shorten=may_shorten)
        except GapError as gap:
            raise self.refusal(operation, gap) from gap

    def check_before_commit(
        self, node: RaftClient, request: bytes, timeout: float, operation_id: str | None
    ) -> None:
        """Raise `EnqueueTimeoutError` if the release that will run a command may refuse it.

        That release is unknown during a switch, so wait for up to `timeout`. In an outage, return
        within a second, because it may be over after the commit.
        """
        deadline, operation = Deadline(THREADS, timeout), self._by_head[request.partition(b" ")[0]]
        is_deploying = False
        while not deadline.is_over():
            try:
                state = _release_state(node, Deadline(THREADS, _CHECK_TIMEOUT))
                is_deploying |= state in (ReleaseState.SEALED, ReleaseState.STANDBY)
                if state is None:
                    return
                if state != ReleaseState.SEALED:
                    self.admit(node, request, _CHECK_TIMEOUT, operation_id=operation_id)
                    self.check_again(node, request, _CHECK_TIMEOUT, may_shorten=not operation_id)
                    return
            except RaftError as error:
                if isinstance(error.__cause__, GapError):
                    raise
                if not (is_deploying or _has_leader(node)):
                    return
            THREADS.event().wait(_POLL_INTERVAL)
        raise self.refusal(operation, TimeoutError("the cluster is switching releases, or is busy"))

    def send(
        self, method: Callable[..., Any], request: bytes, timeout: float | None, **options: Any
    ) -> Sent:
        """Pass a request to `call` or `query`, which admit it. Shorten it after a rollback."""
        node, admitted, left = None, request, timeout

        def admit(own: Any, _: bytes, seconds: float | None, **given: Any) -> Any:
            nonlocal node, admitted, left
            node = own
            admitted, left = self.admit(node, request, seconds, **given)
            return admitted, left

        token = HOOK.set((request, admit))
        try:
            return Sent(method(request, timeout=timeout, **options), node, left)
        except TypeError as error:
            shortened = admitted
            if has_not_run(error) and node is not None and not options.get("operation_id"):
                with suppress(RaftError, TimeoutError):
                    shortened = self.check_again(node, admitted, left)
            if shortened == admitted:
                raise
        finally:
            HOOK.reset(token)
        return Sent(method(shortened, timeout=left, **options), node, left)

    def read_result(self, operation: Operation, sent: Sent, *, is_consistent: bool = True) -> Any:
        """Return a call's result. Raise `TypeError` if a newer release has changed its meaning."""
        tree, node, timeout = sent
        result, surprises = operation.inspect_result(tree)
        if surprises <= self._inexact or node is None:
            return result
        answer = self._answers.get(id(node), _UNCONFIRMED)
        release = answer.release if THREADS.monotonic() < answer.expires_at else None
        title = f"{self.schema.root.__name__}.{operation.name} has run, but"
        if release is None:
            try:
                release = self._active_release(node, _deadline(node, timeout), is_consistent)
            except (RaftError, TimeoutError) as error:
                raise ResultTimeoutError(f"{title} checking its result failed: {error}") from error
        self.check_surprises(operation, release, surprises)
        return result

    def check_surprises(
        self, operation: Operation, release: OtherRelease | None, surprises: set[Surprise]
    ) -> None:
        """Raise `TypeError` if a result of this release would be misread."""
        title = f"{self.schema.root.__name__}.{operation.name} has run, but"
        for each in surprises:
            if release is None or release.declares_alike(each):
                # Equal classes omit no field, so that result is from before a switch.
                if each.misfit or release is None:
                    self._inexact.add(each)
            elif release.would_be_misread(each):
                name = (
                    f"{each.owner.__name__}.{each.name}" if each.owner else "the type of the result"
                )
                raise TypeError(
                    f"{title} this process would misread its result, because the cluster's active"
                    f" release has changed {name}. Restart this process with that release's code"
                )

    def _active_release(
        self, node: Any, deadline: Deadline, is_consistent: bool
    ) -> OtherRelease | None:
        """Return the release that answers a node's queries, or None if the node cannot say."""
        has_releases = _release_state(node, deadline) is not None
        reply = _query_release(node, deadline, is_consistent) if has_releases else None
        return OtherRelease(self.schema, self.description, reply["description"]) if reply else None

    def _ask(
        self, node: Any, operation: Operation, deadline: Deadline, is_consistent: bool
    ) -> OtherRelease | None:
        """Return the release that will run a call, or None if any request may be sent."""
        state = _release_state(node, deadline)
        reply = _query_release(node, deadline, is_consistent) if state else None
        if reply is None:
            self._remember(node, _FINAL)
            return None
        release = None
        if reply["description"] != self.description:
            other = OtherRelease(self.schema, self.description, reply["description"])
            release = other if other.may_be_older else None

        # New code answers queries as soon as it has the sealed state, but its switch may still
        # fail. It applies commands only once it is active, or while a new server catches up.
        may_be_catching_up = state == ReleaseState.PENDING and not is_consistent
        if state == ReleaseState.ACTIVE or (reply["has_applied"] and not may_be_catching_up):
            expires_at = THREADS.monotonic() + _REFRESH_INTERVAL
            self._remember(node, _Answer(release, expires_at) if release else _FINAL)
        elif operation.role == "command" and _release_state(node, deadline) == ReleaseState.SEALED:
            raise TimeoutError("the cluster is switching releases. See `raft doctor`")
        return release

    def _remember(self, node: object, answer: _Answer) -> None:
        if id(node) not in self._answers:
            weakref.finalize(node, self._answers.pop, id(node), None).atexit = False
        self._answers[id(node)] = answer

    def refusal(self, operation: Operation, reason: Exception) -> EnqueueTimeoutError:
        """Return the error for a call that was held back."""
        title = f"{self.schema.root.__name__}.{operation.name} was not sent"
        if not isinstance(reason, GapError):
            return EnqueueTimeoutError(f"{title}: {reason}")
        return EnqueueTimeoutError(
            f"{title}, because the cluster's active release lacks {reason}. Try again once this"
            " process and a majority of the nodes run the same code. Do not make this call at"
            " startup or in a health check, where it would stall the deployment. To avoid the wait,"
            " deploy the nodes first, or add a new method in one deployment and use it in the next"
        )


def _deadline(node: Any, timeout: float | None) -> Deadline:
    return node._deadline(timeout) if isinstance(node, RaftClient) else Deadline(THREADS, timeout)


def _has_leader(node: RaftClient) -> bool:
    with suppress(RaftError):
        return bool(node._read(0.0, "leader_with_id")[1])
    return False


def _release_state(node: Any, deadline: Deadline) -> ReleaseState | None:
    """Return the state of the caller's own node, or None if it uses no releases."""
    is_client = isinstance(node, RaftClient)  # whose `stats` takes no timeout
    stats = node._read(deadline.remaining(), "stats") if is_client else node.stats()
    with suppress(ValueError):
        return ReleaseState(stats.get("release_state"))
    return None


def _query_release(node: Any, deadline: Deadline, is_consistent: bool) -> dict[str, Any] | None:
    """Return the answer to `DESCRIBE`, or None from a hand-written machine."""
    left = deadline.remaining()
    try:
        if isinstance(node, RaftClient):  # whose `query` a subclass or a test may have replaced
            reply = node._read(left, "query", DESCRIBE, left, is_consistent)
        else:
            reply = node.query(DESCRIBE, timeout=left, is_consistent=is_consistent)
    except Exception as error:  # a hand-written `query` may raise anything
        if isinstance(error, RaftError | TimeoutError) and not isinstance(error, FSMError):
            raise
        return None
    return reply if type(reply) is dict and {"description", "has_applied"} <= set(reply) else None
