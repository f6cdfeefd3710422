"""Passes Django's settings on to the parts of this library that read the environment."""

from __future__ import annotations

import os
from datetime import timedelta

from django.conf import settings

from raft.ipc.isolation import GUARDED_VARIABLE
from raft.util.variables import SERVICE_VARIABLES, read_variable


def export_settings() -> None:
    """Export each setting that is named like a variable, unless the environment already has it.

    Other RAFT_ settings are the application's own, and must not reach its child processes.
    """
    for name in SERVICE_VARIABLES:
        text = _as_text(getattr(settings, name, None), " " if name == "RAFT_CONFIG" else ",")
        if text and not read_variable(os.environ, name):
            os.environ[name] = text
    test_node = read_variable(os.environ, "RAFT_TEST_SOCKET")
    if test_node and test_node == os.environ.get("RAFT_SOCKET") and GUARDED_VARIABLE in os.environ:
        settings.RAFT_SOCKET = test_node  # this is a child process of a test with a fresh node


def _as_text(value: object, separator: str) -> str:
    """Return a setting as a variable. Its reader validates it, so that `migrate` never fails."""
    if value is None or isinstance(value, bool):
        return "<True>" if value else ""  # a plain True would pass for the name of a release
    if isinstance(value, bytes):  # such as the output of `git rev-parse`
        return os.fsdecode(value)
    if isinstance(value, dict):
        value = [f"{key}={each}" for key, each in value.items()]
    if isinstance(value, list | tuple | set | frozenset):
        return separator.join(map(str, value))
    return str(value.total_seconds() if isinstance(value, timedelta) else value)
