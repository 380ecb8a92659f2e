"""
The member's side of the gossip protocol, by which the nodes exchange their changes to eventual maps.

A member has a replica of all eventual maps. It polls the other members and its own clients for their changes, and
answers their queries for its own. The base class `Gossip` runs this exchange, and calls the methods that are overridden
here. A member also saves its replica, and advances the horizon.

A peer is identified by a `Source`: a member by its name, which is a `str`, and a client by the route of its connection,
which is `bytes`. A `Place` is a position in a peer's changes: the peer's run, and the number of a change. Our cursor
for a peer is the place up to which we have its changes. Each reply has the next cursor in its field `since`. The
cursors and the horizon are saved with the maps, as *notes*.

A client's flush is completed as follows:

1. The client sets `is_flushing` in its replies to its member.
2. That member sets `is_flushing` in its replies to the other members.
3. Each member saves immediately, and reports back which of the sender's changes are safe. The fastest disk therefore
   completes the flush.

The replies in steps 1 and 3 are sent at once. Those in step 2 are batched like any other changes, because the member's
own disk is usually the fastest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from coordlib.config.model import Tuning
from coordlib.errors import Overloaded
from coordlib.eventual.log import Place
from coordlib.eventual.replica import Replica
from coordlib.node.actions import Actions, SaveStates, Source
from coordlib.node.gossip.exchange import BEGINNING, NO_QUERY, ROUND_MS, Gossip, GossipPeer
from coordlib.node.gossip.horizon import Horizon
from coordlib.node.gossip.saving import SavedMaps, SaveProgress
from coordlib.node.network.calls import CallNode
from coordlib.node.network.scheduler import WorkKind, WorkScheduler
from coordlib.wire.layout import INT_MAX
from coordlib.wire.messages import GossipQuery, GossipReply

__all__ = ["MemberGossip"]

CLIENT_MS: Final = 5
"""
The time that each connected peer adds to the interval at which a member and its idle clients poll each other.

