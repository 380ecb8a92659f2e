"""
The client's side of the gossip protocol, which keeps the eventual maps that it has opened up to date.

The client polls one member for changes, and that member polls it back. Each reply has the next cursor in its field
`since`.

The base class `Gossip` runs this exchange, and calls the methods that are overridden here. They add three things:

* The client chooses its member, and switches to another if the member falls silent or is cut off from the others.
* It *downloads* each newly opened map from the beginning, with a separate cursor in `peer.downloads`. When all maps are
  loaded, it polls them together again, with the single cursor `peer.cursor`.
* It serves flushes.
"""

from __future__ import annotations

from typing import Final

from coordlib.config.model import Tuning
from coordlib.errors import CoordError
from coordlib.eventual.replica import Replica, Usage
from coordlib.node.actions import Actions, Source
from coordlib.node.gossip.exchange import BEGINNING, NO_QUERY, REPLY_SIZE_BYTES, Gossip, GossipPeer
from coordlib.node.gossip.flushes import PendingFlushes
from coordlib.node.gossip.horizon import Horizon
from coordlib.node.network.calls import CallNode
from coordlib.node.timers import NEVER
from coordlib.operations.request import Request
from coordlib.wire.messages import GossipQuery, GossipReply

__all__ = ["ClientGossip"]

SILENT_MS: Final = 2000
"""How long a client waits for an expected query from its member before it switches to another member."""

CUT_OFF_MS: Final = 5000
"""
How long a member may be out of sync with a majority before its clients switch to another member.

This is long enough that a single lost message does not cause a switch.
"""

CONNECT_MS: Final = 1000
"""How long a download waits for a second member to connect, if the only connected one may still be catching up."""

AVOID_MS: Final = 10_000
"""How long a client avoids a member that has failed it, counted from when that member responds again."""


