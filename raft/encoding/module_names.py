"""The names under which stored errors know moved modules.

Stored results and records of steps contain these names, and servers compare hashes of them.
"""

FORMER_MODULE_NAMES = {
    "raft.contrib.cache_base": "raft.contrib.caches",
    "raft.ipc.connection": "raft.serving.link",
    "raft.shared.client.connection": "raft.shared.parts",
    "raft.shared.client.lease": "raft.shared.holds",
    "raft.shared.client.validation": "raft.shared.checks",
    "raft.shared.durable.handles": "raft.shared.handles",
    "raft.shared.durable.replay.execution": "raft.shared.attempts",
    "raft.shared.durable.results": "raft.shared.results",
    "raft.shared.durable.values.models": "raft.shared.durable.models",
    "raft.shared.durable.worker.schedules": "raft.shared.durable.schedules",
    "raft.shared.fsm.machine": "raft.shared.table",
    "raft.shared.fsm.watches": "raft.shared.history",
}
CURRENT_MODULE_NAMES = {former: current for current, former in FORMER_MODULE_NAMES.items()}
