"""
The member's side of the gossip protocol.

A member exchanges changes with the other members and with its own clients, saves its replica, and decides when
deletions may be forgotten. The package's docstring defines the terms.

A flush passes through the members as follows. While it waits, the client sets `is_flushing` in its replies, and its
member then does the same in its replies to the other members. Each of them saves immediately, and reports back which of
the sender's changes are safe, so the fastest disk completes the flush. A backlog that takes several replies only counts
once the last one has arrived, because a key that is overwritten moves to the end of the backlog.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from coordlib.config.model import Tuning
from coordlib.errors import Overloaded
from coordlib.eventual.log import Place
from coordlib.eventual.replica import Replica
from coordlib.node.actions import Actions, SaveStates, Source
from coordlib.node.gossip.exchange import BEGINNING, ROUND_MS, Gossip, GossipPeer
from coordlib.node.gossip.horizon import Horizon
from coordlib.node.gossip.saving import SavedMaps, SaveProgress
from coordlib.node.network.calls import CallNode
from coordlib.node.network.scheduler import WorkKind, WorkScheduler
from coordlib.wire.messages import GossipQuery, GossipReply

__all__ = ["MemberGossip"]

CLIENT_MS: Final = 5
"""
How much a member lengthens its clients' polling interval for each connected peer.

