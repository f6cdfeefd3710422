"""A decorator that undoes the changes of a dataclass's command if the command raises.

It copies the whole state for each command, which takes longer than a snapshot. So use it only for a
small state, and otherwise validate before the first change.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from functools import wraps

from raft.state import StateMachine, command


def atomic[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Restore the machine's fields if `method` raises. Put this below `@command`."""

    @wraps(method)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        machine = args[0]
        saved = deepcopy(vars(machine), {id(machine): machine})
        try:
            return method(*args, **kwargs)
        except Exception:
            vars(machine).update(saved)
            raise

    return run


@dataclass
class Bank(StateMachine):
    """Accounts and their balances."""

    balances: dict[str, int] = field(default_factory=dict)

    @command
    @atomic
    def transfer(self, sender: str, receiver: str, amount: int) -> None:
        """Move money. Without the decorator, a transfer to an unknown account would lose it."""
        self.balances[sender] -= amount
        self.balances[receiver] += amount
