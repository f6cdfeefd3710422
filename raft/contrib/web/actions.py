"""Handlers for the buttons on the admin web page.

Each handler takes the submitted form fields, and returns a message to show to the operator.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raft.client import RaftClient
from raft.contrib.web.cluster import PATIENCE
from raft.contrib.web.filters import clip
from raft.contrib.web.primitives import LocalParts
from raft.contrib.web.runs import read_run
from raft.errors import InvalidConfigError, NotAppliedError, NothingNewToSnapshotError, RaftError
from raft.service.operations import check_free, check_majority, wait_for
from raft.shared.client.connection import Parts
from raft.shared.durable.handles import Run
from raft.shared.durable.results import RunNotFoundError
from raft.shared.fsm.commands import DeleteKeys
from raft.shared.inspection import LOCKS

# Timeouts, in seconds, for membership changes and for commands on locks and runs.
_CHANGE_SECONDS = 10.0
_COMMAND_SECONDS = 5.0
_LONGEST_MESSAGE = 500  # characters; the result message must fit in the session cookie
# Maximum length of a numeric form field, so that its value fits in a signed 64-bit integer.
_MOST_DIGITS = 18

Form = Mapping[str, str]


def act(client: RaftClient, action: str, form: Form) -> str:
    """Run the handler `ACTIONS[action]`, and return a message that describes the outcome."""
    try:
        _check_reach(client, needs_leader=action != "snapshot")
        said = ACTIONS[action](client, form)
    except (NotAppliedError, InvalidConfigError, RunNotFoundError) as error:
        said = f"Nothing was changed: {error}"
    except (RaftError, TimeoutError) as error:
        said = f"The outcome is unknown: {error}"
    return clip(said, _LONGEST_MESSAGE)


def _check_reach(client: RaftClient, *, needs_leader: bool) -> None:
    """Raise `NotAppliedError` if the local node is unreachable, or a required leader is unknown.

    The operator may have clicked a button on an outdated page. Failing early avoids waiting for the
    action's full timeout.
    """
    try:
        client.is_ready(PATIENCE)
    except (RaftError, TimeoutError):
        raise NotAppliedError("the local node is not responding") from None
    if needs_leader and not wait_for(lambda: bool(client.leader_with_id()[1]), PATIENCE):
        raise NotAppliedError("the local node knows of no leader")


# ---- server actions ----


def _transfer(client: RaftClient, form: Form) -> str:
    return f"{client.leadership_transfer(form.get('id', ''))} is now the leader."


def _snapshot(client: RaftClient, _: Form) -> str:
    try:
        return f"Took snapshot {client.snapshot()}."
    except NothingNewToSnapshotError:
        return "Nothing was applied since the last snapshot."


def _add(client: RaftClient, form: Form) -> str:
    server_id, address = form.get("id", ""), form.get("address", "")
    check_free(client, server_id, address)
    client.add_voter(server_id, address, timeout=_CHANGE_SECONDS, catch_up=True)
    return f"{server_id} is now a voter."


def _demote(client: RaftClient, form: Form) -> str:
    check_majority(client, server_id := form.get("id", ""))
    client.demote_voter(server_id, timeout=_CHANGE_SECONDS)
    return f"{server_id} is now a non-voter."


def _remove(client: RaftClient, form: Form) -> str:
    check_majority(client, server_id := form.get("id", ""))
    client.remove_server(server_id, timeout=_CHANGE_SECONDS)
    return f"Removed {server_id} from the cluster. Now stop that server."


# ---- lock and run actions ----


def _free(client: RaftClient, form: Form) -> str:
    """Force-release a lock, but only if the owner that the page displayed still holds it."""
    part, key, token = form.get("id", ""), form.get("key", ""), _number(form, "token")
    if not part.startswith(LOCKS):
        raise NotAppliedError(f"{part!r} is not a lock")
    if not Parts(client, _COMMAND_SECONDS).do(DeleteKeys(part, [key], token)):
        raise NotAppliedError(f"that owner no longer holds {part}")
    return f"Freed {part}. The previous owner will find out when it next renews its lease."


def _cancel(client: RaftClient, form: Form) -> str:
    run = _run(client, form)
    if not run.cancel():
        raise NotAppliedError(f"run {run.number} has already ended")
    return f"Cancelled run {run.number}. A step that is in progress will still finish."


def _repeat(client: RaftClient, form: Form) -> str:
    run = _run(client, form)
    if not run.repeat(_number(form, "after") if form.get("after") else None):
        raise NotAppliedError(
            f"run {run.number} cannot be repeated: it has not failed, and is not waiting for a"
            " retry or for a worker with matching code"
        )
    return f"Resumed run {run.number}."


def _run(client: RaftClient, form: Form) -> Run[object]:
    """Return a handle for the run named in the form, or raise `RunNotFoundError`.

    The run is looked up locally first. If some servers are too old for durable functions, a command
    would block waiting for their upgrade instead of failing.
    """
    known = read_run(LocalParts(client), _number(form, "id"))
    return Run(Parts(client, _COMMAND_SECONDS), known.number)


def _number(form: Form, name: str) -> int:
    text = form.get(name, "")
    if not text.isdecimal() or len(text) > _MOST_DIGITS:
        raise NotAppliedError(f"the field {name} must be a number, not {text!r:.100}")
    return int(text)


ACTIONS: dict[str, Callable[[RaftClient, Form], str]] = {
    "transfer": _transfer,
    "snapshot": _snapshot,
    "add": _add,
    "demote": _demote,
    "remove": _remove,
    "free": _free,
    "cancel": _cancel,
    "repeat": _repeat,
}
