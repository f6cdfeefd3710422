"""Check whether a history of client operations is linearizable.

A history is linearizable if each operation appears to take effect atomically at some point between
its call and its return. This is the algorithm of Wing and Gong ("Testing and Verifying Concurrent
Objects", 1993), with Lowe's memoization of visited configurations ("Testing for Linearizability",
2016). Each key is an independent register, and is checked separately.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

_CONTEXT_OPERATIONS = 12  # number of preceding operations to show in a violation report
_MAX_STEPS = 5_000_000  # search steps allowed per key; roughly one minute


class Kind(Enum):
    """The type of an operation on a register. Every register starts with the value None."""

    READ = "read"
    WRITE = "write"
    CAS = "cas"


@dataclass(frozen=True, slots=True)
class Operation:
    """One client operation in a history.

    `called` and `returned` are timestamps, in any unit, from a clock that all clients share.
    `returned` is None if the outcome is unknown. Leave out of the history any operation that
    definitely had no effect, and any read that got no response.
    """

    client: int
    key: str
    kind: Kind
    called: int
    returned: int | None
    value: Any = None
    """The value that a read returned, or that a write or compare-and-set writes."""
    expected: Any = None
    """The value that a compare-and-set expects the register to hold."""
    swapped: bool = False
    """Whether the compare-and-set reported success."""

    def __str__(self) -> str:
        what = repr(self.value)
        if self.kind is Kind.CAS:
            result = "?" if self.returned is None else self.swapped
            what = f"{self.expected!r} -> {what}: {result}"
        end = "open" if self.returned is None else str(self.returned)
        return f"[{self.called}, {end}] client {self.client} {self.kind.value} {self.key} {what}"

    def step(self, state: Any) -> tuple[bool, Any]:
        """Apply this operation to a register that holds `state`.

        Return whether the observed result is consistent with `state`, and the new state.
        """
        if self.kind is Kind.READ:
            return state == self.value, state
        if self.kind is Kind.WRITE:
            return True, self.value
        swaps = state == self.expected
        fits = self.returned is None or swaps == self.swapped
        return fits, self.value if swaps else state


class UndecidedError(Exception):
    """The history is too complex to check. Use fewer operations per key, or less concurrency."""


def violations(history: Iterable[Operation]) -> list[str]:
    """Return a report for each key whose history is not linearizable, or an empty list.

    Raises `UndecidedError` if the search exceeds its step limit.
    """
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    reports = []
    for key in sorted(by_key):
        blamed = _Search(by_key[key]).run()
        if blamed is not None:
            reports.append(_describe_violation(key, by_key[key], blamed))
    return reports


def _describe_violation(key: str, operations: Sequence[Operation], blamed: Operation) -> str:
    ordered = sorted(operations, key=lambda operation: operation.called)
    position = ordered.index(blamed)
    near = ordered[max(0, position - _CONTEXT_OPERATIONS) : position + _CONTEXT_OPERATIONS // 2]
    lines = "\n".join(f"  {'>' if o is blamed else ' '} {o}" for o in near)
    return f"key {key} is not linearizable: no order explains the marked result\n{lines}"


class _Event:
    """The call or return of an operation, as a node in a doubly linked list."""

    __slots__ = ("after", "before", "is_call", "number", "return_event")

    def __init__(self, number: int, *, is_call: bool) -> None:
        self.number = number
        self.is_call = is_call
        self.before: _Event | None = None
        self.after: _Event | None = None
        # The matching return event; None if the outcome is unknown.
        self.return_event: _Event | None = None

    def unlink(self) -> None:
        assert self.before is not None
        self.before.after = self.after
        if self.after is not None:
            self.after.before = self.before

    def relink(self) -> None:
        assert self.before is not None
        self.before.after = self
        if self.after is not None:
            self.after.before = self


class _Search:
    """A memoized depth-first search for a linearization of one key's operations."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._operations = operations
        self._completed_count = sum(o.returned is not None for o in operations)
        self._head = self._build_event_list()
        # For each value, bitmasks of the operations that could observe that the register holds the
        # value (`_observers_of_value`), or that it does not (`_failed_cas_by_value`).
        self._observers_of_value: defaultdict[Any, int] = defaultdict(int)
        self._failed_cas_by_value: defaultdict[Any, int] = defaultdict(int)
        for number, operation in enumerate(operations):
            if operation.kind is Kind.READ:
                self._observers_of_value[operation.value] |= 1 << number
            elif operation.kind is Kind.CAS:
                is_miss = operation.returned is not None and not operation.swapped
                masks = self._failed_cas_by_value if is_miss else self._observers_of_value
                masks[operation.expected] |= 1 << number

    def _build_event_list(self) -> _Event:
        """Link the events in time order, and return the list head. Calls sort first in a tie."""
        moments: list[tuple[int, bool, int, _Event]] = []
        for number, operation in enumerate(self._operations):
            call = _Event(number, is_call=True)
            moments.append((operation.called, False, number, call))
            if operation.returned is not None:
                call.return_event = _Event(number, is_call=False)
                moments.append((operation.returned, True, number, call.return_event))
        head = last = _Event(-1, is_call=False)
        for *_, event in sorted(moments, key=lambda moment: moment[:3]):
            last.after, event.before = event, last
            last = event
        return head

    def run(self) -> Operation | None:
        """Return None if the history is linearizable, or else the operation to blame."""
        placed = 0  # bitmask of the operations linearized so far
        state: Any = None
        tried: set[tuple[int, Any]] = set()
        path: list[tuple[_Event, Any, int]] = []
        left = self._completed_count
        deepest, blamed = left + 1, None
        event = self._head.after
        for _ in range(_MAX_STEPS):
            if left == 0:
                return None
            assert event is not None
            operation = self._operations[event.number]
            if event.is_call:
                point = self._try_linearize(operation, event.number, placed, state)
                if point is None or point in tried:
                    event = event.after
                    continue
                tried.add(point)
                path.append((event, state, left))
                placed, state = point
                left -= operation.returned is not None
                self._unlink_operation(event)
                event = self._head.after
                continue
            # This operation returned before it could be linearized, so backtrack.
            if left < deepest:
                deepest, blamed = left, operation
            if not path:
                return blamed
            event, state, left = path.pop()
            placed &= ~(1 << event.number)
            self._relink_operation(event)
            event = event.after
        raise UndecidedError(
            f"key {self._operations[0].key}: undecided after {_MAX_STEPS} steps,"
            f" {len(self._operations)} operations, {len(self._operations) - self._completed_count}"
            " open"
        )

    def _try_linearize(
        self, operation: Operation, number: int, placed: int, state: Any
    ) -> tuple[int, Any] | None:
        """Linearize `operation` next, and return the resulting (bitmask, register state) pair.

        Return None if the operation's result contradicts `state`. Also return None for an operation
        with an unknown outcome whose effect no remaining operation could observe, because the
        search can assume that it never happened.
        """
        fits, after = operation.step(state)
        if not fits:
            return None
        if operation.returned is None:
            observers = self._observers_of_value[after] | self._failed_cas_by_value[state]
            if after == state or not observers & ~placed & ~(1 << number):
                return None
        return placed | 1 << number, after

    @staticmethod
    def _unlink_operation(call: _Event) -> None:
        call.unlink()
        if call.return_event is not None:
            call.return_event.unlink()

    @staticmethod
    def _relink_operation(call: _Event) -> None:
        if call.return_event is not None:
            call.return_event.relink()
        call.relink()
