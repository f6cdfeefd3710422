"""Upgrade three hosts from the folders that a release left behind, stopped or killed.

The hosts run `raft serve` with the variables of docs/install.md. The folders of release a start
under release b, as after a deployment, and the others under the name that the nodes derive.
"""

import json
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from examples.ports import free_address
from raft import FileSnapshotStore, RaftClient
from tests.released.nodes import differences, unpack
from tests.released.shop import TIMEOUT
from tests.support.hosts import Host

_NAMES = ("n1", "n2", "n3")
# For each case: how its hosts ended, and their RAFT_RELEASE.
_CASES = {
    "stopped": ("stopped", ""),
    "killed": ("killed", ""),
    "stopped-release": ("stopped", "a"),
    "killed-release": ("killed", "a"),
}
_APPLICATION = """\
from dataclasses import dataclass, field

from raft.state import StateMachine, command, query


@dataclass
class Store(StateMachine):
    orders: list[str] = field(default_factory=list)

    @command
    def order(self, item: str) -> int:
        self.orders.append(item)
        return len(self.orders)

    @query
    def all_orders(self) -> list[str]:
        return list(self.orders)
"""


@contextmanager
def _serving(folder: Path, release: str) -> Iterator[list[Host]]:
    members = ",".join(f"{name}={name}.test:19700" for name in _NAMES)
    # The port is in the recorded log, so each cluster gets a loopback network of its own instead.
    high, low = divmod(int(free_address().rpartition(":")[2]), 256)
    addresses = {f"{name}.test": f"127.{high}.{low}.{i}" for i, name in enumerate(_NAMES, 1)}
    variables = {"RAFT_APP": "store:Store", "SECRET_FILE": "secret", "PYTHONTZPATH": ""}
    variables |= {"ADDRESSES": json.dumps(addresses), "RAFT_RELEASE": release}
    command = ["-P", str(Path(__file__).with_name("serve.py"))]
    with ExitStack() as stack:
        hosts = []
        for name in _NAMES:
            hosts.append(Host(folder, name, members, command=command, **variables))
            stack.callback(hosts[-1].kill)
        yield hosts


def _store(folder: Path, client: RaftClient, **options: Any) -> Any:
    namespace: dict[str, Any] = {}
    exec((folder / "store.py").read_text(), namespace)
    return namespace["Store"].connect(client, timeout=TIMEOUT, **options)


def _await_release(state: str | None, *hosts: Host) -> None:
    for host in hosts:
        host.until(lambda client: client.stats().get("release_state") == state, f"state {state}")


def _write(hosts: list[Host], items: list[str]) -> list[int]:
    """Order each item exactly once, through the hosts in turn. Return the results."""
    results = []
    for number, item in enumerate(items):
        host = hosts[number % len(hosts)]
        with RaftClient(host.address) as client:
            results.append(_store(host.folder, client, operation_id=item).order(item))
    return results


def _read(host: Host) -> list[str]:
    with RaftClient(host.address) as client:
        return _store(host.folder, client).all_orders()


def _record_case(folder: Path, ending: str, release: str) -> list[str]:
    folder.mkdir(parents=True)
    (folder / "store.py").write_text(_APPLICATION)
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text("This secret protects nothing but a test.")
    in_snapshot, in_log = ([f"{place} {i}" for i in range(6)] for place in ("snapshot", "log"))
    with _serving(folder, release) as hosts:
        _await_release("active", *hosts)
        _write(hosts, in_snapshot)
        for host in hosts:
            _read(host)  # waits until the host has applied all writes
            with RaftClient(host.address) as client:
                client.snapshot()
            assert FileSnapshotStore(folder / host.name, read_only=True).list()
        _write(hosts, in_log)
        for host in hosts:
            if ending == "stopped":
                host.process.terminate()
            else:
                host.process.kill()
        statuses = [host.wait() for host in hosts]
        assert ending == "killed" or not any(statuses), statuses
    for left in [*folder.glob("*.log"), *folder.glob("*.sock*"), *folder.glob("*/*.reserve")]:
        left.unlink()
    return in_snapshot + in_log


def record(base: Path) -> dict[str, list[str]]:
    """Make the folders, and return the acknowledged orders of each case."""
    return {case: _record_case(base / case, *how) for case, how in _CASES.items()}


def _upgrade(folder: Path, ending: str, release: str, orders: list[str]) -> Iterator[str]:
    with _serving(folder, release and "b") as hosts:
        if release and ending == "killed":
            # Only release a may apply the end of its log, so one host runs it once more.
            _await_release("standby", *hosts)
            for name in "ab":
                hosts[0].stop()
                hosts[0].start(RAFT_RELEASE=name)
                hosts[0].until(RaftClient.is_ready, "readiness")
        _await_release("active", *hosts)
        for when, items in ("before", []), ("after", [orders[0], orders[-1], "a", "b", "c"]):
            orders = list(dict.fromkeys(orders + items))  # a retry gets its stored result
            numbers = {item: number for number, item in enumerate(orders, 1)}
            yield from differences([numbers[i] for i in items], _write(hosts, items), "results")
            for host in hosts:
                yield from differences(orders, _read(host), f"{host.name} {when} new writes")


def check_upgrade(state: Path, promised: dict[str, list[str]]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "upgrade.tar.xz", Path(temp))
        for case, orders in promised.items():
            yield from (f"{case}: {why}" for why in _upgrade(stored / case, *_CASES[case], orders))
