"""Upgrade three voters and five non-voters one at a time, and roll them back, under writes.

    python -m tests.released.nonvoters 0.7.0 --kinds own sqlite

The upgrade also changes the release's name, as under the manual's unit. It begins with the
non-voters, as the manual says, and so does the rollback. So old leaders serve new non-voters, and
new leaders serve old ones. No write may fail, get lost or take effect twice.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from examples.ports import free_address
from raft import RaftClient
from tests.released.ledgers import KINDS, WITH_CODE, Ledger
from tests.released.nodes import ROOT, unpack_sources
from tests.support.hosts import Host, leader_of, start_hosts

_PROGRAM = "tests.released.ledgers:served"
_NONVOTERS = 5
_WRITERS_PER_HOST = 2


def _add_nonvoters(hosts: list[Host], released: Path, variables: dict[str, str]) -> None:
    """Start the non-voters, and append them to `hosts`, which has the voters."""
    voter = hosts[0]
    addresses = {f"r{number}": free_address() for number in range(1, _NONVOTERS + 1)}
    for name, address in addresses.items():
        members = f"{voter.environment['MEMBERS']},{name}={address}"
        hosts.append(Host(voter.folder, name, members, _PROGRAM, sources=released, **variables))
    for host in hosts[-_NONVOTERS:]:
        host.until(RaftClient.stats, "its start")
        voter.until(lambda c, h=host: c.add_nonvoter(h.name, addresses[h.name]), "a non-voter")
        host.until(RaftClient.is_ready, "readiness")


def _replace_all(ledger: Ledger, hosts: list[Host], sources: Path) -> None:
    """Restart the non-voters, the followers and then the leader, with `sources` and release b."""
    leader = hosts[0].wait_for(lambda: leader_of(hosts), "a leader")
    followers = [host for host in reversed(hosts) if host is not leader]
    with ledger.writing(*hosts * _WRITERS_PER_HOST):
        for host in [*followers, leader]:
            assert host.stop() <= 0, host.output()[-1000:]
            host.start(sources, RAFT_RELEASE="b")
            host.until(RaftClient.is_ready, "readiness")
            ledger.write(host, rule="a")
    if ledger.kind in WITH_CODE:
        for host in hosts:
            host.until(lambda c: c.stats()["release_state"] == "active", "release b")
    ledger.check(*hosts)


def upgrade_and_roll_back(archive: Path, kind: str) -> str:
    """Run one case, and return its figures in a sentence. Raise if anything is wrong."""
    with tempfile.TemporaryDirectory() as temp:
        released, ledger = unpack_sources(archive, Path(temp)), Ledger(kind)
        variables = {"KIND": kind, "RULE": "a", "RAFT_RELEASE": "a"}
        hosts = start_hosts(Path(temp), _PROGRAM, released, **variables)
        try:
            ledger.write(*hosts, rule="a")
            _add_nonvoters(hosts, released, variables)
            _replace_all(ledger, hosts, ROOT)
            _replace_all(ledger, hosts, released)
        except Exception:
            print(*(host.log.read_text()[-4000:] for host in hosts), sep="\n")
            raise
        finally:
            for host in hosts:
                host.kill()
    return f"{len(ledger.rows)} writes acknowledged ({kind}), each once on {len(hosts)} servers"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("released", help="a folder of tests/released, from 0.5.0 on")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="applications")
    options = parser.parse_args()
    archive = Path(__file__).with_name(options.released) / "sources.tar.xz"
    for kind in options.kinds:
        print(upgrade_and_roll_back(archive, kind), flush=True)


if __name__ == "__main__":
    main()
