"""The settings and timeouts that the benchmark shares with its workers and producers."""

from dataclasses import dataclass, field

from benchmarks.harness.processes import BenchmarkError as BenchmarkError

STEPS = 5
CALLERS = 16
BATCH_SIZE = 100  # tasks in one call of `start_many`
MAX_TASKS = 1 << 22  # in one turn

# These files are in the folder of a turn, which is the working directory of all its processes.
EXECUTIONS_FILE = "executions"
FIGURES_FILE = "figures.json"


@dataclass
class Settings:
    """The description of one turn. Workers and the producer get it as a JSON argument."""

    system: str
    workloads: list[str]
    seconds: float
    workers: int
    threads: int
    checkout: str = ""  # empty for a peer
    addresses: list[str] = field(default_factory=list)  # of the servers
    pids: dict[str, list[int]] = field(default_factory=dict)  # by role
