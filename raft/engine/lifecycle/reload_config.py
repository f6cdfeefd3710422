"""The settings that can change while a node runs: those of this node, or of all servers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from raft.config import ReloadableConfig, doubts, validate_config
from raft.engine.core import Core
from raft.engine.diagnostics.stats import describe_peers
from raft.engine.inbox_messages import ConfigReloaded
from raft.errors import DeadlockError, InvalidConfigError, RaftError, describe_error
from raft.interfaces import WithSettings
from raft.messages import SettingsRequest
from raft.types import Peer, RaftState, ServerID

_PATIENCE = 5.0  # seconds; a change takes microseconds, unless the thread waits for itself


class Settings:
    """Changes them; any thread."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._lock = core.runtime.lock()  # one change at a time

    def change(self, changes: Mapping[str, Any], *, may_wait: bool = True) -> None:
        """Change some settings of this node, all or none; see `Raft.reload_config`."""
        config = self._core.config
        if unknown := changes.keys() - set(ReloadableConfig.__slots__):
            names = ", ".join(sorted(unknown))
            raise InvalidConfigError(f"{names} cannot change while a node runs")
        if not self._lock.acquire(may_wait, _PATIENCE if may_wait else -1):
            raise DeadlockError(
                "another change of settings has not ended: try again; a signal handler that has"
                " interrupted it must set a flag instead"
            )
        try:
            validate_config(replace(config, **changes))
            for name, value in changes.items():
                setattr(config, name, value)
        finally:
            self._lock.release()
        for doubt in doubts(config):
            self._core.log.warning(doubt)
        self._core.inbox.post(ConfigReloaded())
        self._core.snapshotter.look_again()

    def change_all(self, changes: Mapping[str, float]) -> dict[ServerID, str]:
        """Change settings of all members; return who has not confirmed that, and why."""
        core = self._core
        if core.state.role is not RaftState.LEADER:
            raise core.not_leader()
        self.change(changes)
        # Those that answer come first: they hear the leader at its new pace already.
        peers = sorted(describe_peers(core), key=lambda peer: peer.failures)
        refusals = {peer.id: self._refusal(peer, changes) for peer in peers}
        return {server_id: reason for server_id, reason in refusals.items() if reason}

    def _refusal(self, peer: Peer, changes: Mapping[str, float]) -> str:
        core = self._core
        if not isinstance(core.transport, WithSettings):
            return "the transport cannot take settings to other servers"
        request = SettingsRequest(core.header, tuple(changes.items()))
        try:
            core.transport.change_settings(
                peer.id, peer.address, request, core.config.election_timeout
            )
        except (RaftError, OSError) as error:
            return describe_error(error)
        return ""
