"""A log store whose writes a test can stall or fail."""

import threading
from collections.abc import Sequence

from raft import Log
from raft.stores import InmemStore
from tests.integration.cluster.helpers import WAIT_TIMEOUT


class WilfulStore(InmemStore):
    """Holds writes of entries up while `free` is not set, then fails them if told to."""

    def __init__(self) -> None:
        super().__init__()
        self.free = threading.Event()
        self.free.set()
        self.fails = False
        self.probes_fail = False

    def _obey(self) -> None:
        self.free.wait(WAIT_TIMEOUT)
        if self.fails:
            raise OSError("disk on fire")

    def store_logs(self, logs: Sequence[Log]) -> None:
        self._obey()
        super().store_logs(logs)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        self._obey()
        super().replace_suffix(first, logs)

    def set(self, key: bytes, value: bytes) -> None:
        if self.probes_fail:
            raise OSError("disk still on fire")
        super().set(key, value)
