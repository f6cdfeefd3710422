"""Checks and encodes the calls of `start_many`, and splits them into writes."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Set, Sized
from contextlib import contextmanager
from typing import Any, NamedTuple
from uuid import UUID

from raft.encoding.values import digest_value
from raft.errors import InvalidConfigError, NotAppliedError, OperationIDError, OutcomeUnknownError
from raft.sessions import _check_id
from raft.shared.client.conversions import check_unambiguous, string_value
from raft.shared.fsm.run_commands import MAX_STARTS

_MAX_WRITE_BYTES = 512 << 10  # of the ids and arguments in one write


class Call(NamedTuple):
    """An encoded call of a durable function."""

    id: str  # empty for none
    digest: bytes
    data: bytes
    key: str  # empty for none

    def identity(self) -> bytes:
        """Return a digest that tells this call from a run's other calls, including by its key."""
        return digest_value([self.digest, self.key]) if self.key else self.digest

    def with_default_id(self, id: str) -> Call:
        """Give a child an id unless it has one. Such an id stands for its key, too."""
        return self if self.id or not id else self._replace(id=id, digest=self.identity())


def check_id(id: object) -> str:
    """Return the id of a run as text. Raise `ValueError` if it cannot be one."""
    text = _check_text("the id of a run", id)
    check_unambiguous(text)
    return str(text)


def check_run_key(key: object) -> str:
    """Return the key of a run as text. Raise `ValueError` if it cannot be one."""
    return string_value(_check_text("the key of a run", key))


def _check_text(what: str, value: object) -> str:
    text = str(value) if type(value) is int else value
    if not isinstance(text, str):
        advice = ". Convert it with str(...)" if isinstance(text, UUID) else ""
        raise ValueError(
            f"{what} must be a string or an integer, not {type(text).__name__}{advice}"
        )
    _check_id(what, text)
    return text


def id_conflict(function: str, id: str) -> OperationIDError:
    """Return the error for an id that belongs to a call with other arguments."""
    return OperationIDError(
        f"{function} was already started with the id {id!r} and other arguments:"
        " use a different id for each call"
    )


def pack_calls(
    function: str,
    calls: object,
    ids: object,
    keys: object,
    pack: Callable[[Any], tuple[bytes, bytes]],
) -> list[Call]:
    """Encode all calls with `pack`, which returns data and a digest. Raise if any is invalid."""
    arguments = _iterable(calls, "calls", "a list of tuples, such as [(1, 'a'), (2, 'b')]")
    # Encode each call as it is yielded, because a generator may reuse its list or dict.
    encoded = [_pack_call(args, position, pack) for position, args in enumerate(arguments)]
    all_ids = _one_for_each_call("id", ids, calls, len(encoded))
    all_keys = _one_for_each_call("key", keys, calls, len(encoded))
    packed: list[Call] = []
    digests: dict[str, bytes] = {}
    for id, key, (data, digest) in zip(all_ids, all_keys, encoded, strict=True):
        if id and digests.setdefault(id, digest) != digest:
            raise OperationIDError(
                f"two calls of {function} have the id {id!r} and different arguments:"
                " use a different id for each call"
            )
        packed.append(Call(id, digest, data, key))
    return packed


def _pack_call(
    args: object, position: int, pack: Callable[[Any], tuple[bytes, bytes]]
) -> tuple[bytes, bytes]:
    if not isinstance(args, tuple):
        raise TypeError(
            f"each call must be a tuple of arguments, but calls[{position}] is"
            f" {args!r:.100}. For one argument, write [(each,) for each in values]"
        )
    try:
        return pack(tuple(args))
    except (TypeError, ValueError) as error:
        error.add_note(f"This is calls[{position}] of start_many(). No run was started.")
        raise


def _one_for_each_call(noun: str, values: object, calls: object, count: int) -> list[str]:
    """Return the checked ids or keys. They are all empty if `values` is None."""
    if values is None:
        return [""] * count
    if isinstance(values, Set) or isinstance(calls, Set):
        raise TypeError(f"{noun}s are paired with calls in order, so pass lists instead of sets")
    given = list(_iterable(values, f"{noun}s", f"a list with one {noun} for each call"))
    if len(given) != count:
        raise InvalidConfigError(
            f"start_many() needs one {noun} for each call, but got {len(given)} {noun}s for"
            f" {count} calls"
        )
    return list(map(check_id if noun == "id" else check_run_key, given))


def _iterable(values: object, name: str, expected: str) -> Iterable[Any]:
    if not isinstance(values, Iterable) or isinstance(values, (str, bytes, Mapping)):
        raise TypeError(f"{name} must be {expected}, not {values!r:.100}")
    return values


def split_calls(calls: Iterable[Call]) -> Iterator[list[Call]]:
    """Yield the calls in order, in lists that each fit into one write."""
    batch: list[Call] = []
    size = 0
    for call in calls:
        call_size = len(call.id) + len(call.data) + len(call.key)
        if batch and (len(batch) == MAX_STARTS or size + call_size > _MAX_WRITE_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(call)
        size += call_size
    if batch:
        yield batch


@contextmanager
def reporting_progress(calls: list[Call], started: Sized) -> Iterator[None]:
    """Make an error in the block say how many of the calls had been started before it."""
    try:
        yield
    except Exception as error:
        if not len(started):
            raise
        progress = f"start_many() had started the first {len(started):,} of {len(calls):,} calls"
        if isinstance(error, NotAppliedError) and not calls[0].id:
            # `NotAppliedError` would tell the caller that a retry is safe.
            raise OutcomeUnknownError(
                f"{progress}, and a retry would start those again unless you pass ids: {error}"
            ) from error
        error.add_note(f"{progress}.")
        raise
