"""Lets `raft recover` run the user's function that builds a node, without starting that node.

Only that function knows the node's stores, state machine and transport. Inside an `intercepted`
block, any call that would start a node or write to its log calls the block's handler instead. The
handler is global to the process, so it also covers nodes that another thread builds.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, NoReturn

from raft.config import Config
from raft.interfaces import FSM, LogStore, SnapshotStore, StableStore, Transport
from raft.types import ServerAddress, ServerID


class Stores(NamedTuple):
    """The open stores of one server."""

    logs: LogStore
    stable: StableStore
    snapshots: SnapshotStore


class NodeArguments(NamedTuple):
    """The arguments that a node would have been started with."""

    config: Config
    fsm: FSM
    storage: Path | Stores  # the data directory of `open_node`, or the stores given to `Raft`
    address: ServerAddress
    members: Mapping[ServerID, ServerAddress]  # as given to `open_node`; empty for `Raft`
    transport: Transport | None  # not closed yet when the handler runs


class Interrupted(SystemExit):
    """Aborts the user's function that builds a node.

    It derives from `SystemExit`, so `except Exception` does not catch it, and it ends a thread
    without a traceback.
    """


Handler = Callable[[NodeArguments | None], None]
"""A callback that receives the node's arguments, or None if the user calls `recover_cluster`."""

_handlers: list[Handler] = []


def is_active() -> bool:
    """Return True inside an `intercepted` block, where no node may start or write to its log."""
    return bool(_handlers)


def interrupt(arguments: NodeArguments | None) -> NoReturn:
    """Call the handler while the stores are still open, then abort the user's function."""
    _handlers[-1](arguments)
    raise Interrupted


@contextmanager
def intercepted(handler: Handler) -> Iterator[None]:
    """Call `handler` instead of starting a node, for the duration of the block."""
    _handlers.append(handler)
    try:
        yield
    except Interrupted:
        pass
    finally:
        _handlers.pop()
