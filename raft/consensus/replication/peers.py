"""Manages the leader's replicators, one for each other server in the cluster."""

import math
from collections.abc import Callable, Container, Iterable
from weakref import ref

from raft.consensus.core import Core
from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.disk_loss.voters import VoterTracker
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.heartbeat import HeartbeatStats, PeerPromise, ReplicationContext
from raft.consensus.replication.replicator import PeerReplicator, PeerStatus, TransferProgress
from raft.consensus.replication.snapshot_slots import SnapshotSlots
from raft.errors import NoThreadError
from raft.messages import IncarnationRecord, RPCHeader, ServerReport
from raft.observer import PeerObservation
from raft.types import NO_INDEX, Configuration, Peer, Server, ServerID, ServerSuffrage
lazy from raft.engine.leader_hooks import LeaderHooks

# After a non-voter has deposed this node twice, the leader ignores its newer terms for this many
# heartbeat timeouts.
_DISRUPTIVE_PEER_TIMEOUTS = 10.0
# The leader keeps replicating to a removed peer for this many heartbeat timeouts, so that the peer
# learns of its removal.
_REMOVAL_GRACE_TIMEOUTS = 2.0
_NEAR_ROUND_TRIP = 0.001  # seconds within which a peer on a fast network answers a heartbeat
_MAX_BATCH_DELAY = 0.1  # seconds for which an entry waits to be sent to the non-voters
_FEW_NONVOTERS = 3  # so few may be spare copies, and get each entry at once
_STOP_POLL_INTERVAL = 0.002  # seconds


def make_replication_context(
    core: Core,
    commitment: Commitment,
    *,
    verify_sequence: Callable[[], int],
    overdue: Callable[[], float],
    is_restoring: Callable[[], bool],
    hooks: Callable[[], LeaderHooks],
) -> ReplicationContext:
    """Build the context that all replicators of a new leader share."""
    initial_commit = core.state.commit_index

    def records_for(peer: ServerID) -> tuple[IncarnationRecord, ...]:
        return tuple(
            record._replace(has=commitment.acknowledged_commit_index(peer, record.incarnation))
            if record.server_id == peer
            else record
            for record in core.incarnations.records_to_broadcast(core.header, core.epochs.latest())
        )

    return ReplicationContext(
        runtime=core.runtime,
        config=core.config,
        threads=core.threads,
        logger=core.logger,
        log=core.raft_log,
        snapshots=core.snapshots,
        transport=core.transport,
        header=core.header,
        term=core.hard_state.term,
        commitment=commitment,
        commit_index=lambda: max(initial_commit, commitment.commit_index),
        verify_sequence=verify_sequence,
        post=core.inbox.post,
        post_urgent=core.inbox.handle_or_post,
        emit=core.emit,
        incarnation_records=records_for,
        # Ranges from before this start are sent only once replaying the log has confirmed them.
        term_ranges=lambda: core.commit_history.ranges(upto=core.state.applied_index),
        metrics=core.metrics,
        lease_check_overdue=overdue,
        snapshot_slots=SnapshotSlots(core.runtime),
        silences=core.silences,
        is_restoring=is_restoring,
        make_report=lambda silences: hooks().make_report(silences),
        on_report=lambda before, report: hooks().on_report(before, report),
        last_invalid_snapshot=core.hooks.last_invalid_snapshot,
    )


