"""Helpers for tests of clients on different versions of the shared parts."""

from raft.shared import (
    SharedMachine,
)

TIMEOUT = 20.0  # seconds


def version_3_machine():
    machine = SharedMachine()
    machine.fsm.newest = 3
    return machine


def active_version(node):
    return node.stats()["fsm_versions"].removeprefix("raft.shared: version ")
