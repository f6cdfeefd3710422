"""The released names of moved modules, where those names are visible outside the process.

Stored errors, pickles and log records contain module names, so these names must never change.
"""

import sys

FORMER_MODULE_NAMES = {
    "raft.contrib.cache_base": "raft.contrib.caches",
    "raft.service.dead_servers": "raft.dead_servers",
    "raft.engine.snapshotting.writer": "raft.engine.fsm.writing",
    "raft.engine.lifecycle.startup": "raft.engine.lifecycle.start_up",
    "raft.util.files": "raft.files",
    "raft.ipc.connection": "raft.serving.link",
    "raft.ipc.io_loop": "raft.serving.switchboard",
    "raft.shared.durable.replay.execution": "raft.shared.attempts",
    "raft.shared.client.validation": "raft.shared.checks",
    "raft.shared.durable.handles": "raft.shared.handles",
    "raft.shared.fsm.watches": "raft.shared.history",
    "raft.shared.client.lease": "raft.shared.holds",
    "raft.shared.client.connection": "raft.shared.parts",
    "raft.shared.durable.results": "raft.shared.results",
    "raft.shared.fsm.machine": "raft.shared.table",
    "raft.shared.durable.worker.workers": "raft.shared.workers",
    "raftsqlite.locking": "raftsqlite.guard",
    "raftsqlite.high_water_mark": "raftsqlite.mark",
}
"""Maps a module's current name to its name in 0.1.0, or in 0.2.0 if it was new then."""
FORMER_MODULE_NAMES |= {
    f"raft.shared.durable.{path}": f"raft.shared.durable.{path.partition('.')[2]}"
    for path in (
        *("checks.stray_calls", "replay.records", "values.models", "values.rebuilding"),
        *("worker.async_steps", "worker.courier", "worker.scheduler", "worker.schedules"),
    )
}

CURRENT_MODULE_NAMES = {former: current for current, former in FORMER_MODULE_NAMES.items()}

# These modules defined public classes, so applications and pickles may import them by the old name.
_ALIASED_MODULES = (
    "raft.shared.handles",
    "raft.shared.history",
    "raft.shared.results",
    "raft.shared.table",
)


def register_import_aliases() -> None:
    """Register the old `raft.shared` module paths as aliases of the current modules.

    The current modules must already be imported.
    """
    for former in _ALIASED_MODULES:
        package, _, name = former.rpartition(".")
        sys.modules[former] = sys.modules[CURRENT_MODULE_NAMES[former]]
        setattr(sys.modules[package], name, sys.modules[former])
