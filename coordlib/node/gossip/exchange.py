"""
The gossip logic that clients and members share: polling peers for changes to eventual maps, and answering their polls.

A node sends a peer a query for the changes after the last one that it has received, merges the reply, and asks again.
The peer does the same in the other direction, so a node normally has a query waiting at each peer, and holds one from
that peer.

A peer's query is answered shortly after there are changes for it. In addition, each peer has a timer that fires once
per *round*. It answers the peer's query if that has timed out, and resends ours if it seems to be lost.

The package's docstring has a diagram of the exchange.
"""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from coordlib.eventual.log import Place
from coordlib.eventual.replica import PeerStates, Replica, Usage
from coordlib.node.actions import Actions, Source
from coordlib.node.gossip.horizon import Horizon
from coordlib.node.network.calls import CallNode
from coordlib.node.timers import NEVER, Timer
from coordlib.wire.layout import INT_MAX
from coordlib.wire.messages import GossipQuery, GossipReply

__all__ = ["BEGINNING", "NO_QUERY", "REPLY_SIZE_BYTES", "ROUND_MS", "Gossip", "GossipPeer"]

ROUND_MS: Final = 1000
"""The default length of a round, which is how long a query waits for changes before it gets an empty reply."""

LOST_MS: Final = 2000
"""The extra time, on top of two rounds, after which an unanswered query is resent."""

BATCH_MS: Final = 10
"""How long new changes are collected after a reply before they are sent. A flush does not wait for this."""

REPLY_SIZE_BYTES: Final = 128 * 1024
"""The maximum size of the changes in one reply. A single change that is larger is sent on its own."""

ANSWERS_MAX: Final = 100
"""The maximum number of queries answered in one tick, so that the node can also process its other input."""

BEGINNING: Final = Place(0, 0)
"""The cursor of a replica that has received nothing from its peer."""

NO_QUERY: Final = 0
"""The value of `GossipPeer.awaited_number` while no reply is expected. Real queries have higher numbers."""


@dataclass(slots=True)
class GossipPeer:
    """
    The state of the gossip exchange with one connected replica.

    An `int` that refers to a change is a number in our own replica. A `Place` is a position in the peer's replica: the
    peer's run, and the number of a change.
    """

    timer_id: int  # identifies the peer's round timer, so that the timer of an earlier connection is ignored
    round_ms: int = ROUND_MS  # the length of a round

    # We poll the peer.
    cursor: Place = BEGINNING  # how far we have received the peer's changes
    awaited_number: int = NO_QUERY  # the number of our unanswered query
    query_sent_ms: int = 0

    # The peer polls us.
    held_query: GossipQuery | None = None  # its query, while that waits for our reply
    query_received_ms: int = 0
    received_up_to: int = 0  # the last of our changes that the peer has received
    was_reply_partial: bool = False  # more changes remained than fitted into our last reply
    partial_up_to: int = 0  # the last change that our latest partial reply covered
    flush_target_sent: int = 0  # it has been told of the flushes that wait for our changes up to this number

    # Only clients use these.
    active_ms: int = 0  # when we last received from it, replied to it, or chose it
    synced_ms: int | None = None  # its last reply said that it has all changes that a majority had at this time
    synced_changed_ms: int = 0  # when we last saw `synced_ms` change
    # By map id: how far we have downloaded a newly opened map. Once the map is loaded, `cursor` applies instead.
    downloads: dict[bytes, Place] = field(default_factory=dict)

    # Only members use these.
    run: int = 0  # the run of the peer's process
    is_deferred: bool = False  # our reply to this client is waiting in the scheduler
    last_change_at_query: int = 0  # the number of our last change when its query arrived
    has_read_all: bool = False  # it has caught up with our replica at least once
    its_safe_place: Place = BEGINNING  # how far the peer's changes are known to be safe
    its_safe_place_sent: Place = BEGINNING  # `its_safe_place` as our last reply reported it to the peer

    @property
    def has_completed_flush(self) -> bool:
        """True if more of the peer's changes have become safe since our last reply."""
        return self.its_safe_place != self.its_safe_place_sent


class _Resync(NamedTuple):
    """
    The repair of a replica that was away for so long that it may have missed a deletion that is now forgotten.

    In a resync, the replica reads all keys of one member, and then deletes its old writes that were not among them.
    """

    member: str
    states: PeerStates  # what the member has sent so far


