"""A node or a caller that measures itself. The arguments are its role and its pipe's descriptor."""

import runpy
import sys
import threading
import time
from collections import Counter
from multiprocessing.connection import Connection
from threading import get_ident
from types import CodeType

import raft
from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import TIMEOUT, BenchmarkError

_TOOL = sys.monitoring.PROFILER_ID
_COMMAND = b"v" * 100
_MAINTENANCE_DELAY = "_MAINTENANCE_DELAY"


class Probe:
    """Counts the bytecodes and the calls of Python functions in all threads of this process."""

    def library(self) -> str:
        return raft.__file__

    def processor_time(self) -> float:
        return time.process_time()

    def begin_count(self) -> None:
        self._bytecodes = bytecodes = Counter[tuple[int, str, str]]()
        self._calls = calls = Counter[tuple[int, str, str]]()

        def on_instruction(code: CodeType, _: int) -> None:
            bytecodes[get_ident(), code.co_filename, code.co_qualname] += 1

        def on_call(code: CodeType, _: int) -> None:
            calls[get_ident(), code.co_filename, code.co_qualname] += 1

        monitoring, events = sys.monitoring, sys.monitoring.events
        monitoring.use_tool_id(_TOOL, "benchmark")
        monitoring.register_callback(_TOOL, events.INSTRUCTION, on_instruction)
        monitoring.register_callback(_TOOL, events.PY_START, on_call)
        monitoring.set_events(_TOOL, events.INSTRUCTION | events.PY_START)

    def end_count(self) -> list[tuple[str, str, str, int, int]]:
        """Return the thread, the file, the name, the bytecodes and the calls of each function."""
        sys.monitoring.set_events(_TOOL, 0)
        names = {each.ident: each.name for each in threading.enumerate()}
        return [
            (names.get(key[0], "ended"), key[1], key[2], count, self._calls[key])
            for key, count in self._bytecodes.copy().items()
        ]


class Node(Probe):
    """The probe of a `raft serve`."""

    def begin_count(self) -> None:
        # The store's maintenance follows a write after a short delay, and covers all writes until
        # then. A counted write is so slow that each would get its own. The constant is found by its
        # name, because its module differs between checkouts.
        modules = [each for name, each in sys.modules.copy().items() if name.startswith("raft.")]
        owners = [each for each in modules if _MAINTENANCE_DELAY in vars(each)]
        if not owners:
            raise BenchmarkError(f"no module of the library has {_MAINTENANCE_DELAY}")
        for module in owners:
            setattr(module, _MAINTENANCE_DELAY, 3600.0)
        super().begin_count()


class Caller(Probe):
    """A `RaftClient` that waits for each result before its next write."""

    def find_leader(self, socket: str) -> str:
        with raft.RaftClient(socket) as client:
            return client.wait_for_leader(TIMEOUT)[1]

    def connect(self, socket: str) -> None:
        self._client, self._writes = raft.RaftClient(socket), 0

    def write(self, count: int) -> None:
        for _ in range(count):
            self._client.call(_COMMAND, TIMEOUT)
        self._writes += count

    def check_writes(self) -> None:
        if (applied := self._client.query(b"", TIMEOUT)) != self._writes:
            raise BenchmarkError(f"{applied} of {self._writes} writes were applied")


if __name__ == "__main__":
    role, pipe = sys.argv[1], Connection(int(sys.argv[2]))
    if role == "caller":
        serve(Caller(), pipe)
    else:
        threading.Thread(target=serve, args=(Node(), pipe), name="probe", daemon=True).start()
        sys.argv[1:] = ["serve"]
        runpy.run_module("raft", run_name="__main__", alter_sys=True)
