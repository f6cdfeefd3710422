"""The stable store's keys `FirstLeaderTerm` and `LatestConfiguration`.

| folder | history |
|---|---|
| wiped | n1 started empty, and got only the first entry, in which it is the sole voter |
| joined | n1 stored an uncommitted change from two voters to three, whose entry is now corrupt |

Each folder is also started without its key, to show that the key decides the outcome.
"""

import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import raft
from raft.messages import AppendEntriesRequest, RequestVoteRequest, RPCHeader
from raft.transport import InmemTransport
from raftsqlite import SQLiteStore
from tests.released.children import call
from tests.released.nodes import FAST, Ledger, differences, unpack
from tests.released.shop import TIMEOUT
from tests.unit.raftsqlite.spoil import spoil

_KEYS = {"wiped": b"FirstLeaderTerm", "joined": b"LatestConfiguration"}
_PEER = RPCHeader("n2", "n2")
_TERM = 3


@contextmanager
def _with_scripted_peer(folder: Path) -> Iterator[tuple[raft.Raft, InmemTransport]]:
    """Yield the node n1, and the transport through which the caller plays n2."""
    folder.mkdir(parents=True, exist_ok=True)
    own, peer = InmemTransport("n1"), InmemTransport("n2")
    peer.connect("n1", own)
    config, snapshots = raft.Config(local_id="n1", **FAST), raft.FileSnapshotStore(folder)
    with (
        closing(peer),
        SQLiteStore(folder / "raft.db") as store,
        raft.Raft(config, Ledger(), store, store, snapshots, own) as node,
    ):
        yield node, peer


def _voters(index: int, term: int, *names: str) -> raft.Log:
    members = raft.Configuration([raft.Server(name, name) for name in names])
    return raft.Log(index, term, raft.LogType.CONFIGURATION, raft.encode_configuration(members))


def _replicate(folder: Path, *entries: raft.Log) -> None:
    """Send entries to an empty n1, as a new leader that has committed nothing yet."""
    with _with_scripted_peer(folder) as (_, peer):
        request = AppendEntriesRequest(_PEER, _TERM, entries=tuple(e.sealed() for e in entries))
        assert peer.append_entries("n1", "n1", request, TIMEOUT).success


def _leads_alone(folder: Path) -> bool:
    with _with_scripted_peer(folder) as (node, _):
        try:
            node.call(b"0", 10 * FAST["election_timeout"])
        except raft.RaftError:
            return node.current_term() > _TERM  # a busy machine can elect, and still time out
        return True


def _votes_for_shorter_log(folder: Path) -> bool:
    """Return True if n1 votes for an n2 whose log ends before the change of members."""
    with _with_scripted_peer(folder) as (_, peer):
        request = RequestVoteRequest(_PEER, _TERM + 1, 2, _TERM, True, members_index=1)
        return peer.request_vote("n1", "n1", request, TIMEOUT).granted


def record(base: str) -> None:
    """Make the folders. Needs its own process."""
    _replicate(Path(base, "wiped"), _voters(1, 1, "n1"))

    noop, command = raft.Log(2, _TERM, raft.LogType.NOOP), raft.Log(4, _TERM, data=b"0")
    change = _voters(3, _TERM, "n1", "n2", "n3")
    _replicate(Path(base, "joined"), _voters(1, 1, "n1", "n2"), noop, change, command)
    with closing(sqlite3.connect(Path(base, "joined", "raft.db"))) as connection, connection:
        spoil(connection, change.index, data=b"garbage")


def _read_keys(base: Path) -> dict[str, str]:
    found = {}
    for name, key in _KEYS.items():
        with SQLiteStore(base / name / "raft.db") as store:
            found[key.decode()] = store.get(key).decode()
    return found


def reopen(base: str) -> dict[str, Any]:
    """Return the keys, and what a node does with and without each. Needs its own process."""
    found: dict[str, Any] = {"keys": _read_keys(Path(base))}
    for what, name, observe in (
        ("leads alone", "wiped", _leads_alone),
        ("votes for a shorter log", "joined", _votes_for_shorter_log),
    ):
        copy = shutil.copytree(Path(base, name), Path(base, f"{name} without its key"))
        with closing(sqlite3.connect(copy / "raft.db")) as connection, connection:
            connection.execute("DELETE FROM stable WHERE key = ?", (_KEYS[name],))
        found[what] = {"with the key": observe(Path(base, name)), "without it": observe(copy)}
    return found


def check_marks(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        found = call(reopen, str(unpack(state / "marks.tar.xz", Path(temp))))
    # Without a key, a later version may well be more careful than the release.
    expected = {
        what: {"with the key": promised[what]["with the key"]} for what in found.keys() - {"keys"}
    }
    expected["keys"] = {key: promised["keys"][key] for key in found["keys"]}
    yield from differences(expected, found)