With 20,000 clients, the interval is about 100 s, which keeps the load low.
"""


class MemberGossip(Gossip):
    """
    The member's side of the gossip protocol, which replicates all eventual maps.

    Args:
        quorum: Returns the size of a majority of the members, including learners.
        has_majority_of_voters: Returns True if the given members and this one include a majority of the voters.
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
        has_majority_of_voters: Callable[[Iterable[str]], bool],
        saved: SavedMaps | None,
    ) -> None:
        horizon = Horizon(replica, tuning.eventual_memory_ms, lambda: INT_MAX if self._awaits_etcd else quorum())
        super().__init__(node, out, replica, horizon)
        self.wanted_horizon_ms = 0
        self._scheduler = scheduler
        self._has_majority_of_voters = has_majority_of_voters
        self._saving = SaveProgress(replica, self.horizon, has_disk=saved is not None)
        self._are_maps_in_etcd = False  # True if this member keeps its maps in etcd rather than on a disk
        self._awaits_etcd = False  # it has not loaded them from there yet, so no majority can put it in sync
        self._is_sealed = False  # this member is shutting down, and accepts no more changes; see `seal`
        self._last_from_client = 0  # our last change number, as of the latest reply from a client
        self._clock_errors: dict[str, int] = {}  # by member: how many ms its clock is ahead of ours
        # Each peer's pending flushes, oldest first, as pairs (`our_number`, `its_place`). See `_add_flush`.
        self._peer_flushes: dict[Source, list[tuple[int, Place]]] = {}
        self._flushed_peers: dict[Source, None] = {}  # an ordered set of those whose flushes have just completed
        if saved is not None and saved.notes:
            self._cursors = self._saving.restore(saved)

    # -- peers ---------------------------------------------------------------------------------------------

    def source_gone(self, source: Source, now: int) -> None:
        super().source_gone(source, now)
        self._peer_flushes.pop(source, None)
        if isinstance(source, str):  # a member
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
        self._acknowledged.clear()  # a peer may have crashed since it acknowledged, so it must do so again
        self._is_sealed = True
        self.reschedule()
        self._schedule_all_answers()

    # -- polling -------------------------------------------------------------------------------------------

    def _ask_members(self, now: int) -> None:
        """Send a query to each reachable member, unless we are already waiting for its reply."""
        if self._is_in_use:
            for name in list(self._node.reachable_members()):
                if self._get_or_add_peer(name, now).awaited_number == NO_QUERY:
                    self._ask_peer(name, now)

    def _ask_peer(self, source: Source, now: int) -> None:
        """Ask the peer for its new changes, except those that we already have from their original sender."""
        # The peer may have changes that came from us before a restart, and that we have loaded from our disk.
        own_saved = self._saving.past_runs
        # A member also passes on the changes of the other members, which we poll ourselves.
        from_members = self._cursors.values() if isinstance(source, str) else ()
        self._send_query(source, now, seen=(*own_saved, *from_members))

    def _receive_reply(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        if self._is_sealed and reply.changes:
            return  # a reply without changes is still handled, because it may complete a flush
        super()._receive_reply(source, peer, reply, now)

    def _correct_clock(self, member: str, error_ms: int) -> None:
        """Record a member's clock offset, and shift this replica's clock to the median of all members' clocks."""
        self._clock_errors[member] = error_ms
        errors = sorted([*self._clock_errors.values(), 0])  # the 0 stands for our own clock
        median_ms = errors[(len(errors) - 1) // 2]
        # The offsets are relative to our clock, which is about to move.
        self._clock_errors = {name: error - median_ms for name, error in self._clock_errors.items()}
        self.horizon.shift_clock(median_ms)

    def _accept_reply(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """Merge a peer's changes, record any flush that it is waiting for, and ask it again."""
        if reply.since != peer.cursor:
            self._saving.mark_notes_stale()  # save the new cursor, so that we resume there after a restart
        self._merge(source, reply)
        peer.cursor = reply.since
        last_change = self.replica.log.last
        # A flush begins only with a complete reply. If the peer's change 90 overwrites the key of its change 1, it
        # keeps only change 90, so a partial reply that ends at change 50 has neither value.
        if reply.is_flushing and reply.is_complete:
            self._add_flush(source, last_change, reply.since)
        if isinstance(source, bytes):  # a client
            self._last_from_client = last_change
        else:
            self._note_member_progress(source, reply)
        self._pass_on_and_ask_again(source, reply, now)

    def _add_flush(self, source: Source, our_number: int, its_place: Place) -> None:
        """
        Record that the peer `source` is waiting for its changes up to `its_place` to be safe.

        We have merged those changes, so they are safe as soon as our own changes are safe up to `our_number`.
        """
        # Keep at most two flushes for each peer. The oldest one stays, so that it completes even if new ones keep
        # arriving. The newest one covers all those in between.
        flushes = self._peer_flushes.setdefault(source, [])
        del flushes[1:]
        flushes.append((our_number, its_place))
        if isinstance(source, bytes):  # a client
            self._flush_target = our_number  # this sets `is_flushing` in our replies to the other members
        self._complete_flushes()

    def _note_member_progress(self, member: str, reply: GossipReply) -> None:
        """Record which of our changes another member reports as safe, and how far we have read its changes."""
        safe = self.replica.number_of(reply.safe)
        if safe > self._saved_by_member_up_to:
            self._saved_by_member_up_to = safe
            self._complete_flushes()
        self._record_progress(member, reply)

    def _note_caught_up(self, member: str, reply: GossipReply) -> None:
        was_ever_in_sync = self._was_ever_in_sync
        self.horizon.note_caught_up(member, reply.time_ms)
        super()._note_caught_up(member, reply)
        self._note_majority_of_voters()
        if not was_ever_in_sync:
            self._schedule_all_answers()  # clients may be waiting to load their maps

    def _note_majority_of_voters(self) -> None:
        """Count as having been in sync once a majority of the voters is read, because a learner may never start."""
        if not self._awaits_etcd and self._has_majority_of_voters(self.horizon.caught_up_members):
            self.horizon.note_synced(1)  # the earliest time that does not mean never

    @property
    def _was_ever_in_sync(self) -> bool:
        """False while this member is new or has a new disk, and so cannot tell an empty map from one that it lacks."""
        return self.horizon.synced_ms() > 0

    # -- answering -----------------------------------------------------------------------------------------

    def _receive_query(self, source: Source, query: GossipQuery, now: int) -> None:
        if isinstance(source, bytes) and source not in self._peers:  # a new client
            # Poll the other members even if there are no maps yet, so that the new client sees that we are in sync.
            self._get_or_add_peer(source, now)
            self._ask_members(now)
        if not self._was_ever_in_sync:
            self._note_majority_of_voters()  # this member may be the only voter
        super()._receive_query(source, query, now)

    def _answer_peer(self, source: Source, now: int, *, is_overdue: bool = False) -> None:
        """Answer the peer's waiting query if there is news for it, or if the query has timed out (`is_overdue`)."""
        peer = self._peers[source]
        query = self._answerable_query(peer, is_overdue)
        if query is None:
            return
        if isinstance(source, str):  # a member
            self._answer_member(source, peer, query, is_overdue, now)
        elif self._scheduler.admits(WorkKind.ANSWER, source):
            self._answer_client(source, peer, is_overdue, now)
        elif not peer.is_deferred:
            self._defer_answer(source, peer, is_overdue)

    def _is_holding_up_flush(self, peer: GossipPeer) -> bool:
        return peer.has_completed_flush

    def _answer_member(self, member: str, peer: GossipPeer, query: GossipQuery, is_overdue: bool, now: int) -> None:
        """
        Reply to another member's query, without sending changes that it receives from a third member anyway.

        A third member sends each of its changes to both of us. The peer's query lists what the peer has received from
        the others, so that we can omit it, but only up to the time when the query was sent.
        """
        has_flush_news = peer.has_completed_flush or self._has_unreported_flush(peer)
        # A member that is shutting down must learn whether the peer has all of its changes. Only the peer's next query
        # can say so, and the peer sends that query when it gets this reply.
        needs_acknowledgement = self._is_sealed and not self.is_kept_by(member)
        is_first_query = query.since == BEGINNING  # the peer's clients may not read until it has our reply
        is_urgent = is_overdue or has_flush_news or needs_acknowledgement or is_first_query

        # The peer receives the changes of our own clients only through us. Any other change that is newer than its
        # query is likely to reach it directly, and can wait until the query times out.
        has_changed_since_query = self.replica.log.last > peer.last_change_at_query
        has_our_clients_changes = peer.received_up_to >= self._last_from_client
        can_wait = has_changed_since_query and has_our_clients_changes
        if can_wait and not is_urgent:
            return
        # End the reply before the first change that another member has sent us since the query arrived.
        cutoffs = {other.run: peer.last_change_at_query for name, other in self._peers.items() if isinstance(name, str)}
        self._send_changes(member, query, now, even_if_empty=is_urgent, coming=cutoffs)

    def _defer_answer(self, route: bytes, peer: GossipPeer, is_overdue: bool) -> None:
        """Queue the reply to a client in the scheduler, which has no room for more work at the moment."""

        def try_later(error: Overloaded) -> None:
            peer.is_deferred = False  # the query is still pending, so `_end_round` will try to answer it

        peer.is_deferred = True
        answer = partial(self._answer_client, route, peer, is_overdue)
        # The size of the reply is not known yet, and is charged when it is sent.
        self._scheduler.defer(WorkKind.ANSWER, route, size_bytes=0, run=answer, refuse=try_later)

    def _answer_client(self, route: bytes, peer: GossipPeer, is_overdue: bool, now: int) -> None:
        peer.is_deferred = False
        query = self._answerable_query(peer, is_overdue)
        if query is None:
            return
        # While a client loads its maps, its application is blocked until the last reply, so even an empty reply must be
        # sent at once. The client is loading if its query does not wait, is its first, or continues a partial reply.
        is_loading = not query.wait_ms or query.since == BEGINNING or peer.was_reply_partial
        # Until this member has been in sync, the client would only ask again.
        is_urgent = (is_loading and self._was_ever_in_sync) or is_overdue or peer.has_completed_flush
        size_bytes = self._send_changes(route, query, now, even_if_empty=is_urgent, coming={})
        self._scheduler.charge(route, size_bytes)

    # -- saving --------------------------------------------------------------------------------------------

    def unsaved(self, size_bytes_max: int = 1 << 62) -> SaveStates:
        """Return the changes that have not been saved to disk yet: all of them, or up to `size_bytes_max` bytes."""
        return self._saving.take_batch(self._cursors, size_bytes_max)

    def saved(self, batch: SaveStates, is_durable: bool, now: int) -> None:
        """Record that a batch was written to the disk, or that the write failed."""
        self.reschedule()
        self._saving.finish(batch, is_durable, now)
        if is_durable:
            self._complete_flushes()

    def expect_maps_from_etcd(self) -> None:
        """Record that this diskless member's maps are kept in etcd, and have yet to be loaded from there."""
        self._are_maps_in_etcd = True
        self._awaits_etcd = True

    def loaded_from_etcd(self) -> None:
        """Record that the replica has everything that is saved in etcd, so that clients can load their maps from it."""
        self.reschedule()
        self._awaits_etcd = False
        self.horizon.note_synced(max(1, self.replica.horizon_ms))  # 0 would mean never
        self._schedule_all_answers()

    def saved_in_etcd(self, up_to: int) -> None:
        """Record that this diskless member's changes up to number `up_to` have been saved in etcd."""
        self.reschedule()
        self._saving.up_to = up_to
        self.horizon.release_checkpoints()
        self._complete_flushes()

    @property
    def _own_safe_up_to(self) -> int:
        """The number of our last safe change, whether this member or another one has saved it."""
        return max(self._saving.safe, self._saved_by_member_up_to)

    def _complete_flushes(self) -> None:
        """Remove the peers' flushes whose changes are now safe, and schedule the replies that report this."""
        safe = self._own_safe_up_to
        for source, flushes in list(self._peer_flushes.items()):
            while flushes:
                our_number, its_place = flushes[0]
                if our_number > safe:
                    break
                del flushes[0]
                self._peers[source].its_safe_place = its_place
                self._flushed_peers[source] = None
            if not flushes:
                del self._peer_flushes[source]

    # -- time ----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> int:
        return 0 if self._flushed_peers else min(super().deadline, self._save_deadline)

    @property
    def _save_deadline(self) -> int:
        return self._saving.deadline(is_urgent=bool(self._peer_flushes))

    def tick(self, now: int) -> None:
        """Serve the peers, forget old deletions, and start a save if one is due."""
        self._answer_next_peers(self._flushed_peers, now)
        super().tick(now)
        # A checkpoint records which of our changes a majority has by now. A few days later, the horizon is raised to
        # the checkpoint's time, and the deletions among those changes are forgotten.
        if now >= self.horizon.next_checkpoint_ms:
            self._saving.mark_notes_stale()
            if self.horizon.add_checkpoint(now, self._acknowledged.values()):
                self._raise_horizon()
        self._saving.add_forgotten(self.horizon.forget())
        if now >= self._save_deadline:
            self._out.save = self._saving.begin(self._cursors, now)

    def _raise_horizon(self) -> None:
        """
        Raise the horizon if a checkpoint has become old enough, and let the deletions before the horizon be forgotten.

        If the maps are kept in etcd, only `wanted_horizon_ms` is raised here. The leader stores that time in etcd
        before it takes effect, so that no replica ever has a later horizon than etcd.
        """
        if (horizon_ms := self.horizon.propose()) is not None:
            self.wanted_horizon_ms = horizon_ms
            if not self._are_maps_in_etcd:
                self.replica.horizon_ms = max(self.replica.horizon_ms, horizon_ms)
        self.horizon.release_checkpoints()

    def _end_round(self, source: Source, now: int) -> None:
        """Handle the peer's periodic timer, and adapt a client's interval to the number of peers."""
        if isinstance(source, bytes):  # a client
            self._peers[source].round_ms = ROUND_MS + CLIENT_MS * len(self._peers)
        super()._end_round(source, now)