class ClientGossip(Gossip):
    """
    Keeps a client's eventual maps up to date by exchanging changes with one member at a time.

    Attributes:
        preferred: The member to use whenever it is connected and not being avoided. It may be changed at any time.
    """

    def __init__(
        self, node: CallNode, out: Actions, replica: Replica, tuning: Tuning, *, is_read_only: bool = False
    ) -> None:
        # `Horizon` asks what a majority of the replicas has. A client deals with only one member at a time, so for a
        # client, the majority consists of itself and that member.
        super().__init__(node, out, replica, Horizon(replica, tuning.eventual_memory_ms, quorum=lambda: 2))
        self.preferred = ""
        self._is_read_only = is_read_only

        # The choice of a member.
        self._member = ""  # the member in use, or "" if there is none
        self._chosen_ms = 0  # when we switched to it
        # The time until which each member is avoided, in the order in which the members failed. The time is NEVER
        # until the member responds again.
        self._avoided: dict[str, int] = {}

        # The maps, by id.
        self._queried_maps: tuple[bytes, ...] = ()  # the maps that were open at our last query
        self._downloading_maps: tuple[bytes, ...] = ()  # the maps that our last query downloads; none for a poll
        self._loaded_maps: set[bytes] = set()  # the maps that have been read completely at least once

        self._flushes = PendingFlushes(out)

    # -- choosing a member -------------------------------------------------------------------------------

    def link_up(self, name: str, now: int) -> None:
        self._note_alive(name, now)
        super().link_up(name, now)

    def source_gone(self, source: Source, now: int) -> None:
        super().source_gone(source, now)
        if source == self._member:
            self._member = ""
        self._ask_members(now)

    def receive(self, source: Source, message: GossipQuery | GossipReply, now: int) -> None:
        self._note_alive(source, now)
        super().receive(source, message, now)

    def _ask_members(self, now: int) -> None:
        """Choose the member to use, and send it a query unless we are already waiting for its reply."""
        if not self._is_in_use:
            return
        reachable = list(self._node.reachable_members())
        if not reachable:
            return
        self._switch_to(self._choose_member(reachable, now), now)
        if self._get_or_add_peer(self._member, now).awaited_number == NO_QUERY:
            self._ask_peer(self._member, now)

    def _choose_member(self, reachable: list[str], now: int) -> str:
        """
        Return the member to exchange changes with, avoiding members that have failed recently.

        If all reachable members have failed recently, they are tried in rotation.
        """
        usable = self._usable_members(now)
        for name in (self.preferred, self._member):
            if name in usable:
                return name
        if usable:
            # `run` is a number that differs between processes, so the clients spread over the members.
            return usable[self.replica.run % len(usable)]
        # Take the member whose avoidance ends first. If all the times are NEVER, `min` takes the first member in
        # `_avoided`, which failed the longest ago.
        avoided = [name for name in self._avoided if name in reachable]
        return min(avoided, key=lambda name: self._avoided[name])

    def _usable_members(self, now: int) -> list[str]:
        return [name for name in self._node.reachable_members() if self._avoided.get(name, 0) <= now]

    def _has_alternative(self, now: int) -> bool:
        return any(name != self._member for name in self._usable_members(now))

    def _switch_to(self, name: str, now: int) -> None:
        """Use the member `name` from now on. The former member's last query is kept, in case we switch back."""
        if name == self._member:
            return
        if self._member:
            self.link_down(self._member)
            self._peers[self._member].awaited_number = NO_QUERY  # ignore the former member's reply
            # Do not rely on the former member's copy of our changes. If it hangs, it may never pass them on.
            self._acknowledged.pop(self._member, None)
        self._member = name
        self._chosen_ms = now
        self._get_or_add_peer(name, now).active_ms = now
        self._peers_to_answer[name] = None  # answer the query that we may still hold from this member

    def _avoid_current_member(self, now: int) -> None:
        """Choose a member again, and avoid the current one until `AVOID_MS` after its next sign of life."""
        self._avoided.pop(self._member, None)  # so that the next line adds the member at the end
        self._avoided[self._member] = NEVER
        # Restart the silence timeout, which would otherwise fire again at once if there is no other member to choose.
        self._peers[self._member].active_ms = now
        self._ask_members(now)

    def _note_alive(self, source: Source, now: int) -> None:
        """Record a sign of life from a member. If the member is being avoided, it is usable again after `AVOID_MS`."""
        if source in self._peers:
            self._peers[source].active_ms = now
        if isinstance(source, str) and source in self._avoided:
            self._avoided[source] = min(self._avoided[source], now + AVOID_MS)

    @property
    def _silence_deadline(self) -> int:
        """
        The time at which the current member is considered unresponsive, unless it sends a message first.

        A member follows each of our replies with a new query, so a message is expected whenever we hold no query.
        """
        peer = self._peers.get(self._member)
        if peer is None or peer.held_query is not None:
            return NEVER
        return peer.active_ms + SILENT_MS

    def _switch_if_cut_off(self, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """Switch to another member if this one's `synced_ms`, the time when it was last in sync, stops advancing."""
        if reply.synced_ms != peer.synced_ms:
            peer.synced_ms = reply.synced_ms
            peer.synced_changed_ms = now
            return
        is_stalled = now >= peer.synced_changed_ms + CUT_OFF_MS
        # If we have just switched back to this member, `synced_changed_ms` is old only because we were not polling it.
        is_newly_chosen = now < self._chosen_ms + SILENT_MS
        if is_stalled and not is_newly_chosen:
            self._avoid_current_member(now)

    # -- polling and answering the member ----------------------------------------------------------------

    def _ask_peer(self, source: Source, now: int) -> None:
        """If `source` is the member in use, ask it for the next part of a download, or else poll all open maps."""
        if source != self._member:
            return
        peer = self._get_or_add_peer(source, now)
        self._queried_maps = tuple(self.replica.maps)
        self._downloading_maps = self._next_download(peer)
        if self._downloading_maps:
            cursor = peer.downloads.get(self._downloading_maps[0], BEGINNING)
            self._send_query(source, now, maps=self._downloading_maps, download_from=cursor)
        else:
            self._send_query(source, now, maps=self._queried_maps)

    def _correct_clock(self, member: str, error_ms: int) -> None:
        """Shift this replica's clock by `error_ms`, so that it follows the member's clock."""
        self.horizon.shift_clock(error_ms)

    def _may_have_missed_deletions(self, reply: GossipReply) -> bool:
        # An empty client needs no resync. An empty member does, because others resync from whichever has the horizon.
        return self.replica.log.last > 0 and super()._may_have_missed_deletions(reply)

    def _may_revive_deleted_keys(self, reply: GossipReply) -> bool:
        """
        Return True if `reply` may contain a key whose deletion this client has already forgotten.

        The base class refuses every member whose horizon is earlier than ours. If the member that gave us our horizon
        died before the others adopted it, we would refuse all of them. We therefore also accept a member that has been
        in sync since our horizon, because it has received the deletions that we have forgotten.
        """
        lag_ms = reply.time_ms - reply.synced_ms
        horizon_age_ms = abs(reply.time_ms - self.replica.horizon_ms)  # `abs` in case the clock has been set back
        # The factor 2 is a margin for clock skew: with a horizon three days ago, the lag must be under 1.5 days.
        has_all_deletions = 2 * lag_ms < horizon_age_ms
        return super()._may_revive_deleted_keys(reply) and not has_all_deletions

    def _refuse_reply(self, now: int) -> None:
        """Discard a reply that may revive deleted keys, and switch to another member if there is one."""
        super()._refuse_reply(now)
        if self._has_alternative(now):
            self._avoid_current_member(now)

    def _accept_reply(self, source: Source, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """Merge the member's changes, complete the flushes that were waiting for this reply, and ask again."""
        self._merge(source, reply)
        reported_safe_up_to = self.replica.number_of(reply.safe)
        self._saved_by_member_up_to = max(self._saved_by_member_up_to, reported_safe_up_to)
        if self._downloading_maps:
            self._advance_download(peer, reply, now)
        else:
            self.replica.elsewhere = reply.elsewhere  # the memory of the maps that we have not opened
            peer.cursor = reply.since
            self._record_progress(self._member, reply)
        self._flushes.complete(self._own_safe_up_to, self._loaded_maps)
        self._pass_on_and_ask_again(source, reply, now)
        if source == self._member:  # `_advance_download` may have switched to another member
            self._switch_if_cut_off(peer, reply, now)

    def _handle_local_changes(self, now: int) -> None:
        """Start an exchange with the member, because the application has written to a map or opened one."""
        if self._member and len(self._queried_maps) != len(self.replica.maps):
            # A map was opened since our last query. Abandon that query, so that the download need not wait for it.
            self._peers[self._member].awaited_number = NO_QUERY
        super()._handle_local_changes(now)

    def _receive_query(self, source: Source, query: GossipQuery, now: int) -> None:
        # Poll at the same interval as the member, which lengthens the interval when it has many clients.
        self._get_or_add_peer(source, now).round_ms = query.wait_ms
        super()._receive_query(source, query, now)

    def _answer_peer(self, source: Source, now: int, *, is_overdue: bool = False) -> None:
        """If `source` is the member in use, answer its waiting query with our new changes."""
        peer = self._peers[source]
        if source != self._member:
            return
        query = self._answerable_query(peer, is_overdue)
        if query is None:
            return
        if self._is_read_only:
            # A read-only client must not send any changes, so treat the member as if it had them all.
            peer.received_up_to = self.replica.log.last
        is_urgent = is_overdue or self._has_unreported_flush(peer)
        # `coming` lists changes that the member will get from elsewhere. Only replies between members use it.
        self._send_changes(source, query, now, even_if_empty=is_urgent, coming={})

    def _is_holding_up_flush(self, peer: GossipPeer) -> bool:
        return self._has_unreported_flush(peer)

    # -- downloading newly opened maps -------------------------------------------------------------------

    def _next_download(self, peer: GossipPeer) -> tuple[bytes, ...]:
        """
        Return the maps that the next query should download, all from the same cursor, or () if all maps are loaded.

        New maps come first, and are requested together because most are small. After that, the maps that the
        application is waiting for take turns, so that none of them has to wait for the whole of a larger one.
        """
        missing = [id for id in self._queried_maps if id not in self._loaded_maps]
        if not missing:
            return ()
        not_started = tuple(id for id in missing if id not in peer.downloads)
        if not_started:
            return not_started
        awaited = sorted(self._flushes.awaited_maps().intersection(missing))
        if awaited:
            turn = self.replica.download_replies % len(awaited)  # advances with each reply
            return (awaited[turn],)
        # Continue with the map that was opened last, and with any others that have the same download cursor.
        cursor = peer.downloads[missing[-1]]
        return tuple(id for id in missing if peer.downloads[id] == cursor)

    def _advance_download(self, peer: GossipPeer, reply: GossipReply, now: int) -> None:
        """Handle a reply that is part of the initial download of newly opened maps."""
        if reply.changes or not reply.is_complete:
            self.replica.note_download()
        self._note_unopened_usage(reply)
        peer.downloads.update(dict.fromkeys(self._downloading_maps, reply.since))
        if not reply.is_complete:
            return
        # The member has sent all that it has, but it may not have the whole of the maps yet. Prefer another member.
        if reply.synced_ms == 0:  # it is new or has a new disk, so it cannot know that a map is empty
            if now >= self._chosen_ms + SILENT_MS and self._has_alternative(now):
                self._avoid_current_member(now)
            return
        if self._may_be_catching_up(reply):
            if self._has_alternative(now):
                self._avoid_current_member(now)
                return
            is_only_member = list(self._node.reachable_members()) == [self._member]
            if is_only_member and now < self._chosen_ms + CONNECT_MS:
                return  # ask again instead of finishing, because another member may connect in a moment
        self._finish_download(peer, reply)

    def _note_unopened_usage(self, reply: GossipReply) -> None:
        """Use a download's `reply` to work out the memory usage of the maps that we have not opened."""
        # `reply.elsewhere` covers all maps that the query did not name, which includes our other open maps.
        other_open = self.replica.usage_without(self._downloading_maps)
        self.replica.elsewhere = Usage(
            live_bytes=max(0, reply.elsewhere.live_bytes - other_open.live_bytes),
            deleted_bytes=max(0, reply.elsewhere.deleted_bytes - other_open.deleted_bytes),
        )

    def _may_be_catching_up(self, reply: GossipReply) -> bool:
        """Return True if the member is out of sync, and the maps are too large for it to receive in one reply."""
        used_bytes, _limit_bytes = self.replica.quotas()["eventual_total_bytes_max"]
        is_out_of_sync = reply.time_ms - reply.synced_ms > CUT_OFF_MS
        return is_out_of_sync and used_bytes >= REPLY_SIZE_BYTES

    def _finish_download(self, peer: GossipPeer, reply: GossipReply) -> None:
        """Mark the downloaded maps as loaded, so that they are polled with `peer.cursor` from now on."""
        # The other members have never sent us the new maps. If we switched to one of them and resumed at its cursor, we
        # would miss its earlier changes to those maps. Reset their cursors, and the copies kept for a reconnection.
        self._cursors.clear()
        for other in self._peers.values():
            if other is not peer:
                other.cursor = BEGINNING
        if not self._loaded_maps:
            peer.cursor = reply.since  # no older map needs the changes before the end of the download
        self._loaded_maps.update(self._downloading_maps)
        self.replica.note_download(loaded=self._downloading_maps)
        if self._downloading_maps == self._queried_maps:  # the download covered every open map, as a poll does
            self._record_progress(self._member, reply)

    # -- flushes -----------------------------------------------------------------------------------------

    def flush(self, request: Request, now: int) -> None:
        """
        Queue a request that waits until this client's writes are safe, and until a map is loaded.

        `request.sequence` is the number of the last write to wait for, and `request.body` is the id of the map, if any.
        The first use of a map waits only for the map, and so has a `sequence` of 0.
        """
        self.reschedule()
        self._flushes.add(request)
        self._flush_target = max(self._flush_target, request.sequence)
        self._flushes.complete(self._own_safe_up_to, self._loaded_maps)
        if self._member:
            self._answer_peer(self._member, now)

    @property
    def _own_safe_up_to(self) -> int:
        """The number of our last safe change. A client saves nothing itself, so it relies on a member's report."""
        return self._saved_by_member_up_to

    @property
    def is_delivered(self) -> bool:
        """True if a member has everything that this client has written, even if only in memory."""
        delivered_up_to = self._own_safe_up_to
        for name, acknowledged_up_to in self._acknowledged.items():
            # Acknowledging a partial reply proves nothing. If change 90 overwrites the key of change 1, we keep only
            # change 90, so a reply that ends at change 50 has neither value.
            if acknowledged_up_to > self._peers[name].partial_up_to:
                delivered_up_to = max(delivered_up_to, acknowledged_up_to)
        return self.replica.written <= delivered_up_to

    def fail_all(self, error: CoordError) -> None:
        """Fail all waiting flushes, because the node is stopping."""
        self._flushes.fail_all(error)
        self._round_timers.clear()

    # -- time --------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> int:
        return min(super().deadline, self._silence_deadline, self._flushes.deadline)

    def tick(self, now: int) -> None:
        if now >= self._silence_deadline:
            self._avoid_current_member(now)
        super().tick(now)
        if now >= self._flushes.deadline:
            self._flushes.expire(now)
        # Forget old deletions. A checkpoint records which of our changes the member has by now. Once the horizon,
        # which a client adopts from its member, has passed a checkpoint, the deletions among those changes can go.
        horizon = self.horizon
        if now >= horizon.next_checkpoint_ms and horizon.add_checkpoint(now, self._acknowledged.values()):
            horizon.release_checkpoints()
        horizon.forget()

    def _end_round(self, source: Source, now: int) -> None:
        """Handle the periodic timer of the peer `source`, which answers overdue queries and resends lost ones."""
        super()._end_round(source, now)
        if source == self._member and self._member != self.preferred:
            self._ask_members(now)  # the preferred member may be usable by now
