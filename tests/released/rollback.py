"""Follow "Rolling back" of docs/upgrading.md on three hosts, and then rebuild a server.

    python -m tests.released.rollback 0.3.0 --kinds own sqlite

A cluster of the released sources is upgraded to this checkout, runs under RAFT_RELEASE, and goes
back. Each command must be one that the page shows. Afterwards, every server must have exactly the
acknowledged writes, and so must one that is rebuilt from an empty folder.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raft import RaftClient
from tests.released.ledgers import KINDS, WITH_CODE, Ledger
from tests.released.nodes import ROOT, unpack_sources
from tests.support.hosts import WAIT_TIMEOUT, Host, leader_of, start_hosts

CASES = dict.fromkeys(("0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0"), KINDS)
SHORT = {
    "0.3.0": ("own", "sqlite-with-apply"),
    "0.4.0": ("own",),
    "0.5.0": ("own",),
    "0.6.0": ("own",),
    "0.7.0": ("own",),
    "0.8.0": ("own",),
}
"""The cases of `make released`, unless RAFT_TEST_FULL is set."""

_PAGE = (ROOT / "docs/old-releases.md").read_text()
_LAST_WITHOUT_RELEASES = re.findall(r"^## Going back to (\S+) or earlier$", _PAGE, re.MULTILINE)[0]
"""The manual turns releases off only for this version and earlier ones."""

_AS_ON_PYTHON_314 = """
import runpy, sqlite3
connect = sqlite3.connect
sqlite3.connect = lambda path, timeout=5.0, **options: connect(path, timeout=timeout, **options)
runpy.run_module("raft", run_name="__main__")
"""
"""The manual runs the import of 0.3.0 on an older Python, which takes the timeout by position."""


def _run(host: Host, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the `raft` command that is installed on a host."""
    is_import = arguments[:2] == ("restore", "app.db")
    return subprocess.run(
        [sys.executable, *(("-c", _AS_ON_PYTHON_314) if is_import else ("-m", "raft")), *arguments],
        cwd=host.folder,
        env=host.environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=2 * WAIT_TIMEOUT,
    )


def _succeed(host: Host, *arguments: str) -> str:
    done = _run(host, *arguments)
    assert done.returncode == 0, f"raft {arguments} on {host.name}: {done.stdout}{done.stderr}"
    return done.stdout


def _follow(host: Host, command: str, *flags: str) -> str:
    """Run a command of the page, and return its output."""
    assert f"`{command}`" in _PAGE, f"the page no longer shows `{command}`"
    return _succeed(host, *command.split()[1:], *flags)


def _await_ping(*hosts: Host) -> None:
    for host in hosts:
        host.until(RaftClient.is_ready, "readiness")  # cheaper than a process for each attempt
        host.wait_for(lambda h=host: _run(h, "ping").returncode == 0, "a ping")


def _stop(*hosts: Host) -> None:
    for host in hosts:
        host.process.terminate()
    for host in hosts:
        assert host.wait() <= 0, host.output()[-1000:]


def _rename_folder(host: Host, suffix: str) -> None:
    folder = Path(host.environment["FOLDER"])
    folder.rename(folder.with_suffix(suffix))


def _restart_in_turn(hosts: list[Host], sources: Path, **variables: str) -> None:
    for host in hosts:
        _stop(host)
        host.start(sources, **variables)
        _await_ping(host)


def in_place(ledger: Ledger, hosts: list[Host], released: Path, *, has_releases: bool) -> None:
    """Follow "Going back in place", with writes during the restarts."""
    if not has_releases:
        with ledger.writing(*hosts):
            _restart_in_turn(hosts, ROOT, RAFT_RELEASE="")
        _await_ping(*hosts)
        _follow(hosts[0], "raft config set-all trailing_logs=0")
        for host in hosts:
            _follow(host, "raft snapshot")
    with ledger.writing(*hosts):
        _restart_in_turn(hosts, released)


def with_export(hosts: list[Host], released: Path) -> None:
    """Follow "Going back with an export"."""
    flags = _follow(hosts[0], "raft export app.db").partition("`raft restore` with")[2]
    _stop(*hosts)
    for host in hosts:
        _rename_folder(host, ".newer")
        host.start(released, RAFT_RELEASE="")
    _await_ping(hosts[0])
    flags = re.sub(r"--(no-)?foreign-keys|--no-recursive-triggers", "", flags)
    _follow(hosts[0], "raft restore app.db --yes", *flags.split())


def rebuild(host: Host, other: Host) -> None:
    """Follow "Rebuilding a server" of docs/messages.md."""
    members = dict(each.split("=") for each in host.environment["MEMBERS"].split(","))
    _succeed(other, "remove", host.name)
    _stop(host)
    _rename_folder(host, ".lost")
    host.start()
    host.until(RaftClient.stats, "its start")
    _succeed(other, "add", host.name, members[host.name])


def _upgrade(ledger: Ledger, hosts: list[Host]) -> None:
    """Install this checkout with unchanged code, and let it acknowledge writes of its own."""
    ledger.write(*hosts, rule="a")
    _stop(*hosts)
    for host in hosts:
        host.start(ROOT)
    for host in hosts:
        if ledger.kind in WITH_CODE:
            host.until(lambda c: c.stats().get("release_state") == "active", "its release")
        if ledger.kind.startswith("sqlite"):
            host.until(lambda c: c.stats()["sqlite_rules"] == "2", "the new rules")
    ledger.write(*hosts, rule="a")


def roll_back(name: str, released: Path, kind: str) -> int:
    """Run one case, and return the number of its writes. Raise if anything is wrong."""
    with tempfile.TemporaryDirectory() as temp:
        program, ledger = "tests.released.ledgers:served", Ledger(kind)
        hosts = start_hosts(Path(temp), program, released, KIND=kind, RULE="a", RAFT_RELEASE="a")
        try:
            _upgrade(ledger, hosts)
            if name == "0.3.0" and kind.startswith("sqlite"):
                with_export(hosts, released)
            else:
                in_place(ledger, hosts, released, has_releases=name > _LAST_WITHOUT_RELEASES)
            ledger.write(*hosts, rule="a")
            ledger.check(*hosts)
            leader = hosts[0].wait_for(lambda: leader_of(hosts), "a leader")
            rebuild(next(each for each in hosts if each is not leader), leader)
            ledger.write(*hosts, rule="a")
            ledger.check(*hosts)
        except Exception:
            print(f"{kind}, back to {name}:")
            print(*(host.log.read_text()[-8000:] for host in hosts), sep="\n")
            raise
        finally:
            for host in hosts:
                host.kill()
    return len(ledger.rows)


def roll_back_all(name: str, kinds: Sequence[str]) -> str:
    """Go back to the set `name` with each kind of application. Return the figures in a sentence."""
    with tempfile.TemporaryDirectory() as temp:
        released = unpack_sources(Path(__file__).with_name(name) / "sources.tar.xz", Path(temp))
        with ThreadPoolExecutor(2) as pool:
            counts = list(pool.map(lambda kind: roll_back(name, released, kind), kinds))
    return (
        f"{sum(counts)} writes acknowledged ({', '.join(kinds)}), each once on every"
        " server, including a rebuilt one"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("released", choices=CASES, help="a folder of tests/released")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="applications")
    options = parser.parse_args()
    for kind in options.kinds:
        print(roll_back_all(options.released, [kind]), flush=True)


if __name__ == "__main__":
    main()
