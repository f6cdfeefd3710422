"""Check the stored findings about results, readmission marks and SQL decisions.

That is the file `raft.results` with the barriers that compare results, the mark of a readmission,
and the leader's decisions on SQL commands that servers have paused.
"""

import re
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import patch

import raft
from examples.ports import free_address
from raft.cli.main import main as raft_command
from raft.endpoint import Endpoint
from raftsqlite import SQLiteFSM, reading
from tests.released.ledgers import Rows
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT, wait_until

_HOW = {"by": "open_node", "exactly_once": True}
_FINDING = re.compile(
    r"[Ee]ntry \d+ (?:had one result on [^,]*, another on \w+|has another result)"
)
_RESULTS = [None, True, -7, 2.5, "é", b"\0", Decimal("1.10"), [1, "a"], {"ok": True, "rows": [{}]}]
_COUNT = (
    "with recursive n(i) as (select 1 union all select i from n limit ?) select count(*) from n"
)
_MAX_STEPS = 100_000


class Shapes(Rows):
    """Returns a result of each shape. The rule changes only the state, which excuses no result."""

    def apply(self, log: raft.Log) -> Any:
        super().apply(log)
        return _RESULTS[int(log.data)]


@contextmanager
def _cluster(folder: Path, machines: list[Any]) -> Iterator[list[raft.Raft]]:
    known = {f"n{i + 1}": free_address() for i in range(len(machines))}
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(running(folder / name, _HOW, machine, name, known))
            for name, machine in zip(known, machines, strict=True)
        ]
        leading(nodes)
        yield nodes


def _ledgers(rules: str) -> list[Rows]:
    return [Rows(rule) for rule in rules]


def _findings(nodes: list[raft.Raft]) -> list[str]:
    return sorted({found for node in nodes for found in _FINDING.findall(" ".join(node.explain()))})


def _catch_up(nodes: list[raft.Raft]) -> None:
    for node in nodes:
        node.read_barrier(TIMEOUT).result(TIMEOUT)


def _command(node: raft.Raft, *arguments: str) -> None:
    with tempfile.TemporaryDirectory() as temp, Endpoint(node, f"{temp}/s"):
        assert not raft_command([*arguments, "--socket", f"{temp}/s"])


def _voters(node: raft.Raft) -> list[str]:
    return [each.id for each in node.get_configuration().result(TIMEOUT).voters()]


def _database(
    folder: Path, steps: int, max_steps: int = 0, on_start: Callable[[], None] = lambda: None
) -> SQLiteFSM:
    """Return a machine whose commands count to `steps`, as versions of SQLite count differently."""

    def apply(db: Any, command: bytes) -> None:
        db.execute("insert into names values (?)", [command.decode()])
        on_start()
        db.execute(_COUNT, [steps]).fetchall()

    return SQLiteFSM(folder, apply, migrations=["create table names (name)"], max_steps=max_steps)


# ---- recording ----


def _record_replays(base: Path) -> None:
    with _cluster(base / "shapes", [Shapes("a")]) as (node,):
        for position in range(len(_RESULTS) + 1):
            with suppress(IndexError):
                node.call(b"%d" % position, TIMEOUT)
    with _cluster(base / "acknowledged", _ledgers("a")) as (node,):
        node.call(b"tea", TIMEOUT)
    shutil.copytree(base / "acknowledged", base / "changed")
    with _cluster(base / "changed", _ledgers("b")) as (node,):
        node.snapshot().result(TIMEOUT)  # so that only `raft.results` has the finding


def _record_dispute(base: Path) -> None:
    with _cluster(base / "disputed", _ledgers("aab")) as nodes:
        nodes[0].call(b"tea", TIMEOUT)
        wait_until(lambda: "n1 and n2" in str(_findings(nodes)), "the finding")
    shutil.copytree(base / "disputed", base / "accepted")
    with _cluster(base / "accepted", _ledgers("aab")) as nodes:
        _command(leading(nodes), "accept-results")
        _catch_up(nodes)


