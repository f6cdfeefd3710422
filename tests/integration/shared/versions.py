"""Helpers for tests of clients on different versions of the shared parts."""

TIMEOUT = 20.0  # seconds


def active_version(node):
    return node.stats()["fsm_versions"].removeprefix("raft.shared: version ")
