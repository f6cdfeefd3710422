"""The systems and loads, and the settings that the benchmark shares with its processes."""

import json
import os
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.processes import BenchmarkError

HOSTS = 3
DISTANT_HOST = 1  # with `--distant-follower`. Host 0 then leads, so a lone caller is on this host
CALLERS = 12  # processes; caller n is on host n % HOSTS
LOADS = ("write:1", "write:12x1", "write:3x8", "read:1", "read:12x1", "read:3x8")
OURS = "raft"
MACHINES = ("dataclass", "json")  # for `--machines`

CONSTANT_KEY = b"constant"  # written once, and read by the read loads
STATUS_KEY = b"?"  # this library's state machine answers it with its counters

_VARIABLE = "BENCH_WEB"


class System(NamedTuple):
    """The requirements of a system."""

    programs: tuple[str, ...] = ()  # the server comes first
    packages: tuple[str, ...] = ()


SYSTEMS = {
    OURS: System(),
    "etcd": System(("etcd", "etcdctl"), ("etcd-sdk-python", "grpcio", "protobuf")),
    "postgres": System(("postgres", "initdb", "psql"), ("psycopg",)),
    "redis": System(("redis-server", "redis-cli"), ("redis", "hiredis")),
}


class Load(NamedTuple):
    """An operation, and the processes and threads that call it."""

    operation: str
    processes: int
    threads: int  # in each process

    @classmethod
    def parse(cls, text: str) -> Load:
        """Parse a load such as `write:1` or `read:3x8`, or raise `ValueError`."""
        match = re.fullmatch(r"(write|read):([1-9]\d*)(?:x([1-9]\d*))?", text)
        if not match or int(match[2]) > CALLERS:
            raise ValueError(
                f"expected a load such as write:1 or read:3x8, with at most {CALLERS} processes,"
                f" but found {text!r}"
            )
        return cls(match[1], int(match[2]), int(match[3] or 1))


@dataclass
class Settings:
    """The description of one turn. Nodes and callers get it in an environment variable."""

    system: str
    checkout: str = ""  # empty for a peer
    pause: float = 0.0  # mean seconds between two calls of a thread
    net_delay: float = 0.0  # seconds for a round trip between nodes
    has_distant_follower: bool = False  # if so, only the links of DISTANT_HOST are delayed
    machine: str = ""  # one of MACHINES, in place of the one in node.py
    folder: str = ""
    addresses: list[str] = field(default_factory=list)  # where the servers listen
    relays: list[str] = field(default_factory=list)  # where the nodes reach each other, if delayed

    def to_environment(self) -> dict[str, str]:
        return {_VARIABLE: json.dumps(asdict(self))}

    @classmethod
    def from_environment(cls) -> Settings:
        return cls(**json.loads(os.environ[_VARIABLE]))

    def socket(self, host: int) -> Path:
        """Return the socket file of a node of this library."""
        return Path(self.folder, f"n{host}.sock")

    def route(self, source: int, target: int) -> str:
        """Return the address at which the node of one host dials that of another."""
        is_near = self.has_distant_follower and DISTANT_HOST not in (source, target)
        return self.relays[target] if self.relays and not is_near else self.addresses[target]

    def check_origin(self, module_file: str) -> None:
        """Raise `BenchmarkError` unless a module of the library is from the measured checkout."""
        if not Path(module_file).is_relative_to(self.checkout):
            raise BenchmarkError(f"expected a module of {self.checkout}, but found {module_file}")


def value_of(number: int) -> bytes:
    """Return a value of 100 bytes."""
    return b"%0100d" % number
