"""
The gossip logic that clients and members share: polling peers for changes, and answering their polls.

The two directions are independent, so a node normally has a query waiting at each peer, and holds one from that peer.
A peer's query is answered shortly after there are changes for it. In addition, each peer has a timer that fires once
per *round*. It answers the peer's query if that has timed out, and resends ours if it seems to be lost.

The package's docstring defines the other terms.
"""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from coordlib.eventual.log import Place
from coordlib.eventual.replica import Replica, Usage
from coordlib.node.actions import Actions, Source
from coordlib.node.gossip.horizon import Horizon
from coordlib.node.network.calls import CallNode
from coordlib.node.timers import NEVER, Timer
from coordlib.wire.layout import INT_MAX
from coordlib.wire.messages import GossipQuery, GossipReply

__all__ = ["BEGINNING", "REPLY_SIZE_BYTES", "ROUND_MS", "Gossip", "GossipPeer"]

ROUND_MS: Final = 1000
"""How long a query waits for changes before it gets an empty reply."""

LOST_MS: Final = 2000
"""The extra time, on top of two polling intervals, after which an unanswered query is resent."""

BATCH_MS: Final = 10
"""How long new changes are collected after a reply before they are sent."""

REPLY_SIZE_BYTES: Final = 128 * 1024
"""The maximum size of the changes in one reply. A single change that is larger is sent on its own."""

ANSWERS_MAX: Final = 100
"""The maximum number of queries answered in one tick, so that the node can also process its other input."""

BEGINNING: Final = Place(0, 0)
"""The cursor of a replica that has received nothing from its peer."""


@dataclass(slots=True)
class GossipPeer:
    """The state of the gossip exchange with one connected replica."""

    timer: int  # distinguishes its timer from that of an earlier connection
    round_ms: int = ROUND_MS

    # We poll the peer.
    cursor: Place = BEGINNING  # up to which we have its changes
    awaited_query: int = 0  # the number of our unanswered query, or 0
    asked_ms: int = 0  # when we sent our last query

    # The peer polls us.
    query: GossipQuery | None = None  # its query, while that waits for our reply
    queried_ms: int = 0  # when that query arrived
    received_up_to: int = 0  # the last of our changes that the peer has received
    is_behind: bool = False  # our last reply did not hold all changes
    partial_up_to: int = 0  # the end of the last such reply
    reported_flush: int = 0  # the last change that we have asked the peer to make durable

    # Only clients use these.
    active_ms: int = 0  # when we last received from it, replied to it, or chose it
    synced_ms: int = -1  # when it was last in sync, according to its last reply
    synced_changed_ms: int = 0  # when we last saw `synced_ms` change
    # How far we have downloaded each map. Once a map is loaded, `cursor` applies to it instead.
    downloads: dict[bytes, Place] = field(default_factory=dict)

    # Only members use these.
    run: int = 0  # of the peer's process
    is_deferred: bool = False  # our reply to this client is waiting in the scheduler
    last_at_query: int = 0  # the number of our last change when its query arrived
    has_read_all: bool = False  # it has acknowledged a complete reply
    safe: Place = BEGINNING  # the last of the peer's changes that is known to be durable
    reported_safe: Place = BEGINNING  # `safe` in our last reply


class _Resync(NamedTuple):
    """A full reread of one member's data, which is needed when this replica has been disconnected for too long."""

    member: str
    last_before: int  # the number of our last change before the resync
    horizon_ms: int  # the horizon to adopt afterwards


