"""Lets a node start in the middle of a test, as if it had started before the test."""

import builtins
import json
import logging
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raft import runtime

_OFTEN_PATCHED = (builtins, json, os, os.path, Path, shutil, runtime)  # freezegun patches `runtime`


class LaterPatches:
    """The replacements of file and clock functions that this thread makes from now on."""

    def __init__(self) -> None:
        self._thread = threading.current_thread()
        self._originals = [(owner, dict(vars(owner))) for owner in _OFTEN_PATCHED]

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Undo the patches during the block, and keep routine messages out of the test's log."""
        with ExitStack() as undo:
            # On another thread, the test could end a patch meanwhile, which would then come back.
            if threading.current_thread() is self._thread:
                undo.callback(logging.disable, disabled := logging.root.manager.disable)
                logging.disable(max(disabled, logging.INFO))
                for owner, originals in self._originals:
                    for name, original in originals.items():
                        if (patch := vars(owner).get(name, original)) is not original:
                            undo.callback(setattr, owner, name, patch)
                            setattr(owner, name, original)
            yield
