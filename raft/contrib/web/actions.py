"""Handlers for the buttons on the admin web page.

Each handler takes the submitted form fields, and returns a message to show to the operator.
"""

import hashlib
import json
from collections.abc import Callable, Mapping

from raft.client import RaftClient
from raft.contrib.web.cluster import QUERY_TIMEOUT
from raft.contrib.web.filters import truncate_line
from raft.contrib.web.primitives import LocalReader
from raft.contrib.web.runs import REWIND_ADVICE, read_run
from raft.errors import (
    CatchUpError,
    InvalidConfigError,
    NotAppliedError,
    NothingNewToSnapshotError,
    RaftError,
    SnapshotError,
)
from raft.service.operations import check_majority, check_new_server, wait_for
from raft.shared.client.connection import SharedConnection
from raft.shared.durable.handles import Run
from raft.shared.durable.results import RunNotFoundError, StepError
from raft.shared.fsm.commands import DeleteKeys
from raft.shared.fsm.run_store import RunRecord
from raft.shared.inspection import LOCK_PREFIXES, find_cancel_step, has_cleaned_up, remove_schedule

# Timeouts, in seconds, for membership changes and for commands on locks and runs.
_MEMBERSHIP_CHANGE_TIMEOUT = 10.0
_COMMAND_TIMEOUT = 5.0  # shorter, because no server has to catch up first
_ANSWER_TIMEOUT = 3.0  # seconds for which a new server may stay silent
_MAX_MESSAGE_LENGTH = 500  # characters; the result message must fit in the session cookie
# Maximum length of a numeric form field, so that its value fits in a signed 64-bit integer.
_MAX_DIGITS = 18

Form = Mapping[str, str]


class _ActionFailedError(Exception):
    """An action did not reach its goal. The message is a whole sentence for the operator."""


def perform_action(client: RaftClient, action: str, form: Form) -> tuple[str, str]:
    """Run the handler `ACTIONS[action]`. Return a message about the outcome, and its CSS class."""
    severity = "bad"
    try:
        _check_reachable(client, needs_leader=action != "snapshot")
        message, severity = ACTIONS[action](client, form), "well"
    except _ActionFailedError as error:
        message = str(error)
    except (NotAppliedError, InvalidConfigError, RunNotFoundError) as error:
        # The operator may be repeating an action that has taken effect.
        message = f"This attempt had no effect: {error}"
    except CatchUpError as error:
        message = f"This attempt gave no vote: {error}"
    except (RaftError, TimeoutError) as error:
        message, severity = f"The outcome is unknown: {error}", "poor"
    return truncate_line(message, _MAX_MESSAGE_LENGTH), severity


def _check_reachable(client: RaftClient, *, needs_leader: bool) -> None:
    """Raise `NotAppliedError` if the local node is unreachable, or a required leader is unknown.

    The operator may have clicked a button on an outdated page. Failing early avoids waiting for the
    action's full timeout.
    """
    try:
        client._ask_if_ready(QUERY_TIMEOUT)
    except RaftError, TimeoutError:
        raise NotAppliedError("the local node is not responding") from None
    if needs_leader and not wait_for(lambda: bool(client.leader_with_id()[1]), QUERY_TIMEOUT):
        raise NotAppliedError("the local node knows of no leader")


# ---- server actions ----


def _transfer_leadership(client: RaftClient, form: Form) -> str:
    leader = client.leadership_transfer(wanted := form.get("id", ""))
    if wanted not in ("", leader):
        raise _ActionFailedError(f"The election of {wanted} has failed. {leader} is the leader.")
    return f"{leader} is now the leader."


def _take_snapshot(client: RaftClient, _: Form) -> str:
    try:
        return f"Took snapshot {client.snapshot()}."
    except NothingNewToSnapshotError:
        return "Nothing was applied since the last snapshot."
    except SnapshotError as error:
        raise _ActionFailedError(f"The snapshot has failed: {error}") from None


def _add_server(client: RaftClient, form: Form) -> str:
    server_id, address = form.get("id", ""), form.get("address", "")
    check_new_server(client, server_id, address, _ANSWER_TIMEOUT)
    if "nonvoter" in form:
        if client.get_configuration().has_vote(server_id):
            raise NotAppliedError(f"{server_id} is already a voter: use Demote instead")
        client.add_nonvoter(server_id, address, timeout=_MEMBERSHIP_CHANGE_TIMEOUT)
        return f"{server_id} is now a non-voter."
    client.add_voter(server_id, address, timeout=_MEMBERSHIP_CHANGE_TIMEOUT, catch_up=True)
    return f"{server_id} is now a voter."


def _promote_server(client: RaftClient, form: Form) -> str:
    client._request_once("promote", server_id := form.get("id", ""), _MEMBERSHIP_CHANGE_TIMEOUT)
    return f"{server_id} is now a voter."