def _record_readmission(folder: Path) -> None:
    """Stop the cluster between the demotion and the promotion of a wiped voter."""
    known = {name: free_address() for name in ("n1", "n2", "n3")}
    with ExitStack() as stack:

        def start(name: str) -> Any:
            return running(folder / name, _HOW, Rows("a"), name, known)

        nodes = [stack.enter_context(start(name)) for name in ("n1", "n2")]
        with start("n3") as third:
            third.call(b"tea", TIMEOUT)
            _catch_up([*nodes, third])
        shutil.rmtree(folder / "n3")
        leading(nodes)

        def wants_vote(core: Any) -> bool:
            return core.local_id == "n3" and core.membership.latest.has_vote("n3")

        stack.enter_context(patch("raft.consensus.append_entries.wants_vote", wants_vote))
        nodes.append(stack.enter_context(start("n3")))
        wait_until(lambda: all(_voters(each) == ["n1", "n2"] for each in nodes), "the demotion")


def _record_sql_decisions(base: Path) -> None:
    machines = [
        _database(base / "resumed" / name, steps, _MAX_STEPS)
        for name, steps in (("n1", 1), ("n2", _MAX_STEPS))
    ]
    with _cluster(base / "resumed", machines) as nodes:
        nodes[1].call(b"over the budget on n2", TIMEOUT)
        _catch_up(nodes)
    started = threading.Event()
    endless = _database(base / "aborted" / "n1", -1, on_start=started.set)
    with _cluster(base / "aborted", [endless]) as (node,):
        future = node.apply(b"endless")
        assert started.wait(TIMEOUT)
        _command(node, "abort", str(node.last_index()))
        assert isinstance(future.exception(TIMEOUT), sqlite3.OperationalError)


def record(base: Path) -> None:
    _record_replays(base)
    _record_dispute(base)
    _record_readmission(base / "demoted")
    _record_sql_decisions(base)


# ---- checking ----


def _replay_sql(folder: Path, steps: int, max_steps: int) -> list[list[str]]:
    """Return the rows that each server gets from its log alone."""
    servers, found = sorted(folder.iterdir()), []
    for each in servers:
        shutil.rmtree(each / "state")
    with _cluster(folder, [_database(each, steps, max_steps) for each in servers]) as nodes:
        _catch_up(nodes)
    for each in servers:
        with reading(each) as db:
            found.append([name for (name,) in db.execute("select name from names")])
    return found


def reopen(base: Path) -> dict[str, Any]:
    """Describe what nodes find in the folders of `record`, which this changes."""
    found: dict[str, Any] = {}
    for name, machine in ("shapes", Shapes), ("acknowledged", Rows), ("changed", Rows):
        with _cluster(base / name, [machine("b")]) as nodes:
            found[name] = _findings(nodes)
    for name in ("disputed", "accepted"):
        with _cluster(base / name, _ledgers("aab")) as nodes:
            stored = nodes[0].last_index()
            nodes[0].call(b"salt", TIMEOUT)  # differs too, but a finding names the first entry
            wait_until(lambda n=nodes: "n1 and n2" in str(_findings(n)), "a finding")
            found[name] = [each for each in _findings(nodes) if int(each.split()[1]) <= stored]
    with _cluster(base / "demoted", _ledgers("aaa")) as nodes:
        wait_until(lambda: "n3" in _voters(nodes[2]), "the promotion of n3")
        found["demoted"] = nodes[2].query(b"", TIMEOUT)
    found["resumed"] = _replay_sql(base / "resumed", _MAX_STEPS, _MAX_STEPS)
    found["aborted"] = _replay_sql(base / "aborted", -1, 0)
    return found


def check_findings(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        yield from differences(promised, reopen(unpack(state / "findings.tar.xz", Path(temp))))