class Peers:
    """Starts and stops replicators to match the latest configuration.

    Main thread only, unless a method says otherwise.
    """

    def __init__(self, core: Core, links: ReplicationContext, commitment: Commitment) -> None:
        self._core = core
        self._links = links
        self.voters = VoterTracker(core, links.term, commitment, self.send_records)
        self._replicators: dict[ServerID, PeerReplicator] = {}
        # The replicators of voters and staging servers, which every request waits for.
        self._voting: dict[ServerID, PeerReplicator] = {}
        self.batch_due_at = math.inf  # when to call `send_batches`
        self._stop_at = math.inf  # see `wait_for_nonvoters`
        self._published: tuple[PeerReplicator, ...] = ()  # a copy that any thread may read
        # Replicators that are still notifying removed peers. Weak references suffice, because each
        # replicator's threads keep it alive until it finishes.
        self._departing: list[ref[PeerReplicator]] = []
        # True if a peer has no replicator. `on_tick` then tries again to start one.
        self._has_missing_replicators = False
        # Disruptive peers that the leader has stopped replicating to, because it is ignoring their
        # newer terms.
        self._suspended: set[ServerID] = set()
        self.are_near = False  # True if a majority of the voters is on a fast network
        self.distant_minority: set[ServerID] = set()  # the other voters, in that case

    def set_configuration(self, configuration: Configuration) -> None:
        """Start, update or stop replicators, so that each peer in `configuration` has one."""
        wanted = {s.id: s for s in configuration.servers if s.id != self._core.local_id}
        self._has_missing_replicators = False
        self._suspended.intersection_update(wanted)
        for server in wanted.values():
            replicator = self._replicators.get(server.id)
            if replicator is None:
                self._start(server)
            elif replicator.status().server.address != server.address:
                replicator.update_address(server)
                self._core.logger.info("updating peer address peer=%s", server.id)
        for server_id in [peer for peer in self._replicators if peer not in wanted]:
            self._retire_replicator(self._replicators.pop(server_id))
        self.voters.on_configuration_change(configuration)
        for server_id, replicator in self._replicators.items():
            if configuration.has_vote(server_id) and not self.voters.knows_incarnation(server_id):
                replicator.heartbeats.reset_incarnation()
            replicator.set_nonvoter(wanted[server_id].suffrage is ServerSuffrage.NONVOTER)
        self._publish()
        if self._core.metrics is not None:
            self._core.metrics.set_gauge("raft.peers", len(configuration.servers))

    def _publish(self) -> None:
        replicators = self._replicators
        self._published = tuple(replicators.values())
        self._voting = {
            i: peer for i, peer in replicators.items() if not peer.heartbeats.is_nonvoter
        }
        self._schedule_batches()

    def _start(self, server: Server) -> None:
        if server.id in self._suspended and self._is_disruptive(server.id):
            self._has_missing_replicators = True
            return
        replicator = PeerReplicator(self._links, server, self._core.raft_log.last_index() + 1)
        try:
            replicator.start()
        except NoThreadError as error:
            self._has_missing_replicators = True
            replicator.stop()  # one of its threads may already have started
            if self._core.threads.spawn_warning_throttle.allow():
                self._core.logger.warning("cannot replicate yet peer=%s error=%s", server.id, error)
            return
        self._replicators[server.id] = replicator
        self._core.emit(PeerObservation(removed=False, peer=server))
        self._core.logger.info("added peer, starting replication peer=%s", server.id)

    def _is_trusted_voter(self, server_id: ServerID) -> bool:
        """Return True if the server is a voter whose data directory has not been replaced."""
        core = self._core
        has_vote = core.membership.latest.has_vote(server_id)
        return has_vote and server_id not in core.incarnations.replaced_voters()

    def _is_disruptive(self, server_id: ServerID) -> bool:
        is_ignored = self._core.elections.disruptive_servers.is_ignored(server_id)
        return is_ignored and not self._is_trusted_voter(server_id)

    def accepts_term_from(self, server_id: ServerID) -> bool:
        """Return True if a newer term from this server should depose the leader.

        Return False for a server without a valid vote that has deposed this node repeatedly. In
        that case, also suspend replication to the server for as long as `DisruptiveServers` ignores
        it.
        """
        if not self._is_disruptive(server_id):
            return True
        replicator = self._replicators.pop(server_id, None)
        if replicator is not None:
            replicator.stop()
            self._suspended.add(server_id)
            self._has_missing_replicators = True
            self._publish()
        return False

    def record_deposed_by(self, server_id: ServerID, incarnation: str, newer: int) -> None:
        """Log that a peer's newer term deposed this leader, and track non-voters that do so."""
        core = self._core
        core.logger.info("peer has newer term, stepped down peer=%s newer=%d", server_id, newer)
        if core.incarnations.verdict(server_id, incarnation) is IncarnationVerdict.ANOTHER:
            core.incarnations.report_excluded_voter(server_id, incarnation)
        if self._is_trusted_voter(server_id):
            return
        if pause := core.elections.disruptive_servers.record_disruption(
            server_id, _DISRUPTIVE_PEER_TIMEOUTS * core.config.heartbeat_timeout
        ):
            core.logger.warning(
                "non-voter repeatedly forced the leader to step down, temporarily ignoring its"
                " higher terms seconds=%.1f peer=%s",
                pause,
                server_id,
            )

    def _retire_replicator(self, replicator: PeerReplicator) -> None:
        server = replicator.status().server
        seconds = self._core.config.heartbeat_timeout * _REMOVAL_GRACE_TIMEOUTS
        replicator.stop_after_removal(self._core.raft_log.last_index(), seconds)
        alive = [each for each in self._departing if each() is not None]
        self._departing = [*alive, ref(replicator)]
        self._core.emit(PeerObservation(removed=True, peer=server))
        self._core.logger.info("removed peer, stopping replication peer=%s", server.id)

    def on_tick(self) -> None:
        """Retry replicators that failed to start, count silences, and check for disk loss."""
        if self._has_missing_replicators:
            self.set_configuration(self._core.membership.latest)
        self._find_distant_voters()
        self._core.silences.count(
            i for i, peer in self._replicators.items() if peer.heartbeats.is_silent()
        )
        self.voters.on_tick(
            {i: peer.heartbeats.incarnation_and_epoch for i, peer in self._replicators.items()}
        )

    def _find_distant_voters(self) -> None:
        latest = self._core.membership.latest
        hearts = {i: peer.heartbeats for i, peer in self._voting.items() if latest.has_vote(i)}
        distant = {
            i
            for i, each in hearts.items()
            if each.failures or each.fastest_round_trip >= _NEAR_ROUND_TRIP
        }
        self.are_near = 2 * len(distant) < len(latest.voters())
        self.distant_minority = distant if self.are_near else set()

    def kick(self, server_id: ServerID | None = None) -> None:
        """Wake one peer's replicator, or all of them, to send new entries or the commit index."""
        for each in self._replicators if server_id is None else (server_id,):
            if (replicator := self._replicators.get(each)) is not None:
                replicator.trigger_send()

    def send_entries(
        self, waiting: Iterable[ServerID] = (), *, skip: Container[ServerID] = ()
    ) -> None:
        """Send new entries or the commit index to the voters, and to the `waiting` servers.

        The other non-voters get them with the next batch, unless there are only a few.
        """
        for server_id, replicator in self._voting.items():
            if server_id not in skip:
                replicator.trigger_send()
        if nonvoters := len(self._replicators) - len(self._voting):
            is_fleet = nonvoters > _FEW_NONVOTERS
            for server_id in dict.fromkeys(waiting) if is_fleet else self._replicators:
                if server_id not in self._voting and server_id not in skip:
                    self.kick(server_id)
            self._schedule_batches()

    def _schedule_batches(self) -> None:
        if self.batch_due_at == math.inf and len(self._voting) < len(self._replicators):
            delay = min(2 * self._core.config.commit_timeout, _MAX_BATCH_DELAY)
            self.batch_due_at = self._core.runtime.monotonic() + delay

    def send_batches(self) -> None:
        """Bring the non-voters up to date, if that is due."""
        if self._core.runtime.monotonic() < self.batch_due_at:
            return
        self.batch_due_at, last = math.inf, self._core.raft_log.last_index()
        if self._core.state.commit_index < last:  # they will need the commit index too
            self._schedule_batches()
        for replicator in self._replicators.values():
            if replicator.heartbeats.is_nonvoter:
                replicator.announce_commit(last)

    def wait_for_nonvoters(self, at_least: float = 0.0, at_most: float = math.inf) -> None:
        """Wait until the reachable non-voters have the present log and commit index. Thread-safe.

        A stopping leader calls this, because no other leader may follow. All calls share half of
        `shutdown_timeout`. A non-voter that reports a later term is left to that term's leader.
        """
        core, now = self._core, self._core.runtime.monotonic
        # A new leader may not know yet that its last entries were acknowledged.
        goal = core.raft_log.last_index(), core.state.commit_index
        self._stop_at = min(self._stop_at, now() + core.config.shutdown_timeout / 2)
        until = min(max(self._stop_at, now() + at_least), now() + at_most)
        while behind := [each for each in self._published if each.is_nonvoter_behind(*goal)]:
            if now() >= until:
                ids = ",".join(each.status().server.id for each in behind)
                core.logger.warning("stopping although non-voters lack entries peers=%s", ids)
                return
            core.main_exited.wait(_STOP_POLL_INTERVAL)

    def send_last_batch(self) -> None:
        """Bring the non-voters up to date, because this server stops and appends nothing more."""
        core = self._core
        brief = min(core.config.election_timeout, core.config.shutdown_timeout) / 4
        may_owe_vote = not core.inbox.closed and self.reachable_headers(only_voters=True)
        for replicator in self._voting.values():
            replicator.stop()  # further heartbeats would delay an election
        self.kick()
        self.wait_for_nonvoters(at_least=brief, at_most=brief if may_owe_vote else math.inf)

    def announce_commit(self, server_id: ServerID, index: int) -> None:
        """Make sure that a peer learns that `index` is committed, because its readers wait."""
        if (replicator := self._replicators.get(server_id)) is not None:
            replicator.announce_commit(index)

    def probe_again(self) -> None:
        for replicator in self._replicators.values():
            replicator.probe_again()

    def send_snapshot(self, server_id: ServerID, needs: int) -> bool:
        """Send the newest snapshot to a peer that cannot get past entry `needs` without one.

        Return False if that snapshot is too old for this. A `needs` of 0 asks for nothing.
        """
        newest = self._core.raft_log.snapshot_boundary().index
        if NO_INDEX < needs <= newest and (replicator := self._replicators.get(server_id)):
            replicator.send_snapshot(newest)
        return needs <= newest

    def send_records(self) -> None:
        for replicator in self._replicators.values():
            replicator.send_records()

    def heartbeat_now(self) -> None:
        """Send every peer a heartbeat that starts after this call."""
        for replicator in self._replicators.values():
            replicator.heartbeats.request_heartbeat()

    def heartbeat_peer(self, server_id: ServerID) -> None:
        """Like `heartbeat_now`, but for one peer."""
        if (replicator := self._replicators.get(server_id)) is not None:
            replicator.heartbeats.request_heartbeat()

    def heartbeat_voters(self) -> None:
        """Like `heartbeat_now`, but only for the peers whose responses can confirm a read."""
        for replicator in self._voting.values():
            replicator.heartbeats.request_heartbeat()

    def last_contacts(self) -> dict[ServerID, float]:
        """Return the last contact time of each peer, omitting voters that have lost their data."""
        return {
            i: peer.heartbeats.last_contact
            for i, peer in self._replicators.items()
            if i not in self.voters.excluded
        }

    def responsive_voters(self) -> set[ServerID]:
        """Return the other voters that have responded recently and have not lost their data."""
        now, timeout = self._core.runtime.monotonic(), self._core.config.heartbeat_timeout
        recent = [i for i, heard in self.last_contacts().items() if now - heard < timeout]
        return {i for i in recent if self._core.membership.latest.has_vote(i)}

    def reachable_headers(self, *, only_voters: bool = False) -> dict[ServerID, RPCHeader]:
        """Return the header of each reachable peer's latest response.

        The header is empty for a peer that has not responded yet. Staging servers count as voters.
        """
        since = self._core.runtime.monotonic() - self._core.config.heartbeat_timeout
        peers = self._voting if only_voters else self._replicators
        hearts = {i: peer.heartbeats for i, peer in peers.items()}
        return {
            i: h.peer_header for i, h in hearts.items() if h.last_contact > since and not h.failures
        }

    def reachable_reports(
        self, *, only_voters: bool = False, since: float = -math.inf
    ) -> dict[ServerID, ServerReport]:
        """Return the reports that the reachable peers have given to requests sent after `since`."""
        reachable = self.reachable_headers(only_voters=only_voters)
        hearts = (self._replicators[i].heartbeats for i in reachable)
        return {each.id: each.report() for each in hearts if each.reported_at > since}

    def have_voters_reported(self, since: float = -math.inf) -> bool:
        """Return True if `reachable_reports` lacks no reachable voter."""
        reachable = self.reachable_headers(only_voters=True)
        return all(self._replicators[i].heartbeats.reported_at > since for i in reachable)

    def is_down(self, server_id: ServerID, since: float = -math.inf) -> bool:
        """Return True if a peer has accepted no connection after `since` and its latest response.

        A process that is merely busy is silent too, but its kernel accepts connections.
        """
        if (peer := self._replicators.get(server_id)) is None:
            return False
        return peer.heartbeats.unreachable_at > max(since, peer.heartbeats.last_contact)

    def alive(self) -> list[ServerID]:
        """Return the peers that are at worst busy: their last heartbeat succeeded or timed out."""
        errors = {i: each.error for i, each in self.heartbeat_stats().items()}
        return [i for i, error in errors.items() if not error or issubclass(error, TimeoutError)]

    def have_answered_since(self, moment: float) -> bool:
        """Return True if each reachable peer has answered a request sent after `moment`."""
        hearts = (self._replicators[i].heartbeats for i in self.reachable_headers())
        return all(each.answered_request_at > moment for each in hearts)

    def header_since(self, server_id: ServerID, moment: float) -> RPCHeader | None:
        """Return a member's latest header, if it has answered a request sent after `moment`."""
        if server_id == self._core.local_id:
            return self._core.header
        peer = self._replicators.get(server_id)
        if peer is None or peer.heartbeats.answered_request_at <= moment:
            return None
        return peer.heartbeats.peer_header

    def counting_servers(self) -> set[ServerID]:
        """Return this server, and the peers that respond and are not known to have lost data."""
        responding = {i for i, said in self.reachable_headers().items() if said.id or said.address}
        return (responding - self.voters.excluded) | {self._core.local_id}

    def storing_servers(self) -> set[ServerID]:
        """Return the counting servers that accept entries. Heartbeats succeed on a failed disk."""
        failing = {
            i
            for i, peer in self._replicators.items()
            if peer.status().failures or not peer.heartbeats.has_answered_since_move()
        }
        return self.counting_servers() - failing

    def asking_for_vote(self) -> list[PeerStatus]:
        """Return the reachable peers that ask to be readmitted with their present disk."""
        return [
            self._replicators[i].status()
            for i, header in self.reachable_headers().items()
            if self._replicators[i].heartbeats.asking_incarnation == header.incarnation
        ]

    def lease_promise(self, server_id: ServerID) -> PeerPromise:
        """Return a peer's latest promise, which is empty if it has no replicator."""
        replicator = self._replicators.get(server_id)
        return PeerPromise() if replicator is None else replicator.heartbeats.lease_promise

    def last_error(self, server_id: ServerID) -> str:
        peer = self._replicators.get(server_id)
        return peer.heartbeats.last_error if peer is not None else ""

    def progress(self) -> dict[ServerID, TransferProgress]:
        """Return each peer's replication progress, omitting voters that have lost their data."""
        excluded = self.voters.excluded
        return {
            i: peer.transfer_progress()
            for i, peer in self._replicators.items()
            if i not in excluded
        }

    def next_indexes(self) -> dict[ServerID, int]:
        return {i: peer.status().next_index for i, peer in self._replicators.items()}

    def states(self) -> tuple[Peer, ...]:
        """Return the replication state of each peer. Thread-safe."""
        return tuple([self._describe(peer.status()) for peer in self._published])

    def headers(self) -> list[RPCHeader]:
        """Return the header of each peer's latest response. Thread-safe."""
        return [peer.heartbeats.peer_header for peer in self._published]

    def reports(self) -> dict[ServerID, ServerReport]:
        """Return the latest report of each peer that has responded. Thread-safe."""
        hearts = (peer.heartbeats for peer in self._published)
        return {each.id: each.report() for each in hearts if each.reported_at > -math.inf}

    def heartbeat_stats(self) -> dict[ServerID, HeartbeatStats]:
        """Return what the heartbeats to each peer have shown. Thread-safe."""
        return {peer.heartbeats.id: peer.heartbeats.stats() for peer in self._published}

    def indexes(self) -> list[int]:
        """Return the last log index of each reachable peer. Thread-safe.

        For a peer that is receiving a snapshot, return the last index of that snapshot.
        """
        return [
            index for peer in self._published if (index := _expected_match_index(peer)) is not None
        ]

    def _describe(self, status: PeerStatus) -> Peer:
        """Convert a replicator's status into a public `Peer` record. Thread-safe and lock-free."""
        core, peer = self._core, status.server.id
        now = core.state.published()
        server = now.configuration.server(peer) or status.server
        # Before its first failure, this leader cannot know that a member is still silent.
        silence = core.silences.seconds(peer) if status.failures else 0.0
        return Peer(
            server.id,
            server.address,
            server.suffrage,
            counts=now.configuration.has_vote(peer) and peer not in self.voters.excluded,
            match_index=status.match_index,
            next_index=status.next_index,
            lag=max(0, now.last_log.index - status.match_index),
            last_contact=max(silence, core.seconds_since_contact(status.last_contact)),
            failures=status.failures,
            last_error=status.last_error,
            activity=status.activity,
            round_trip=status.round_trip,
        )

    def stop(self) -> None:
        """Stop all replicators, including those of removed peers, without waiting for them."""
        self._published = ()
        for replicator in (*self._replicators.values(), *(each() for each in self._departing)):
            if replicator is not None:
                replicator.stop()


def _expected_match_index(peer: PeerReplicator) -> int | None:
    """Return a peer's match index, or the last index of the snapshot being sent to it.

    Return None if the peer is unreachable or has not yet responded to this leader.
    """
    sending, status = peer.snapshot_sender.transfer, peer.status()
    if sending is not None:
        return sending.last_index
    return None if status.failures else status.match_index or None
