"""Upgrade a cluster that runs under RAFT_RELEASE, and change the release in the same restart.

    python -m tests.released.upgrade 0.4.0 --kinds own shared --ways rolling crash --rounds 5

The unit of the manual names a release by its commit, so every upgrade of the library is such a one.
Three hosts go from the released sources and release a to this checkout and release b, while a
client on each of them writes. No write may fail, get lost, or change. Without application code,
the cluster must also stop using releases.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
from collections.abc import Iterable
from pathlib import Path

from raft import RaftClient
from tests.released.ledgers import KINDS, WITH_CODE, Ledger
from tests.released.nodes import ROOT, unpack_sources
from tests.support.hosts import Host, leader_of, start_hosts

SHORT = [("own", "rolling"), ("own", "host_down"), ("sqlite", "rolling"), ("shared", "crash")]
"""The cases of `make released`."""


def _await_state(state: str | None, *hosts: Host) -> None:
    for host in hosts:
        host.until(lambda client: client.stats().get("release_state") == state, f"state {state}")


def _upgrade(*hosts: Host, release: str = "b") -> None:
    """Restart hosts together, with this checkout."""
    for host in hosts:
        host.process.terminate()
    for host in hosts:
        assert host.wait() <= 0, host.output()[-1000:]
    for host in hosts:
        host.start(ROOT, RAFT_RELEASE=release)


def _roll(host: Host, release: str = "b") -> None:
    _upgrade(host, release=release)
    host.until(RaftClient.is_ready, "readiness")


def _await_switch(ledger: Ledger, *hosts: Host) -> None:
    if ledger.kind in WITH_CODE:
        _await_state("active", *hosts)


def rolling(ledger: Ledger, hosts: list[Host]) -> None:
    """Upgrade one host after the other."""
    first, second, third = hosts
    with ledger.writing(*hosts):
        _roll(first)
        ledger.write(*hosts, rule="a")
        _roll(second)
        _await_switch(ledger, first, second)
        ledger.write(*hosts, rule="b")
        _roll(third)


def host_down(ledger: Ledger, hosts: list[Host]) -> None:
    """One host misses the upgrade. One new host of the other two must not change the release."""
    absent, first, second = hosts
    absent.kill()
    with ledger.writing(first, second):
        ledger.write(first, second, rule="a")
        _roll(first)
        ledger.write(first, second, rule="a")
        _roll(second)
        _await_switch(ledger, first, second)
        ledger.write(first, second, rule="b")
        absent.start()
        ledger.write(*hosts, rule="b")
        _roll(absent)


def together(ledger: Ledger, hosts: list[Host]) -> None:
    """Stop all hosts cleanly at once."""
    with ledger.writing(*hosts):
        ledger.write(*hosts, rule="a")
        _upgrade(*hosts)


def crash(ledger: Ledger, hosts: list[Host]) -> None:
    """Kill all hosts, so that nothing is sealed. Only application code must then run once more."""
    with ledger.writing(*hosts):
        ledger.write(*hosts, rule="a")
        for host in hosts:
            host.process.kill()
        _upgrade(*hosts)
        if ledger.kind in WITH_CODE:
            _await_state("standby", *hosts)
            _roll(hosts[0], release="a")
            _roll(hosts[0])


WAYS = {each.__name__: each for each in (rolling, host_down, together, crash)}


def upgrade(released: Path, kind: str, way: str, leader_position: int) -> int:
    """Run one case, and return the number of its writes. Raise if anything is wrong."""
    with tempfile.TemporaryDirectory() as temp:
        program, ledger = "tests.released.ledgers:served", Ledger(kind)
        hosts = start_hosts(Path(temp), program, released, KIND=kind, RAFT_RELEASE="a")
        try:
            # Only 0.4.0 uses releases without application code.
            is_0_4_0 = '__version__ = "0.4.0"' in (released / "raft/__init__.py").read_text()
            _await_state("active" if kind in WITH_CODE or is_0_4_0 else None, *hosts)
            ledger.write(*hosts, rule="a")
            hosts.remove(leader := hosts[0].wait_for(lambda: leader_of(hosts), "a leader"))
            hosts.insert(leader_position, leader)
            WAYS[way](ledger, hosts)
            _await_state("active" if kind in WITH_CODE else None, *hosts)
            ledger.write(*hosts, rule="b")
            ledger.check(*hosts)
        except Exception:
            print(f"{kind}, {way}, in the order {[host.name for host in hosts]}:")
            print(*(host.log.read_text()[-8000:] for host in hosts), sep="\n")
            raise
        finally:
            for host in hosts:
                host.kill()
    return len(ledger.rows)


def upgrade_all(archive: Path, cases: Iterable[tuple[str, str]], rounds: int = 1) -> str:
    """Return the figures of the cases in a sentence. The leader's turn is last in round one."""
    with tempfile.TemporaryDirectory() as temp:
        released = unpack_sources(archive, Path(temp))
        counts = [upgrade(released, *case, 2 - i % 3) for case in cases for i in range(rounds)]
    return f"{len(counts)} upgrades, {sum(counts)} writes acknowledged, each once on every server"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("released", help="a folder of tests/released, from 0.4.0 on")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="applications")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS, help="ways to restart")
    parser.add_argument("--rounds", type=int, default=1, help="each moves the leader's turn")
    options = parser.parse_args()
    archive = Path(__file__).with_name(options.released) / "sources.tar.xz"
    for case in itertools.product(options.kinds, options.ways):
        print(f"{', '.join(case)}: {upgrade_all(archive, [case], options.rounds)}", flush=True)


if __name__ == "__main__":
    main()
