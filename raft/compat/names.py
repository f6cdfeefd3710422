"""Module names of 0.1.0 that are visible outside the process.

Stored errors, pickles and log records name a module, so these names never change.
"""

import sys

FORMER = {
    "raft.contrib.cache_base": "raft.contrib.caches",
    "raft.service.dead_servers": "raft.dead_servers",
    "raft.engine.snapshotting.writer": "raft.engine.fsm.writing",
    "raft.engine.lifecycle.startup": "raft.engine.lifecycle.start_up",
    "raft.util.files": "raft.files",
    "raft.ipc.connection": "raft.serving.link",
    "raft.ipc.io_loop": "raft.serving.switchboard",
    "raft.shared.durable.execution": "raft.shared.attempts",
    "raft.shared.client.validation": "raft.shared.checks",
    "raft.shared.durable.handles": "raft.shared.handles",
    "raft.shared.fsm.watches": "raft.shared.history",
    "raft.shared.client.lease": "raft.shared.holds",
    "raft.shared.client.connection": "raft.shared.parts",
    "raft.shared.durable.results": "raft.shared.results",
    "raft.shared.fsm.machine": "raft.shared.table",
    "raft.shared.durable.workers": "raft.shared.workers",
    "raftsqlite.locking": "raftsqlite.guard",
    "raftsqlite.high_water_mark": "raftsqlite.mark",
}
"""The name in 0.1.0, by the current name."""

CURRENT = {former: current for current, former in FORMER.items()}

# These defined public classes, so programs and pickles may import them.
_IMPORTABLE = (
    "raft.shared.handles",
    "raft.shared.history",
    "raft.shared.results",
    "raft.shared.table",
)


def keep_importable() -> None:
    """Make the former paths of `raft.shared` importable. Call it after importing their modules."""
    for former in _IMPORTABLE:
        package, _, name = former.rpartition(".")
        sys.modules[former] = sys.modules[CURRENT[former]]
        setattr(sys.modules[package], name, sys.modules[former])
