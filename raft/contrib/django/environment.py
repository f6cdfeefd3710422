"""Passes Django's settings on to the parts of this library that read the environment."""

from __future__ import annotations

import os

from django.conf import settings

from raft.ipc.isolation import GUARDED_VARIABLE
from raft.util.variables import read_variable


def export_settings() -> None:
    """Export RAFT_APP, RAFT_SOCKET and RAFT_CONFIG, unless the environment already has them."""
    for name, joint in (("RAFT_APP", ","), ("RAFT_SOCKET", ","), ("RAFT_CONFIG", " ")):
        value = getattr(settings, name, None)
        if isinstance(value, dict):
            value = [f"{key}={each}" for key, each in value.items()]
        if value and not read_variable(os.environ, name):
            os.environ[name] = joint.join(value) if isinstance(value, list | tuple) else str(value)
    test_node = read_variable(os.environ, "RAFT_TEST_SOCKET")
    if test_node and test_node == os.environ.get("RAFT_SOCKET") and GUARDED_VARIABLE in os.environ:
        settings.RAFT_SOCKET = test_node  # this is a child process of a test with a fresh node
