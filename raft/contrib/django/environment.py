"""Passes Django's settings on to the parts of this library that read the environment."""

from __future__ import annotations

import os

from django.conf import settings

from raft.util.variables import read_variable


def export_settings() -> None:
    """Export the settings RAFT_APP and RAFT_SOCKET, unless the environment already has them."""
    for name in ("RAFT_APP", "RAFT_SOCKET"):
        value = getattr(settings, name, None)
        if value and not read_variable(os.environ, name):
            os.environ[name] = str(value)
