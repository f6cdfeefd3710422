"""Three servers, a reading process on each host, a writing process, and their measurements."""

import shutil
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

from benchmarks.harness.figures import Figures
from benchmarks.harness.installation import Installation
from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import BenchmarkError, Processes, wait_for
from benchmarks.harness.procfs import family_usage
from benchmarks.web.servers import Servers
from benchmarks.web.settings import HOSTS, OURS, SYSTEMS, Settings

WRITER_THREADS = (1, 8)
_CHURN_SAMPLES = 5


class _Caller:
    """The handle of a process that runs `caller.py`."""

    def __init__(self, processes: Processes, python: str, settings: Settings, host: int) -> None:
        self.pipe, far_end = Pipe()
        with far_end:
            command = [python, "-m", "benchmarks.watch.caller", str(host), str(far_end.fileno())]
            variables = settings.to_environment()
            self.pid = processes.spawn(
                "callers", command, variables, pass_fds=[far_end.fileno()]
            ).pid

    def call(self, *request: object) -> Any:
        self.pipe.send(request)
        return receive_result(self.pipe)


class Cluster:
    """The writer is on one follower. A lone watcher is on the other, and many are on all hosts."""

    def __init__(
        self, settings: Settings, processes: Processes, installation: Installation, watchers: int
    ) -> None:
        servers = Servers(settings, processes, installation, prefix=())
        servers.start()
        python = installation.python(SYSTEMS[settings.system].packages)
        self._nodes = [each.pid for each in servers.by_host]
        self._readers = [_Caller(processes, python, settings, host) for host in range(HOSTS)]
        self._followers = self._find_followers()
        self._writer = _Caller(processes, python, settings, self._followers[0])
        self._watcher = self._readers[self._followers[1]]
        self._keys = [f"key/{number}" for number in range(watchers)]
        if settings.system == OURS:
            self._writer.call("fill", self._keys)

    def _find_followers(self) -> list[int]:
        return [host for host, each in enumerate(self._readers) if not each.call("is_at_leader")]

    def check_leader(self) -> None:
        if self._find_followers() != self._followers:
            raise BenchmarkError("the leader has changed during the measurements")

    def delay(self, writes: int) -> Figures:
        """Return the median milliseconds from a write's start to its end, and to the watcher."""
        self._watcher.call("subscribe")
        self._watcher.pipe.send(("arrivals", writes))
        starts, ends = zip(*self._writer.call("timed_writes", writes), strict=True)
        arrivals = receive_result(self._watcher.pipe)
        return {
            name: 1e3
            * statistics.median(at - start for start, at in zip(starts, times, strict=True))
            for name, times in (("write", ends), ("watcher", arrivals))
        }

    def reads(self, seconds: float) -> Figures:
        return dict(self._watcher.call("read_times", seconds))

    def writes(self, seconds: float) -> Figures:
        """Return writes per second. The baseline is the mean of one before and one after."""

        def rates(name: str, keys: list[str], seconds: float) -> Figures:
            return {
                f"{name} {threads}": self._writer.call("write_rate", keys, threads, seconds)
                for threads in WRITER_THREADS
            }

        before = rates("alone", self._keys, seconds / 2)
        with self._reading(is_polling=False):
            figures = rates("unwatched", ["other"], seconds) | rates("watched", self._keys, seconds)
            wait_for(lambda: max(self._results()) > 1, "a change to reach a watcher")
        after = rates("alone", self._keys, seconds / 2)
        return figures | {name: (before[name] + after[name]) / 2 for name in before}

    def idle(self, seconds: float) -> Figures:
        """Return the percent of a core that the nodes and readers use without writes."""
        nobody = self._cpu_percent(seconds / 4)
        with self._reading(is_polling=False):
            watching = self._cpu_percent(seconds)
        with self._reading(is_polling=True):
            began, before = time.monotonic(), sum(self._results())
            polling = self._cpu_percent(seconds / 4)
            polls = (sum(self._results()) - before) / (time.monotonic() - began)
        figures = {"nobody": nobody, "watching": watching, "polling": polling, "polls": polls}
        return figures | {"net watching": watching - nobody, "net polling": polling - nobody}

    def churn(self, watches: int) -> Iterator[str]:
        """Yield lines with the sizes of a client and its node, while watches come and go."""
        node, step = self._nodes[self._followers[1]], watches // _CHURN_SAMPLES
        for sample in range(_CHURN_SAMPLES + 1):
            if sample:
                self._watcher.call("churn", step)
            sizes = f"client {_size(self._watcher.pid)}; node {_size(node)}"
            yield f"{sample * step:7,} watches: {sizes}"

    @contextmanager
    def _reading(self, *, is_polling: bool) -> Iterator[None]:
        for host, reader in enumerate(self._readers):
            reader.call("start_readers", self._keys[host::HOSTS], is_polling)
        wait_for(lambda: all(self._results()), "the first result of every reader")
        yield
        for reader in self._readers:
            reader.call("stop_readers")

    def _results(self) -> list[int]:
        return [count for reader in self._readers for count in reader.call("results")]

    def _cpu_percent(self, seconds: float) -> float:
        pids = self._nodes + [reader.pid for reader in self._readers]

        def sample() -> tuple[float, float]:
            return time.monotonic(), sum(family_usage(pid, ignored="").seconds for pid in pids)

        began, before = sample()
        time.sleep(seconds)
        ended, after = sample()
        return 100 * (after - before) / (ended - began)


def _size(pid: int) -> str:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    status = dict(line.split(":", 1) for line in lines)
    return f"{int(status['VmRSS'].split()[0]) / 1024:.1f} MiB, {int(status['Threads'])} threads"


@contextmanager
def running(settings: Settings, installation: Installation, watchers: int) -> Iterator[Cluster]:
    """Run a cluster. Its folder remains only after a failure."""
    processes = Processes("bench-watch-", settings.checkout)
    settings.folder = str(processes.folder)
    try:
        yield Cluster(settings, processes, installation, watchers)
    except BenchmarkError as error:
        error.add_note(f"The logs of {settings.system} are in {processes.folder}")
        raise
    finally:
        processes.stop()
    shutil.rmtree(processes.folder)