def _demote_voter(client: RaftClient, form: Form) -> str:
    check_majority(client, server_id := form.get("id", ""))
    client.demote_voter(server_id, timeout=_MEMBERSHIP_CHANGE_TIMEOUT)
    return f"{server_id} is now a non-voter."


def _remove_server(client: RaftClient, form: Form) -> str:
    check_majority(client, server_id := form.get("id", ""))
    client.remove_server(server_id, timeout=_MEMBERSHIP_CHANGE_TIMEOUT)
    return f"Removed {server_id} from the cluster. Now stop that server."


# ---- lock and run actions ----


def _free_lock(client: RaftClient, form: Form) -> str:
    """Force-release a lock, but only if the owner that the page displayed still holds it."""
    part, key, token = form.get("id", ""), form.get("key", ""), _parse_int_field(form, "token")
    if not part.startswith(LOCK_PREFIXES):
        raise NotAppliedError(f"{part!r} is not a lock")
    if not SharedConnection(client, _COMMAND_TIMEOUT).apply(DeleteKeys(part, [key], token)):
        raise NotAppliedError(f"cannot release {part}: the selected owner no longer holds it")
    return f"Freed {part}. The previous owner will find out when it next renews its lease."


def _cancel_run(client: RaftClient, form: Form) -> str:
    run, record = _run_from_form(client, form)
    cleanup = "cleanup" in form
    if not run.cancel(cleanup=cleanup):
        raise NotAppliedError(f"{_name(record)} has already ended")
    if cleanup:
        return f"Asked {_name(record)} to clean up and end."
    return f"Cancelled {_name(record)}. A step that is in progress will still finish."


def _delete_run(client: RaftClient, form: Form) -> str:
    run, record = _run_from_form(client, form)
    if not run.delete():
        raise NotAppliedError(f"{_name(record)} has not ended yet")
    return f"Deleted {_name(record)}."


def _send_message(client: RaftClient, form: Form) -> str:
    run, record = _run_from_form(client, form)
    try:
        value = json.loads(form.get("value", ""))
    except ValueError, RecursionError:
        raise NotAppliedError('the message must be JSON, such as "yes" or 17') from None
    # The same value for the same wait is one message, however often the browser submits it.
    submission = json.dumps([_parse_int_field(form, "position"), value])
    message_id = f"page {hashlib.sha256(submission.encode()).hexdigest()}"
    try:
        is_sent = run.send(form.get("name", ""), value, id=message_id)
    except (ValueError, StepError) as error:  # the name or the value is invalid
        raise NotAppliedError(str(error)) from None
    if not is_sent:
        raise NotAppliedError(f"{_name(record)} did not accept the message")
    return f"Sent the message to {_name(record)}."


def _remove_schedule(client: RaftClient, form: Form) -> str:
    remove_schedule(SharedConnection(client, _COMMAND_TIMEOUT), function := form.get("id", ""))
    return f"Removed the schedule of {function}."


def _repeat_run(client: RaftClient, form: Form) -> str:
    run, record = _run_from_form(client, form)
    after = _parse_int_field(form, "after") if form.get("after") else None
    if after is None and has_cleaned_up(record):
        raise NotAppliedError(f"{_name(record)} was cancelled with its cleanup. {REWIND_ADVICE}")
    if not run.repeat(after):
        raise NotAppliedError(
            f"{_name(record)} cannot be repeated: it has not failed, and is not waiting for a"
            " retry or for a worker with matching code"
        )
    if find_cancel_step(record._replace(steps=record.steps[:after])) is not None:
        return f"Resumed the cleanup of {_name(record)}, which remains cancelled."
    return f"Resumed {_name(record)}."


def _name(run: RunRecord) -> str:
    return f"run {truncate_line(run.id) or run.number}"


def _run_from_form(client: RaftClient, form: Form) -> tuple[Run[object], RunRecord]:
    """Return a handle and the record of the form's run, or raise `RunNotFoundError`.

    The run is looked up locally first. If some servers lack `raft.shared`, a command would wait for
    them instead of failing.
    """
    record = read_run(LocalReader(client), _parse_int_field(form, "id"))
    return Run(SharedConnection(client, _COMMAND_TIMEOUT), record.number), record


def _parse_int_field(form: Form, name: str) -> int:
    text = form.get(name, "")
    if not text.isdecimal() or len(text) > _MAX_DIGITS:
        raise NotAppliedError(f"the field {name} must be a number, not {text!r:.100}")
    return int(text)


ACTIONS: dict[str, Callable[[RaftClient, Form], str]] = {
    "transfer": _transfer_leadership,
    "snapshot": _take_snapshot,
    "add": _add_server,
    "promote": _promote_server,
    "demote": _demote_voter,
    "remove": _remove_server,
    "free": _free_lock,
    "cancel": _cancel_run,
    "repeat": _repeat_run,
    "delete": _delete_run,
    "send": _send_message,
    "unschedule": _remove_schedule,
}
