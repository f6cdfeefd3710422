"""`raft recover`: makes a new cluster from a stopped server, after the loss of a majority."""

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from raft.bootstrap import describe_other_owner, recover_stores
from raft.cli.admin import CommandResult
from raft.cli.offline import describe
from raft.config import validate_config
from raft.consensus.bootstrap import check_offline_bootstrap
from raft.consensus.disk_loss.incarnations import read_commit_floor
from raft.engine.fsm.validation import check_fsm
from raft.engine.lifecycle.interception import NodeArguments, Stores
from raft.errors import CantRecoverError, RaftError
from raft.folder import open_log_store
from raft.hosting.inspection import (
    has_corruption,
    inspect_data_directory,
    inspect_stores,
    open_read_only,
    server_to_dict,
)
from raft.hosting.peer_checks import check_quorum_lost, describe_storage
from raft.hosting.stores import check_addresses
from raft.service.folder_check import check_before_recovery
from raft.snapshots import FileSnapshotStore
from raft.types import Configuration, Server
from raftsqlite import SQLiteStore

_NEEDS_PEERS = (
    "add --peers FILE --yes if the state machine is complete when Raft(...) gets it, and otherwise"
    " run a script that calls recover_cluster (see `raft help a recovery script`)"
)


def _inspect_storage(storage: Path | Stores) -> dict[str, Any]:
    return inspect_data_directory(storage) if isinstance(storage, Path) else inspect_stores(storage)


def _recover_storage(stopped: NodeArguments, members: Configuration) -> str:
    """Recover the stores with these members, and return where the old ones are kept."""
    validate_config(stopped.config)
    check_fsm(stopped.fsm)
    folder = stopped.storage
    if isinstance(folder, Stores):
        return recover_stores(stopped.config, stopped.fsm, folder, members)
    with SQLiteStore(folder / "raft.db") as store, closing(open_log_store(folder, store)) as logs:
        if problem := describe_other_owner(store, stopped.config.local_id):
            raise CantRecoverError(problem)
        stores = Stores(logs, store, FileSnapshotStore(folder))
        return recover_stores(stopped.config, stopped.fsm, stores, members)


def recover(
    stopped: NodeArguments, *, confirmed: bool, peers: Configuration | None = None
) -> CommandResult:
    """Recover a stopped server as a new cluster of `peers`, or of itself. Return the next steps.

    Unless `confirmed` is set, change nothing and only describe the procedure.
    """
    report, own = _inspect_storage(stopped.storage), stopped.config.local_id
    if not report["last_index"]:
        raise RaftError(f"{describe_storage(stopped)} is empty: there is nothing to recover")
    if isinstance(stopped.storage, Path):
        with open_read_only(stopped.storage) as (store, logs):
            check_before_recovery(stopped.fsm, stopped.storage, store, logs)
    members = peers or Configuration([Server(own, stopped.address)])
    check_offline_bootstrap(members, own)
    check_addresses(stopped, members)
    check_quorum_lost(stopped, report)
    # A program that builds `Raft(...)` may complete its state machine afterwards. That code has not
    # run, so a replay could silently give another state. With --peers, the user vouches for it.
    needs_peers = isinstance(stopped.storage, Stores) and peers is None
    others = [each for each in report["members"] if each["id"] != own]
    if not confirmed:
        action = _NEEDS_PEERS if needs_peers else "run this command again with --yes"
        text = _describe_procedure(own, report, members, action, _describe_gap(stopped, report))
        return CommandResult(text, {"id": own, "recovered": False, **report})
    if needs_peers:
        raise RaftError(
            "this node is built from Raft(...), so --yes alone does not recover it. Nothing was"
            f" changed. To recover it, {_NEEDS_PEERS}"
        )
    kept = _recover_storage(stopped, members)
    report = _inspect_storage(stopped.storage)
    if has_corruption(report) or report["members"] != [*map(server_to_dict, members.servers)]:
        state = "; ".join(map(str.strip, describe(report).splitlines()))
        raise RaftError(f"recovery failed and left this state: {state}. {_describe_copy(kept)}")
    text = "\n".join([*_next_steps(stopped, report, others), _describe_copy(kept)])
    return CommandResult(text, {"id": own, "recovered": True, "kept": kept, **report})


def _describe_gap(stopped: NodeArguments, report: Mapping[str, Any]) -> str:
    """Return a warning if a stopped server's own files show that it lacks entries."""
    if isinstance(stopped.storage, Stores):
        committed = read_commit_floor(stopped.storage.stable).index
    else:
        with open_read_only(stopped.storage) as (store, _):
            committed = read_commit_floor(store).index
    if report["damaged_entries"] or report["must_reach"] > report["last_index"]:
        gap = "its log is damaged (see `raft help damaged files`)"
    elif committed > report["last_index"]:
        gap = f"it had not caught up, and entries up to at least {committed} were committed"
    else:
        return ""
    return f"But {gap}. Another server or a backup may have more acknowledged writes.\n"


def _describe_procedure(
    own: str, report: Mapping[str, Any], members: Configuration, action: str, gap: str
) -> str:
    others = [each["id"] for each in report["members"] if each["id"] != own]
    new = ", ".join(server.id for server in members.servers)
    return (
        f"{own} has everything up to entry {report['last_index']} of term {report['last_term']}."
        f" Its cluster has {len(others)} other members: {', '.join(others) or '-'}.\n"
        f"{gap}\n"
        "Recover only if a majority of members is permanently lost. Otherwise restart them.\n"
        "1. Stop all servers that are left, and run this command on each.\n"
        "2. Choose the one with the highest term, and among those the highest entry.\n"
        f"3. There, {action}. It makes a new cluster of"
        f" {'that server alone' if new == own else new}.\n"
        "Entries stored only on the lost servers will be lost. Nothing was changed yet."
    )


def _next_steps(
    stopped: NodeArguments, report: Mapping[str, Any], others: list[dict[str, str]]
) -> list[str]:
    own, last = stopped.config.local_id, report["last_index"]
    if len(report["members"]) > 1:
        return [
            f"{own} has the new members, and everything up to entry {last}.",
            f"1. On each other new member whose log also ended at entry {last} of term"
            f" {report['last_term']}, run the same command. On the rest, give the old folder"
            " another name.",
            "2. Start the services of the new members. Never start another server over its old"
            " folder.",
        ]
    steps = [
        f"{own} is a cluster of its own, with everything up to entry {last}.",
        "1. Start its service. It first waits some seconds for the other servers in MEMBERS."
        if len(stopped.members) > 1
        else "1. Start its service.",
    ]
    if others:
        steps += [
            "2. Never start another member over its old folder, which may have commands that are"
            " missing here. On each, give that folder another name, and start the service.",
            "3. Then here, one after the other:",
            *(
                f"   raft add {each['id']} {stopped.members.get(each['id'], each['address'])}"
                + ("" if each["suffrage"] == "voter" else " --nonvoter")
                for each in others
            ),
        ]
    return steps


def _describe_copy(kept: str) -> str:
    if not kept:
        return "These stores cannot be copied, so the recovery cannot be undone."
    return f"The old data is kept in {kept}. See `raft help undoing a recovery`."