class Gossip(ABC):
    """
    Base class of `ClientGossip` and `MemberGossip`, which must only be used from the node thread.

    A `Source` is a `str` for a member and `bytes` for a client. The abstract methods cover the differences between the
    two roles.
    """

    def __init__(self, node: CallNode, out: Actions, replica: Replica, horizon: Horizon) -> None:
        self.timer = Timer(0)  # for `on_timer`
        self.replica = replica
        self.horizon = horizon
        names = ("changes_received", "changes_malformed", "changes_sent", "replies_refused", "new_starts")
        self.counters = dict.fromkeys(names, 0)
        self._node = node
        self._out = out
        self._peers: dict[Source, GossipPeer] = {}
        self._cursors: dict[str, Place] = {}  # by member: where to resume polling after a reconnection
        self._acknowledged: dict[str, int] = {}  # by member: the number up to which it has our changes
        self._due: dict[Source, None] = {}  # peers for which there may be something new
        self._timers: list[tuple[int, int, Source]] = []  # a heap of (time, `GossipPeer.timer`, peer)
        self._last_number = 0  # numbers both queries and timers
        self._batch_until_ms = 0
        self._flush_target = 0  # the highest change number that a flush has waited for
        self._safe_at_peer = 0  # the last of our changes that a member has reported as durable
        self._resync: _Resync | None = None

    @abstractmethod
    def _ask_members(self, now: int) -> None:
        """Request changes from each member that this node replicates from, unless a request is already outstanding."""

    @abstractmethod
    def _ask(self, source: Source, now: int) -> None:
        """Request new changes from the peer `source`, unless this node does not replicate from that peer."""

    @abstractmethod
    def _answer(self, source: Source, now: int, *, is_overdue: bool = False) -> None:
        """Reply to the peer's pending request for changes, if there is something to report or it has timed out."""

    @abstractmethod
    def _accept(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """Merge the changes in a peer's validated reply into the replica, and request the next changes."""

    @abstractmethod
    def _correct_clock(self, member: str, error_ms: int) -> None:
        """Adjust the replica's clock, given that the clock of `member` is `error_ms` ahead of it."""

    @property
    @abstractmethod
    def _safe(self) -> int:
        """The change number up to which all of this replica's changes are stored on a disk or in etcd."""

    def status(self) -> dict[str, int]:
        replica = self.replica
        return {
            "maps": len(replica.maps),
            "size_bytes": replica.live_bytes + replica.deleted_bytes,
            "changes": replica.log.last,
            **self.counters,
        }

    # -- connections ---------------------------------------------------------------------------------------

    def link_up(self, name: str, now: int) -> None:
        """Start or resume polling for changes, now that the member `name` is connected."""
        self.reschedule()
        if name in self._peers:
            self._peers[name].awaited_query = 0  # the query or its reply may have been lost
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
            self._acknowledged.pop(source, None)  # it may have lost the latest changes in a crash

    def _peer(self, source: Source, now: int) -> GossipPeer:
        """Return the state of the exchange with `source`. For a new peer, create it and begin its first round."""
        peer = self._peers.get(source)
        if peer is None:
            cursor = self._cursors.get(source, BEGINNING) if isinstance(source, str) else BEGINNING
            self._last_number += 1
            peer = GossipPeer(timer=self._last_number, cursor=cursor)
            self._peers[source] = peer
            heapq.heappush(self._timers, (now + peer.round_ms, peer.timer, source))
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
        if peer is not None and peer.awaited_query and message.number == peer.awaited_query:
            self._receive_reply(source, peer, message, now)

    # -- polling a peer ------------------------------------------------------------------------------------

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
        peer = self._peer(source, now)
        run = self.replica.run
        self._last_number += 1
        peer.awaited_query = self._last_number
        peer.asked_ms = now
        skipped = () if self._resync else (Place(run, INT_MAX), *seen)  # a resync needs every key
        if download_from is None:
            since = peer.cursor
            wait_ms = peer.round_ms
        else:
            since = download_from
            wait_ms = 0
        self._out.send_to(source, GossipQuery(peer.awaited_query, wait_ms, run, since, maps, skipped))

    def _receive_reply(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """Handle the reply to our query. A member's reply may also correct our clock, and raise our horizon."""
        replica = self.replica
        peer.awaited_query = 0
        if isinstance(source, str):
            error_ms = reply.time_ms - replica.clock.now_ms()
            if error_ms <= 0:
                # The member read its clock after we asked, so it may seem to be behind by up to the round trip.
                round_trip_ms = now - peer.asked_ms
                error_ms = min(0, error_ms + round_trip_ms)
            self._correct_clock(source, error_ms)
            if reply.horizon_ms > replica.horizon_ms and self._resync is None:
                if replica.log.last and not self.horizon.has_deletions_before(reply.horizon_ms, reply.time_ms):
                    self._begin_resync(source, reply.horizon_ms, now)
                    return
                replica.horizon_ms = reply.horizon_ms
        if self._may_lack_deletions(reply):
            self._refuse_reply(now)
        else:
            self._accept(source, peer, reply, now)

    def _refuse_reply(self, now: int) -> None:
        # The peer will resync, and we poll it again after its next query.
        self.counters["replies_refused"] += 1

    def _may_lack_deletions(self, reply: GossipReply) -> bool:
        """Return True if the sender of `reply` may have missed a deletion that this replica has forgotten."""
        return reply.horizon_ms < self.replica.horizon_ms

    def _begin_resync(self, member: str, horizon_ms: int, now: int) -> None:
        self.counters["new_starts"] += 1
        self._resync = _Resync(member, self.replica.log.last, horizon_ms)
        peer = self._peers[member]
        peer.cursor = BEGINNING
        peer.downloads.clear()
        self._ask(member, now)

    def _is_resyncing_from(self, source: Source) -> bool:
        return self._resync is not None and self._resync.member == source

    def _merge(self, source: Source, reply: GossipReply) -> None:
        merged = self.replica.merge(reply.changes, reply.since, is_everything=self._is_resyncing_from(source))
        self.counters["changes_received"] += merged
        self.counters["changes_malformed"] += len(reply.changes) - merged

    def _record_progress(self, member: str, reply: GossipReply) -> None:
        """
        Record how far this replica has read the changes of `member`.

        If `reply` is the last reply of a full resync, also delete the old keys that the member no longer has.
        """
        if reply.is_complete:
            # A replica that has all of a member's changes is as much in sync as that member.
            self.horizon.note_synced(min(reply.time_ms, reply.synced_ms))
        if self._resync is not None and self._resync.member == member:
            if not reply.is_complete:
                return  # an interrupted resync starts over, so its cursor is not kept
            self.replica.sweep(self._resync.last_before, self._resync.horizon_ms)
            self.replica.horizon_ms = self._resync.horizon_ms
            self._resync = None
        self._cursors[member] = reply.since

    def _pass_on_and_ask_again(self, source: Source, reply: GossipReply, now: int) -> None:
        if reply.changes or reply.is_flushing:
            self._mark_all_due()
        self._ask(source, now)

    # -- answering a peer ----------------------------------------------------------------------------------

    def _receive_query(self, source: Source, query: GossipQuery, now: int) -> None:
        peer = self._peer(source, now)
        peer.query = query
        peer.queried_ms = now
        peer.run = query.run
        peer.last_at_query = self.replica.log.last
        peer.received_up_to = self.replica.number_of(query.since)
        if peer.received_up_to > 0 and not peer.is_behind:
            peer.has_read_all = True
        if isinstance(source, str):
            self._acknowledged[source] = peer.received_up_to
        if not peer.awaited_query:
            self._ask(source, now)
        if peer.is_behind or now >= self._batch_until_ms:
            self._answer(source, now)
        else:
            self._due[source] = None

    def _mark_all_due(self) -> None:
        self._due.update(dict.fromkeys(self._peers))

    def _answerable_query(self, peer: GossipPeer, is_overdue: bool) -> GossipQuery | None:
        """
        Return the peer's pending query if it may be answered now, or None otherwise.

        While this replica is doing a full resync, a query is only answered once it has timed out.
        """
        return peer.query if self._resync is None or is_overdue else None

    def _has_unreported_flush(self, peer: GossipPeer) -> bool:
        """Return True if a flush is waiting for changes that are not safe, and the peer has not been told about it."""
        return self._flush_target > max(self._safe, peer.reported_flush)

    def _send_changes(
        self, source: Source, query: GossipQuery, now: int, *, even_if_empty: bool, coming: dict[int, int]
    ) -> int:
        """
        Answer a peer's query with the changes that the peer does not have yet, and return their size in bytes.

        If there are none, the query stays pending unless `even_if_empty` is set. `coming` identifies the changes that
        the peer is expected to receive from other members (see `Replica.changes`).
        """
        peer = self._peers[source]
        replica = self.replica
        changes = replica.changes(
            peer.received_up_to, REPLY_SIZE_BYTES, maps=query.maps, seen=dict(query.seen), coming=coming
        )
        if not changes.rows and changes.is_complete and not even_if_empty:
            peer.received_up_to = changes.up_to  # it already has these changes, or does not want them
            return 0
        peer.query = None
        peer.active_ms = now
        peer.reported_safe = peer.safe
        peer.is_behind = not changes.is_complete
        if changes.is_complete:
            peer.reported_flush = self._flush_target
        else:
            peer.partial_up_to = changes.up_to
        self._batch_until_ms = now + BATCH_MS
        self.counters["changes_sent"] += len(changes.rows)
        reply = GossipReply(
            number=query.number,
            time_ms=replica.clock.now_ms(),
            horizon_ms=replica.horizon_ms,
            synced_ms=self.horizon.synced_ms(),
            since=Place(replica.run, changes.up_to),
            is_complete=changes.is_complete,
            changes=tuple(changes.rows),
            is_flushing=isinstance(source, str) and self._flush_target > self._safe,
            safe=peer.safe,
            elsewhere=replica.usage_without(query.maps) if query.maps else Usage(),
        )
        self._out.send_to(source, reply)
        return sum([len(row.key) + len(row.state) for row in changes.rows])

    # -- time ----------------------------------------------------------------------------------------------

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
        if not (replica.maps or self._timers):
            return NEVER  # eventual maps are not in use
        expiry_ms = replica.next_ms
        deadline = NEVER
        if self._timers:
            round_end_ms, _, _ = self._timers[0]
            deadline = round_end_ms
        if replica.has_news or self._due or horizon.is_forgetting:
            deadline = min(deadline, self._batch_until_ms)
        if expiry_ms is not None:
            deadline = min(deadline, expiry_ms)
        if replica.log.last:
            deadline = min(deadline, horizon.next_checkpoint_ms)
        return deadline

    def tick(self, now: int) -> None:
        """Expire keys, answer the peers for which there may be something new, and end the rounds that are over."""
        self.replica.expire()
        if now >= self._batch_until_ms:
            if self.replica.has_news:
                self.replica.has_news = False  # cleared first, because another thread may write at any moment
                self._handle_local_changes(now)
            for source in list(islice(self._due, ANSWERS_MAX)):
                del self._due[source]
                if source in self._peers:
                    self._answer(source, now)
        while self._timers and self._timers[0][0] <= now:
            _, timer, source = heapq.heappop(self._timers)
            if source in self._peers and self._peers[source].timer == timer:
                self._end_round(source, now)

    def _handle_local_changes(self, now: int) -> None:
        """Schedule an exchange with the peers after this process has written to an eventual map or opened a new one."""
        self._ask_members(now)
        self._mark_all_due()

    def _end_round(self, source: Source, now: int) -> None:
        """Answer the peer's query if it has timed out, and resend our own query if it appears to have been lost."""
        peer = self._peers[source]
        heapq.heappush(self._timers, (now + peer.round_ms, peer.timer, source))
        if peer.query is not None and now - peer.queried_ms >= peer.query.wait_ms:
            self._answer(source, now, is_overdue=True)
        seems_lost = now - peer.asked_ms >= 2 * peer.round_ms + LOST_MS
        if seems_lost and self._node.can_reach(source):
            self._ask(source, now)