class Gossip(ABC):
    """
    The base class of `ClientGossip` and `MemberGossip`, which must only be used from the node thread.

    The node's kernel passes in messages, changes of connections and timer events, and sends the messages that this
    class adds to `out`. A peer is identified by a `Source`, which is a `str` for a member and `bytes` for a client. The
    abstract methods cover the differences between the two roles.
    """

    def __init__(self, node: CallNode, out: Actions, replica: Replica, horizon: Horizon) -> None:
        self.timer = Timer(0)  # the kernel calls `on_timer` when this timer fires
        self.replica = replica
        self.horizon = horizon
        # The counter "new_starts" is the number of resyncs.
        names = ("changes_received", "changes_malformed", "changes_sent", "replies_refused", "new_starts")
        self.counters = dict.fromkeys(names, 0)
        self._node = node
        self._out = out

        # The peers.
        self._peers: dict[Source, GossipPeer] = {}
        self._cursors: dict[str, Place] = {}  # by member: where to resume polling after a reconnection
        self._acknowledged: dict[str, int] = {}  # by member: the number up to which it has our changes
        self._resync: _Resync | None = None  # the resync that is in progress

        # Scheduling.
        self._peers_to_answer: dict[Source, None] = {}  # an ordered set; there may be something new for them
        self._round_timers: list[tuple[int, int, Source]] = []  # a heap of (end of the round, `timer_id`, peer)
        self._last_number = 0  # the last number that was given to a query or to a round timer
        self._batch_until_ms = 0  # until this time, new changes are collected rather than sent

        # Flushes.
        self._flush_target = 0  # the highest change number that a flush has waited for
        self._saved_by_member_up_to = 0  # the last of our changes that a member has reported as safe

    def status(self) -> dict[str, int]:
        replica = self.replica
        return {
            "maps": len(replica.maps),
            "size_bytes": replica.live_bytes + replica.deleted_bytes,
            "changes": replica.log.last,
            **self.counters,
        }

    # -- what differs between a client and a member ------------------------------------------------------

    @abstractmethod
    def _ask_members(self, now: int) -> None:
        """Request changes from each member that this node replicates from, unless a request is already outstanding."""

    @abstractmethod
    def _ask_peer(self, source: Source, now: int) -> None:
        """Request new changes from the peer `source`, unless this node does not replicate from that peer."""

    @abstractmethod
    def _answer_peer(self, source: Source, now: int, *, is_overdue: bool = False) -> None:
        """Reply to the peer's pending request for changes, if there is something to report or it has timed out."""

    @abstractmethod
    def _is_holding_up_flush(self, peer: GossipPeer) -> bool:
        """Return True if a flush cannot complete until we have replied to `peer`."""

    @abstractmethod
    def _accept_reply(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """Merge the changes in a peer's validated reply into the replica, and request the next changes."""

    @abstractmethod
    def _correct_clock(self, member: str, error_ms: int) -> None:
        """Adjust the replica's clock, given that the clock of `member` is `error_ms` ahead of it."""

    @property
    @abstractmethod
    def _own_safe_up_to(self) -> int:
        """The change number up to which all of this replica's changes are stored on a disk or in etcd."""

    # -- connections -------------------------------------------------------------------------------------

    def link_up(self, name: str, now: int) -> None:
        """Start or resume polling for changes, now that the member `name` is connected."""
        self.reschedule()
        if name in self._peers:
            self._peers[name].awaited_number = NO_QUERY  # the query or its reply may have been lost
        self._ask_members(now)

    def link_down(self, source: Source) -> None:
        """
        Handle the loss of the connection to a peer.

        If a full resync from that peer is in progress, it is abandoned so that it can restart with another member.
        """
        self.reschedule()
        if self._is_resyncing_from(source):
            self._resync = None

    def source_gone(self, source: Source, now: int) -> None:
        """Discard the gossip state of a peer that has restarted or disconnected."""
        self.link_down(source)
        self._peers.pop(source, None)
        if isinstance(source, str):
            self._acknowledged.pop(source, None)  # the member may have lost our latest changes in a crash

    def _get_or_add_peer(self, source: Source, now: int) -> GossipPeer:
        """Return the state of the exchange with `source`. For a new peer, create it and begin its first round."""
        peer = self._peers.get(source)
        if peer is None:
            cursor = self._cursors.get(source, BEGINNING) if isinstance(source, str) else BEGINNING
            self._last_number += 1
            peer = GossipPeer(timer_id=self._last_number, cursor=cursor)
            self._peers[source] = peer
            heapq.heappush(self._round_timers, (now + peer.round_ms, peer.timer_id, source))
        return peer

    @property
    def _is_in_use(self) -> bool:
        """False until this node or one of its peers opens an eventual map. No messages are sent before that."""
        return bool(self.replica.maps or self._peers)

    def receive(self, source: Source, message: GossipQuery | GossipReply, now: int) -> None:
        """Handle a message from a member or client that belongs to this cluster."""
        self.reschedule()
        if isinstance(message, GossipQuery):
            self._receive_query(source, message, now)
            return
        peer = self._peers.get(source)
        if peer is not None and peer.awaited_number != NO_QUERY and message.number == peer.awaited_number:
            self._receive_reply(source, peer, message, now)

    # -- polling a peer ----------------------------------------------------------------------------------

    def _send_query(
        self,
        source: Source,
        now: int,
        *,
        maps: tuple[bytes, ...] = (),
        seen: Iterable[Place] = (),
        download_from: Place | None = None,
    ) -> None:
        """
        Ask the peer `source` for new changes to `maps`, or to all maps if none are given.

        Except during a full resync, the peer is asked to omit the changes that came from this replica, and those up to
        the positions in `seen`, which this replica already has.

        With `download_from`, the query starts there instead of at the peer's cursor, and does not wait for changes.
        """
        peer = self._get_or_add_peer(source, now)
        run = self.replica.run
        self._last_number += 1
        peer.awaited_number = self._last_number
        peer.query_sent_ms = now
        all_our_changes = Place(run, INT_MAX)  # beyond any change that this run of the process will ever make
        skipped = () if self._resync else (all_our_changes, *seen)  # a resync needs every key
        if download_from is None:
            since = peer.cursor
            wait_ms = peer.round_ms
        else:
            since = download_from
            wait_ms = 0
        self._out.send_to(source, GossipQuery(peer.awaited_number, wait_ms, run, since, maps, skipped))

    def _receive_reply(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """
        Handle the reply to our query, and merge its changes unless they could bring a deleted key back.

        A reply from a member may also correct our clock, and either raise our horizon or start a resync.
        """
        peer.awaited_number = NO_QUERY
        if isinstance(source, str):  # the peer is a member
            self._correct_clock(source, self._clock_error_ms(peer, reply, now))
            if reply.horizon_ms > self.replica.horizon_ms and self._resync is None:
                if self._may_have_missed_deletions(reply):
                    self._begin_resync(source, now)
                    return
                self.replica.horizon_ms = reply.horizon_ms
        if self._may_revive_deleted_keys(reply):
            self._refuse_reply(now)
        else:
            self._accept_reply(source, peer, reply, now)

    def _may_have_missed_deletions(self, reply: GossipReply) -> bool:
        """Return True if this replica may still have a key whose deletion the sender of `reply` has forgotten."""
        has_received_deletions = self.horizon.has_deletions_before(reply.horizon_ms, reply.time_ms)
        return not has_received_deletions

    def _clock_error_ms(self, peer: GossipPeer, reply: GossipReply, now: int) -> int:
        """Return how far the clock of the sender of `reply` is certainly ahead of ours, or behind if negative."""
        error_ms = reply.time_ms - self.replica.clock.now_ms()
        if error_ms > 0:
            return error_ms
        # The sender read its clock some time after we asked, so even a correct clock may seem to be behind by up to
        # the round trip. Only the rest is an error.
        round_trip_ms = now - peer.query_sent_ms
        return min(0, error_ms + round_trip_ms)

    def _refuse_reply(self, now: int) -> None:
        """
        Discard a reply whose changes could bring a deleted key back.

        We do not ask again at once, because the reply would be refused again until the peer has raised its horizon. It
        does so when a member's reply shows it a later one. Polling resumes when the peer's next query arrives.
        """
        self.counters["replies_refused"] += 1

    def _may_revive_deleted_keys(self, reply: GossipReply) -> bool:
        """
        Return True if `reply` may contain a key whose deletion this replica has already forgotten.

        A sender whose horizon is earlier than ours may have missed such a deletion, and may therefore still have the
        key.
        """
        return reply.horizon_ms < self.replica.horizon_ms

    def _begin_resync(self, member: str, now: int) -> None:
        """Start reading all keys of `member` from the beginning, in order to adopt its horizon."""
        self.counters["new_starts"] += 1
        self._resync = _Resync(member, {})
        peer = self._peers[member]
        peer.cursor = BEGINNING
        peer.downloads.clear()
        self._ask_peer(member, now)

    def _is_resyncing_from(self, source: Source) -> bool:
        return self._resync is not None and self._resync.member == source

    def _merge(self, source: Source, reply: GossipReply) -> None:
        resync = self._resync
        states = resync.states if resync is not None and resync.member == source else None
        merged = self.replica.merge(reply.changes, reply.since, peer_states=states)
        self.counters["changes_received"] += merged
        self.counters["changes_malformed"] += len(reply.changes) - merged

    def _record_progress(self, member: str, reply: GossipReply) -> None:
        """
        Record how far this replica has read the changes of `member`.

        If `reply` is the last reply of a full resync, also delete the old writes that the member no longer has.
        """
        if self._resync is not None and self._resync.member == member:
            if not reply.is_complete:
                return  # an interrupted resync starts over, so its cursor is not kept
            self.horizon.finish_resync(self._resync.states, reply.horizon_ms)
            self._resync = None
        # During a resync, the other members' changes prove nothing, because they lack the forgotten deletions too.
        if reply.is_complete and self._resync is None:
            self._note_caught_up(member, reply)
        self._cursors[member] = reply.since  # in a reply, `since` is where the next query starts

    def _note_caught_up(self, member: str, reply: GossipReply) -> None:
        # A replica that has all of a member's changes is as much in sync as that member.
        self.horizon.note_synced(min(reply.time_ms, reply.synced_ms))

    def _pass_on_and_ask_again(self, source: Source, reply: GossipReply, now: int) -> None:
        """Schedule replies that forward the changes or the flush in `reply` to our peers, and poll `source` again."""
        if reply.changes or reply.is_flushing:
            self._schedule_all_answers()
        self._ask_peer(source, now)

    # -- answering a peer --------------------------------------------------------------------------------

    def _receive_query(self, source: Source, query: GossipQuery, now: int) -> None:
        """Store a peer's query, and answer it when possible. Its cursor acknowledges our changes up to that place."""
        peer = self._get_or_add_peer(source, now)
        peer.held_query = query
        peer.query_received_ms = now
        peer.run = query.run
        peer.last_change_at_query = self.replica.log.last
        peer.received_up_to = self.replica.number_of(query.since)
        if peer.received_up_to > 0 and not peer.was_reply_partial:
            peer.has_read_all = True
        if isinstance(source, str):
            self._acknowledged[source] = peer.received_up_to
        if peer.awaited_number == NO_QUERY:
            self._ask_peer(source, now)
        # After a partial reply, collecting more changes is pointless, because changes are already waiting for the peer.
        if peer.was_reply_partial or self._is_holding_up_flush(peer) or now >= self._batch_until_ms:
            self._answer_peer(source, now)
        else:
            self._peers_to_answer[source] = None

    def _schedule_all_answers(self) -> None:
        self._peers_to_answer.update(dict.fromkeys(self._peers))

    def _answerable_query(self, peer: GossipPeer, is_overdue: bool) -> GossipQuery | None:
        """
        Return the peer's pending query if it may be answered now, or None otherwise.

        During a resync, this replica may still have keys that were deleted elsewhere, so a query is only answered once
        it has timed out (`is_overdue`).
        """
        return peer.held_query if self._resync is None or is_overdue else None

    def _has_unreported_flush(self, peer: GossipPeer) -> bool:
        """Return True if a flush is waiting for changes that are not safe, and the peer has not been told about it."""
        return self._flush_target > max(self._own_safe_up_to, peer.flush_target_sent)

    def _send_changes(
        self, source: Source, query: GossipQuery, now: int, *, even_if_empty: bool, coming: dict[int, int]
    ) -> int:
        """
        Answer a peer's query with the changes that the peer does not have yet, and return their size in bytes.

        Args:
            even_if_empty: Reply even if there are no changes. Otherwise the query then stays pending.
            coming: Identifies the changes that the peer will soon receive directly from the members where they arose.
                The reply ends before the first of them, so that it is not sent twice. See `Replica.changes`.
        """
        peer = self._peers[source]
        replica = self.replica
        changes = replica.changes(
            peer.received_up_to, REPLY_SIZE_BYTES, maps=query.maps, seen=dict(query.seen), coming=coming
        )
        if not changes.rows and changes.is_complete and not even_if_empty:
            peer.received_up_to = changes.up_to  # the peer already has these changes, or does not want them
            return 0
        if not peer.has_completed_flush:  # otherwise, a series of flushes would delay the other peers indefinitely
            self._batch_until_ms = now + BATCH_MS
        peer.held_query = None
        peer.active_ms = now
        peer.its_safe_place_sent = peer.its_safe_place
        peer.was_reply_partial = not changes.is_complete
        if changes.is_complete:
            peer.flush_target_sent = self._flush_target
        else:
            peer.partial_up_to = changes.up_to
        self.counters["changes_sent"] += len(changes.rows)
        reply = GossipReply(
            number=query.number,
            time_ms=replica.clock.now_ms(),
            horizon_ms=replica.horizon_ms,
            synced_ms=self.horizon.synced_ms(),
            since=Place(replica.run, changes.up_to),  # the peer's new cursor, and so the `since` of its next query
            is_complete=changes.is_complete,
            changes=tuple(changes.rows),
            # Only members can save changes, so a client is never told that a flush is waiting.
            is_flushing=isinstance(source, str) and self._flush_target > self._own_safe_up_to,
            safe=peer.its_safe_place,
            # A client has only the maps that it has opened, but the others count towards its memory limits too.
            elsewhere=replica.usage_without(query.maps) if query.maps else Usage(),
        )
        self._out.send_to(source, reply)
        return sum([len(row.key) + len(row.state) for row in changes.rows])

    # -- time --------------------------------------------------------------------------------------------

    def reschedule(self) -> None:
        """Make the timer fire as soon as possible, so that `deadline` is recomputed. Call this after any input."""
        self.timer.set(0)

    def on_timer(self, now: int) -> None:
        if now >= self.deadline:
            self.tick(now)
        self.timer.set(self.deadline)

    @property
    def deadline(self) -> int:
        """The latest time at which `tick` must be called."""
        replica = self.replica
        horizon = self.horizon
        if not (replica.maps or self._round_timers):
            return NEVER  # eventual maps are not in use
        expiry_ms = replica.next_ms  # when the next key's time to live ends
        deadline = NEVER
        if self._round_timers:
            round_end_ms, _timer_id, _source = self._round_timers[0]
            deadline = round_end_ms
        if replica.has_news or self._peers_to_answer or horizon.is_forgetting:
            deadline = min(deadline, self._batch_until_ms)
        if expiry_ms is not None:
            deadline = min(deadline, expiry_ms)
        if replica.log.last:  # a replica that has never had a key has no deletions to forget
            deadline = min(deadline, horizon.next_checkpoint_ms)
        return deadline

    def tick(self, now: int) -> None:
        """Expire keys, answer the peers for which there may be something new, and end the rounds that are over."""
        self.replica.expire()
        if now >= self._batch_until_ms:
            if self.replica.has_news:
                self.replica.has_news = False  # cleared first, because another thread may write at any moment
                self._handle_local_changes(now)
            self._answer_next_peers(self._peers_to_answer, now)
        while self._round_timers and self._round_timers[0][0] <= now:
            _end_ms, timer_id, source = heapq.heappop(self._round_timers)
            if source in self._peers and self._peers[source].timer_id == timer_id:
                self._end_round(source, now)

    def _answer_next_peers(self, waiting: dict[Source, None], now: int) -> None:
        """Remove the first `ANSWERS_MAX` peers from the ordered set `waiting`, and answer them."""
        for source in list(islice(waiting, ANSWERS_MAX)):
            del waiting[source]
            if source in self._peers:
                self._answer_peer(source, now)

    def _handle_local_changes(self, now: int) -> None:
        """Schedule an exchange with the peers after this process has written to an eventual map or opened a new one."""
        self._ask_members(now)
        self._schedule_all_answers()

    def _end_round(self, source: Source, now: int) -> None:
        """Answer the peer's query if it has timed out, and resend our own query if it appears to have been lost."""
        peer = self._peers[source]
        heapq.heappush(self._round_timers, (now + peer.round_ms, peer.timer_id, source))
        if peer.held_query is not None and now - peer.query_received_ms >= peer.held_query.wait_ms:
            self._answer_peer(source, now, is_overdue=True)
        # The peer checks our query only at the end of each round, so even a normal reply can take two rounds.
        seems_lost = now - peer.query_sent_ms >= 2 * peer.round_ms + LOST_MS
        if seems_lost and self._node.can_reach(source):
            self._ask_peer(source, now)
