"""Finds the threads and long polls of pending asyncio calls."""

import threading


def threads(name):
    return [each for each in threading.enumerate() if each.name == f"raft-shared-{name}"]


def long_polls(machine):
    """Return the number of long polls that are waiting in the node."""
    return len(waiting_polls(machine))


def waiting_polls(machine):
    table = machine._table
    groups = list(table.run_queries._result_waiters.values())
    for prefixes in list(table.keyspace.history._watchers.values()):
        groups += list(prefixes.values())
    return [future for group in groups for future in list(group) if not future.done()]
