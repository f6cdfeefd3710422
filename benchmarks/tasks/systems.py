"""The systems that the benchmark compares, and where their programs are installed."""

from typing import NamedTuple

WORKLOADS = ("tasks", "steps", "start_many", "latency", "wakeups")


class System(NamedTuple):
    """The requirements of a system, and the workloads that it supports."""

    adapter: str  # a module in `adapters`
    workloads: tuple[str, ...]
    programs: tuple[str, ...] = ()  # the server comes first
    packages: tuple[str, ...] = ()


_COMMON = ("tasks", "steps", "latency")
_POSTGRES = ("postgres", "initdb", "pg_isready")
SYSTEMS = {
    "raft3": System("ours", WORKLOADS),
    "celery": System("celery", _COMMON, ("redis-server",), ("celery", "redis")),
    "dbos": System("dbos", _COMMON, _POSTGRES, ("dbos", "psycopg")),
    "raft1": System("ours", _COMMON),
}
