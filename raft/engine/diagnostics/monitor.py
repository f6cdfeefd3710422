"""The monitor thread, which runs the checks that may block. Safety depends on none of them.

Open connections outlast a change of a firewall, and followers have no reason to call each other.
Without a check, a broken link would therefore show only when the next election fails.
"""

import errno
import math
import os
from collections.abc import Callable

from raft.engine.diagnostics.explain import describe_current_entry, publish_status
from raft.engine.diagnostics.slow_hosts import DelayMeter
from raft.engine.services import Services
from raft.errors import RaftError, describe_error
from raft.interfaces import WithHangups
from raft.types import Server, sendable_text

_INTERVAL = 1.0  # seconds between rounds, and so between checks of a link that has failed
_LINK_INTERVAL = 10.0  # seconds between checks of a link that works
_MIN_DIAL_TIMEOUT = 2.0  # seconds
_FIRST_STACK_DELAY = 5.0  # seconds until an `apply` is logged, and again whenever its age doubles


class Monitor:
    """Keeps `Services.status` current, even while the main thread waits for a stalled disk."""

    def __init__(self, core: Services, format_stack: Callable[[], str] = str) -> None:
        self._core = core
        self._format_stack = format_stack  # of the FSM thread
        self._logged_batch: float | None = None  # when it began
        self._next_stack_age = _FIRST_STACK_DELAY
        self._dialer: WithHangups | None = None
        # The protocol of hashicorp/raft has no handshake, and could not report the outcome.
        if isinstance(core.transport, WithHangups) and core.leader_client.supports_forwarding():
            self._dialer = core.transport
        self._worked_at: dict[Server, float] = {}  # all times are uptimes
        self._failed_at: dict[Server, float] = {}

    def run(self) -> None:
        """Run the checks until the node's main thread exits."""
        core, meter = self._core, DelayMeter(self._core)
        while meter.sleep(_INTERVAL):
            try:
                core.status.lacks_descriptors = _lacks_descriptors()
                self._log_stuck_apply()
                self.check_links()
                publish_status(core)
            except Exception as error:  # noqa: BLE001 - a diagnosis must never halt the node
                core.logger.debug("failed to check this server error=%r", error)

    def _log_stuck_apply(self) -> None:
        """Log the entry and the traceback of an `apply` that does not return."""
        core = self._core
        if (since := core.fsm.applying_since) != self._logged_batch:
            self._logged_batch, self._next_stack_age = since, _FIRST_STACK_DELAY
        method, seconds = core.fsm.activity()
        if method == "apply" and seconds >= self._next_stack_age:
            self._next_stack_age = 2 * seconds
            core.logger.warning(
                "the state machine is still applying %s seconds=%.0f\n%s",
                *(describe_current_entry(core), seconds, self._format_stack()),
            )

    def check_links(self) -> None:
        """Dial the other voters that are due, and record those that fail twice in a row."""
        core, status = self._core, self._core.status
        now = core.state.published()
        if self._dialer is None or not (
            now.leader_id and now.configuration.has_vote(core.local_id)
        ):
            status.failed_links = {}
            return
        failed, timeout = {}, max(_MIN_DIAL_TIMEOUT, core.config.election_timeout)
        for server in now.configuration.voters():
            began = status.uptime()
            is_due = began >= self._worked_at.get(server, -math.inf) + _LINK_INTERVAL
            if server.id == core.local_id or not is_due:
                continue
            try:
                self._dialer.check_peer(server.id, server.address, timeout)
            except (RaftError, OSError) as error:
                if (earlier := self._failed_at.get(server)) is not None:
                    failed[server.id] = earlier, sendable_text(describe_error(error))
                self._failed_at[server] = began
            else:
                self._worked_at[server] = began
                self._failed_at.pop(server, None)
        for times in self._worked_at, self._failed_at:
            for server in [each for each in times if now.configuration.server(each.id) is None]:
                del times[server]
        status.failed_links, status.reached = failed, frozenset(self._worked_at)


def _lacks_descriptors() -> bool:
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno in (errno.EMFILE, errno.ENFILE)
    return False
