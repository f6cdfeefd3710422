"""Detects an inner command, one that another command calls, that raises after a change.

An inner command cannot be undone alone, because its caller may be iterating over a dict that the
undo would refill. So the outer command fails as a whole. The proof only chooses the inner calls to
check. A second run of the outer command compares the state around them, and that alone decides.
"""

from collections.abc import Callable
from typing import Any

from raft.state import monitor
from raft.state.checkpoint import Checkpoint
from raft.state.schema import Schema
from raft.state.writes import Proof


class InnerCalls:
    """The inner calls in the first run of a command. FSM thread only."""

    proof: Proof
    suspects: set[int] | None = None  # the numbers of the calls that have raised without a proof
    _count = 0

    def run[R](
        self,
        function: Callable[..., R],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        may_be_caught: bool,
    ) -> R:
        """Call an inner command. `args` begins with its machine.

        A call that is not caught ends the outer command, so it needs no observation of its own. If
        it is caught after all, as by `hasattr`, it is a suspect.
        """
        self._count = number = self._count + 1
        if may_be_caught:
            outer = monitor.switch_to(inner := monitor.Observation())
            outer.may_mute = False  # muted code would hide the writes of the next inner command
            if outer.muted:
                Proof.unmute(outer)
            version = Proof.version
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            self.suspects = suspects = self.suspects or set()
            suspects.add(number)  # first, because the proof may hit the recursion limit
            if may_be_caught and self.proof.is_refusal(error, function, inner, version):
                suspects.remove(number)
            raise
        finally:
            if may_be_caught:
                monitor.return_to(outer, inner)


class CheckedCalls(InnerCalls):
    """The inner calls in the second run, which takes a checkpoint before each suspect."""

    def __init__(self, schema: Schema, machine: object, suspects: set[int]) -> None:
        self._schema, self._machine, self._checked = schema, machine, suspects
        self._failures: list[tuple[str, BaseException]] = []
        # An argument may be stored later, like a record that the caller has popped and puts back.
        self._changed_arguments: list[tuple[object, tuple[str, BaseException]]] = []

    def run[R](
        self,
        function: Callable[..., R],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        may_be_caught: bool,
    ) -> R:
        """Call an inner command, and record what it has changed if it raises."""
        self._count += 1
        if self._count not in self._checked or self._failures:
            return function(*args, **kwargs)
        state = Checkpoint(self._schema, self._machine)
        arguments = Checkpoint(self._schema, (*args[1:], *kwargs.values()))
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            failure = getattr(function, "__name__", "?"), error
            if any(True for _ in state.changed_objects()):
                self._failures.append(failure)
            self._changed_arguments += ((each, failure) for each in arguments.changed_objects())
            raise

    def check(self, name: str) -> None:
        """Raise `RuntimeError` if the outer command, `name`, has kept a change of a failed call."""
        failure = next(iter(self._failures), None)
        if not failure and self._changed_arguments:
            stored = Checkpoint(self._schema, self._machine).object_ids()
            failure = next((i for each, i in self._changed_arguments if id(each) in stored), None)
        if failure:
            inner, error = failure
            raise RuntimeError(
                f"`{name}` was undone as a whole, because it caught a {type(error).__name__} that"
                f" the command `{inner}` raised after a change. Make `{inner}` validate before its"
                " first change, or send each call as a command of its own"
            ) from error