This keeps the load low even with 20,000 clients.
"""


class MemberGossip(Gossip):
    """
    The member's side of the gossip protocol, which replicates all eventual maps.

    Args:
        quorum: Returns the size of a majority of the members.
        saved: The maps as loaded from disk, or None if this member has no disk.

    Attributes:
        wanted_horizon_ms: The time before which this member is ready to forget deletions. If the maps are kept in etcd,
            it only takes effect after it has been saved there.
    """

    def __init__(
        self,
        node: CallNode,
        out: Actions,
        replica: Replica,
        tuning: Tuning,
        scheduler: WorkScheduler,
        *,
        quorum: Callable[[], int],
        saved: SavedMaps | None,
    ) -> None:
        super().__init__(node, out, replica, Horizon(replica, tuning.eventual_memory_ms, quorum))
        self.wanted_horizon_ms = 0
        self._scheduler = scheduler
        self._saving = SaveProgress(replica, self.horizon, has_disk=saved is not None)
        self._is_saved_in_etcd = False
        self._is_sealed = False
        self._last_from_client = 0  # the number of our last change after the latest reply from a client
        self._clock_errors: dict[str, int] = {}  # by member: how many ms its clock is ahead of ours
        # Each peer's pending flushes, as (our change number, the peer's position). The peer's changes up to that
        # position are durable once ours are durable up to that number.
        self._peer_flushes: dict[Source, list[tuple[int, Place]]] = {}
        if saved is not None and saved.notes:
            self._cursors = self._saving.restore(saved)

    # -- peers ---------------------------------------------------------------------------------------------

    def source_gone(self, source: Source, now: int) -> None:
        super().source_gone(source, now)
        self._peer_flushes.pop(source, None)
        if isinstance(source, str):
            self._clock_errors.pop(source, None)

    def member_gone(self, name: str, now: int) -> None:
        """Forget everything about a member that was removed or replaced."""
        self.source_gone(name, now)
        self._cursors.pop(name, None)
        self.horizon.remove_member(name)

    def has_read_all(self, name: str) -> bool:
        """Return True if the member `name` has received this replica's contents, except possibly the latest changes."""
        if not self.replica.log.last:
            return True  # there is nothing to read
        peer = self._peers.get(name)
        return peer is not None and peer.has_read_all

    def is_kept_by(self, name: str) -> bool:
        """Return True if all of this replica's changes have been saved, or have been received by the member `name`."""
        return self.replica.log.last <= max(self._saving.up_to, self._acknowledged.get(name, 0))

    def seal(self) -> None:
        """Prepare a diskless member for shutdown: stop accepting changes, and send the remaining ones to its peers."""
        if self._is_sealed:
            return
        self._acknowledged.clear()  # the others must acknowledge again, because they may have crashed since
        self._is_sealed = True
        self.reschedule()
        self._mark_all_due()

    # -- polling -------------------------------------------------------------------------------------------

    def _ask_members(self, now: int) -> None:
        if self._is_in_use:
            for name in list(self._node.reachable_members()):
                if not self._peer(name, now).awaited_query:
                    self._ask(name, now)

    def _ask(self, source: Source, now: int) -> None:
        from_members = self._cursors.values() if isinstance(source, str) else ()
        self._send_query(source, now, seen=(*self._saving.past_runs, *from_members))

    def _receive_reply(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        if self._is_sealed and reply.changes:
            return
        super()._receive_reply(source, peer, reply, now)

    def _correct_clock(self, member: str, error_ms: int) -> None:
        """Record a member's clock offset, and shift this replica's clock to the median of all members' clocks."""
        self._clock_errors[member] = error_ms
        errors = sorted([*self._clock_errors.values(), 0])  # the 0 stands for our own clock
        median_ms = errors[(len(errors) - 1) // 2]
        self._clock_errors = {name: error - median_ms for name, error in self._clock_errors.items()}
        self.horizon.shift_clock(median_ms)

    def _accept(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        if reply.since != peer.cursor:
            self._saving.mark_notes_stale()  # so that a restart does not ask for these changes again
        self._merge(source, reply)
        peer.cursor = reply.since
        last = self.replica.log.last
        if reply.is_flushing and reply.is_complete:
            self._add_flush(source, last, reply.since)
        if isinstance(source, bytes):
            self._last_from_client = last
        else:
            self._note_member_progress(source, reply)
        self._pass_on_and_ask_again(source, reply, now)

    def _add_flush(self, source: Source, number: int, place: Place) -> None:
        """Record that a peer waits for its changes up to `place` to be safe, as they are with ours up to `number`."""
        # Keep only the oldest flush, so that it completes even if more keep coming, and the newest, which covers the
        # rest.
        flushes = self._peer_flushes.setdefault(source, [])
        del flushes[1:]
        flushes.append((number, place))
        if isinstance(source, bytes):
            self._flush_target = number  # ask the other members to save a client's changes too
        self._complete_flushes()

    def _note_member_progress(self, member: str, reply: GossipReply) -> None:
        """Record which of our changes another member reports as safe, and how far we have read its changes."""
        safe = self.replica.number_of(reply.safe)
        if safe > self._safe_at_peer:
            self._safe_at_peer = safe
            self._complete_flushes()
        if reply.is_complete:
            self.horizon.note_caught_up(member, reply.time_ms)
        self._record_progress(member, reply)

    # -- answering -----------------------------------------------------------------------------------------

    def _receive_query(self, source: Source, query: GossipQuery, now: int) -> None:
        if isinstance(source, bytes) and source not in self._peers:
            # Poll the other members even if there are no maps yet, so that the new client sees that we are in sync.
            self._peer(source, now)
            self._ask_members(now)
        super()._receive_query(source, query, now)

    def _answer(self, source: Source, now: int, *, is_overdue: bool = False) -> None:
        peer = self._peers[source]
        query = self._answerable_query(peer, is_overdue)
        if query is None:
            return
        if isinstance(source, str):
            self._answer_member(source, peer, query, is_overdue, now)
        elif self._scheduler.admits(WorkKind.ANSWER, source):
            self._answer_client(source, peer, is_overdue, now)
        elif not peer.is_deferred:
            self._defer_answer(source, peer, is_overdue)

    def _answer_member(self, member: str, peer: GossipPeer, query: GossipQuery, is_overdue: bool, now: int) -> None:
        has_flush_news = peer.safe != peer.reported_safe or self._has_unreported_flush(peer)
        # A sealed member needs the peer's next query, which says what the peer has.
        needs_acknowledgement = self._is_sealed and not self.is_kept_by(member)
        is_urgent = is_overdue or has_flush_news or needs_acknowledgement

        # The peer gets other members' changes directly from them, but its query may be too old to show that. So unless
        # it lacks changes from our own clients, do not answer such a query yet.
        is_query_outdated = self.replica.log.last > peer.last_at_query
        has_our_clients_changes = peer.received_up_to >= self._last_from_client
        if is_query_outdated and has_our_clients_changes and not is_urgent:
            return
        coming = {other.run: peer.last_at_query for name, other in self._peers.items() if isinstance(name, str)}
        self._send_changes(member, query, now, even_if_empty=is_urgent, coming=coming)

    def _defer_answer(self, route: bytes, peer: GossipPeer, is_overdue: bool) -> None:
        def try_later(error: Overloaded) -> None:
            peer.is_deferred = False  # the query is still pending, so the end of its round brings it up again

        peer.is_deferred = True
        answer = partial(self._answer_client, route, peer, is_overdue)
        self._scheduler.defer(WorkKind.ANSWER, route, 0, answer, try_later)

    def _answer_client(self, route: bytes, peer: GossipPeer, is_overdue: bool, now: int) -> None:
        peer.is_deferred = False
        query = self._answerable_query(peer, is_overdue)
        if query is None:
            return
        # While a client loads its maps, the application is waiting for the last reply.
        is_loading = not query.wait_ms or query.since == BEGINNING or peer.is_behind
        is_urgent = is_loading or is_overdue or peer.safe != peer.reported_safe
        size_bytes = self._send_changes(route, query, now, even_if_empty=is_urgent, coming={})
        self._scheduler.charge(route, size_bytes)

    # -- saving --------------------------------------------------------------------------------------------

    def unsaved(self, size_bytes_max: int = 1 << 62) -> SaveStates:
        """Return the changes that have not been saved to disk yet, up to `size_bytes_max` bytes."""
        return self._saving.take_batch(self._cursors, size_bytes_max)

    def saved(self, batch: SaveStates, is_durable: bool, now: int) -> None:
        """Record that a batch was written to the disk, or that the write failed."""
        self.reschedule()
        self._saving.finish(batch, is_durable, now)
        if is_durable:
            self._complete_flushes()

    def saved_in_etcd(self, up_to: int) -> None:
        """Record that this diskless member's changes up to number `up_to` have been saved in etcd."""
        self.reschedule()
        self._is_saved_in_etcd = True
        self._saving.up_to = up_to
        self.horizon.release_checkpoints()
        self._complete_flushes()

    @property
    def _safe(self) -> int:
        return max(self._saving.safe, self._safe_at_peer)

    def _complete_flushes(self) -> None:
        """Remove the peers' flushes whose changes are now safe, and schedule the replies that report this."""
        safe = self._safe
        for source, flushes in list(self._peer_flushes.items()):
            while flushes:
                number, place = flushes[0]
                if number > safe:
                    break
                del flushes[0]
                self._peers[source].safe = place
                self._due[source] = None
            if not flushes:
                del self._peer_flushes[source]

    # -- time ----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> int:
        return min(super().deadline, self._save_deadline)

    @property
    def _save_deadline(self) -> int:
        return self._saving.deadline(is_urgent=bool(self._peer_flushes))

    def tick(self, now: int) -> None:
        super().tick(now)
        if now >= self.horizon.next_checkpoint_ms:
            self._saving.mark_notes_stale()
            if self.horizon.add_checkpoint(now, self._acknowledged.values()):
                self._raise_horizon()
        self._saving.add_forgotten(self.horizon.forget())
        if now >= self._save_deadline:
            self._out.save = self._saving.begin(self._cursors, now)

    def _raise_horizon(self) -> None:
        if (horizon_ms := self.horizon.propose()) is not None:
            self.wanted_horizon_ms = horizon_ms
            if not self._is_saved_in_etcd:
                self.replica.horizon_ms = max(self.replica.horizon_ms, horizon_ms)
        self.horizon.release_checkpoints()

    def _end_round(self, source: Source, now: int) -> None:
        if isinstance(source, bytes):
            self._peers[source].round_ms = ROUND_MS + CLIENT_MS * len(self._peers)
        super()._end_round(source, now)
