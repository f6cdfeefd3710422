"""Who should lead if everybody is well: the server with the highest `Config.priority`.

Every server tells its priority with its answers. A leader hands over (thesis 3.10) to a server with
a higher one, once that has been well for a while. If leadership comes back from there soon, the
next while is twice as long: a server that fails again and again does not take the cluster along.
"""

from __future__ import annotations

from raft.engine.core import Core
from raft.types import Peer, ServerID, ServerSuffrage

_WHILE = 10.0  # election timeouts
_LONGEST = 3600.0  # seconds
_FORGIVEN = 10.0  # so many whiles after a transfer the first one counts again


class Preference:
    """Looks for a better leader while this server leads. Main thread only."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._chosen: ServerID = ""
        self._since = 0.0  # since when it is the one, and well

    def look(self, now: float) -> Peer | None:
        """Return the server that is to lead from now on, if there is one."""
        core = self._core
        well = [peer for peer in core.peers() if self._is_well(peer)]
        best = max(well, key=lambda peer: peer.priority, default=None)
        if best is None or best.priority <= core.config.priority:
            self._chosen = ""
            return None
        if best.id != self._chosen:
            self._chosen, self._since = best.id, now
        shortest = _WHILE * core.config.election_timeout
        handed_at, pause = core.handed_over.get(best.id, (now, shortest))
        if now - handed_at > _FORGIVEN * pause:
            pause = shortest
        if now - self._since < pause:
            return None
        self._since = now
        core.handed_over[best.id] = (now, min(2.0 * pause, _LONGEST))
        return best

    def _is_well(self, peer: Peer) -> bool:
        """Tell whether a server could take over within a moment."""
        config = self._core.config
        is_heard = not peer.failures and (peer.last_contact or 0.0) < config.heartbeat_timeout
        is_close = (peer.lag or 0) <= 2 * config.max_append_entries
        counts = peer.counts is True and peer.suffrage is ServerSuffrage.VOTER
        return is_heard and is_close and counts
