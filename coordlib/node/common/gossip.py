"""
How the replicas of eventual maps hear of each other's changes, over the connections between the nodes. Sans-I/O.

Each member polls every other member. A client polls one member, which polls it back. A query is a long poll with a cursor: it
waits until there is something new, and the reply has the next cursor. So nothing is sent twice or sent back, lost
messages are asked for again, and a newcomer begins at 0. A client gets its first answer at once, even an empty one::

    asker ──── GossipQuery(since 7) ────▶ other        has nothing newer: the query waits
                                          other        a key changes: number 8
          ◀─── GossipReply(since 8, key) ──
          ──── GossipQuery(since 8) ────▶              this also says that the asker has 8

**Flushes.** A change is *safe* when it is on a member's disk, or in etcd. While a flush waits, the replies of a client say so,
and then those of its member to the other members. Each of them saves without delay, and says in a reply which changes of the
sender are safe. So the fastest disk ends the flush.
A backlog in several pieces counts only with its last piece: a key that is overwritten moves to its end.

**Silent members.** A member follows each reply with a query. If none comes, the client chooses another member, which reads all
that the client has. The client keeps the latest query of the former member, and answers it if it returns. It also leaves a
member that is cut off from the others: the time in its replies at which it was in sync with a majority does not rise.

**Forgetting deletions.** Deletions are remembered for `eventual_memory_ms`. Whoever was away for longer may still have a
deleted key. So each replica has a *horizon*, a time: a deletion that is older may have been forgotten somewhere.

* A member raises its horizon to a time that is old enough, if a majority had everything then that this member had.
  Only these deletions are forgotten, and only if their stamps are before the horizon, too.
* A replica takes over a higher horizon of another one if it was in *sync* with a majority after that time. Then it has heard
  of all these deletions. Otherwise it *starts anew*: it reads everything that the other one has, and then deletes
  the keys that are older than the horizon and that the other one does not have.

Invariant: a replica takes changes only from those whose horizon is at least its own. These have heard of every deletion that
it has forgotten, so none of their keys was deleted meanwhile.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.config import Tuning
from coordlib.errors import CommitTimeout, CoordError
from coordlib.eventual.log import Place
from coordlib.eventual.replica import Replica, Usage, with_all_strategies
from coordlib.node.common.calls import CallNode
from coordlib.node.common.effects import Effects, SaveStates, Source
from coordlib.ops.request import Request
from coordlib.wire.messages import GossipQuery, GossipReply
from coordlib.wire.schema import INT_MAX

__all__ = ["Gossip", "SavedMaps"]

ROUND_MS: Final = 1000
"""A query waits so long for changes."""

CLIENT_MS: Final = 5
"""For each client of a member, the queries between it and its clients wait so much longer. So 20,000 clients cost little."""

LOST_MS: Final = 2000
"""After a round and this time, a query or its reply was lost."""

SILENT_MS: Final = 2000
"""A client leaves a member that owes it a query and sends nothing for so long."""

CUT_OFF_MS: Final = 5000
"""A client leaves a member that has not been in sync with a majority for so long. That is more than a lost round takes."""

AVOID_MS: Final = 10_000
"""A client avoids a silent member until so long after its next sign of life."""

BATCH_MS: Final = 10
"""After changes were sent, the next ones gather for so long."""

REPLY_SIZE_BYTES: Final = 128 * 1024
SAVE_MS: Final = 200
"""A member's disk has a write about so long after it, unless a flush waits."""

SAVE_AGAIN_MS: Final = 5000  # after an error
SAVE_SIZE_BYTES: Final = 1 << 20  # at a time
PAST_MAX: Final = 16  # earlier runs that are remembered, for others that were away since
ANSWERS_MAX: Final = 100  # at a time: others wait until the node has looked at its other input
CHECKPOINTS: Final = 8  # in the time for which deletions are remembered
FIRST_CHECK_MS: Final = 5000  # a new member is in sync by then

_NEVER: Final = 1 << 62
_NOTHING: Final = Place(0, 0)


class SavedMaps(NamedTuple):
    """What the disk has: see `SaveStates`."""

    states: Sequence[tuple[bytes, bytes, int, bytes]]
    notes: bytes  # empty: nothing was ever saved

    @staticmethod
    def first_notes() -> bytes:
        """The notes for states from a backup: there is no earlier run, and nothing is known of other members."""
        return cbor.encode([[], b""])


class _Peer:
    """Another replica, while there is a connection."""

    __slots__ = (
        "active_ms",
        "asked",
        "asked_ms",
        "cut",
        "has",
        "has_read_all",
        "is_reading",
        "latest",
        "paused",
        "queried_ms",
        "query",
        "round_ms",
        "run",
        "safe",
        "serial",
        "since",
        "synced",
        "told_awaited",
        "told_safe",
    )

    def __init__(self, since: Place, serial: int) -> None:
        self.since = since  # up to which this replica has its changes
        # While a client reads new maps from it: how many maps it had before, and their `since`.
        self.paused: tuple[int, Place] | None = None
        self.asked = 0  # number of the query that it has not answered
        self.asked_ms = 0
        self.query: GossipQuery | None = None  # of the peer, which waits here
        self.queried_ms = 0
        self.round_ms = ROUND_MS
        self.latest = 0  # number of the last change here when the query came
        self.has = 0  # up to which it has the changes of this replica
        self.cut = 0  # the end of the last reply that did not have everything
        self.is_reading = False  # it did not get everything in the last reply
        self.has_read_all = False  # it has asked on after a reply with everything
        self.run = 0
        self.serial = serial  # of its timer
        self.active_ms = 0  # when it was last heard, answered or chosen
        self.synced = (-1, 0)  # `synced_ms` of its last reply, and when that has changed
        self.safe = _NOTHING  # up to which its changes are safe
        self.told_safe = _NOTHING  # in the last reply
        self.told_awaited = 0  # the number that the last complete reply has asked it to make safe


class _NewStart(NamedTuple):
    """This replica was away for too long, and reads everything that a member has."""

    member: str
    number: int  # the last one here before that
    horizon_ms: int  # afterwards


class Gossip:
    """
    See the module's docstring. Only for the node thread.

    Args:
        quorum: How many replicas, with this one, have everything that is certain: a majority of the members, or a client
            and its member.
        saved: What is on the disk. None: there is no disk.

    Attributes:
        preferred: The member that a client uses whenever it is connected and was not silent lately. It may change at any time.
    """

    def __init__(
        self,
        node: CallNode,
        out: Effects,
        replica: Replica,
        tuning: Tuning,
        *,
        is_member: bool,
        quorum: Callable[[], int],
        saved: SavedMaps | None = None,
    ) -> None:
        self.replica = replica
        self.preferred = ""
        self._node = node
        self._out = out
        self._is_member = is_member
        self._quorum = quorum
        self._memory_ms = tuning.eventual_memory_ms
        self._peers: dict[Source, _Peer] = {}
        self._due: dict[Source, None] = {}  # peers to look at, because there is something new
        self._timers: list[tuple[int, int, Source]] = []  # a heap: (when, serial, peer)
        self._last_number = 0  # of queries and timers
        self._quiet_until = 0  # changes gather until then
        self._maps: tuple[bytes, ...] = ()  # of a client: the maps that it asks for
        self._read: tuple[bytes, ...] = ()  # those of which it has read everything once
        self._member = ""  # of a client: the one that it asks and answers
        self._chosen_ms = 0  # when the client chose it
        self._avoided: dict[str, int] = {}  # silent members, in the order of their failures: until when
        self._from_clients = 0  # number of the latest change that came from a client
        self._flushes: list[tuple[int, Request]] = []  # (number that must be safe, request)
        # By peer: (number here that must be safe, place up to which the peer's changes are safe then).
        self._peer_flushes: dict[Source, list[tuple[int, Place]]] = {}
        self._awaited = (
            0  # the highest number that a flush of this client, or of a client of this member, has waited for
        )
        self._safe_at_peer = 0  # the highest number that a member has reported as safe
        self._was_alone = False  # a flush has waited in vain
        self._is_sealed = False
        # By member:
        self._places: dict[str, Place] = {}  # up to which this replica has its changes
        self._has: dict[str, int] = {}  # up to which it has those of this replica
        self._synced: dict[str, int] = {}  # its time when this replica had all of its changes
        self._clock_errors: dict[str, int] = {}  # its clock less that of this node, in ms
        self._synced_once = 0  # this replica was in sync at this time
        self._checkpoints: list[tuple[int, int]] = []  # (time, number of the last change that a majority had)
        self._next_checkpoint = 0
        self._forgettable = 0  # number of a change: forget the deletions before it
        self._is_forgetting = False
        self._new_start: _NewStart | None = None
        # The disk:
        self._has_disk = saved is not None
        self._is_saved_elsewhere = False
        self.wanted_horizon_ms = 0  # then it is saved there, before the replica gets it
        self._past: list[Place] = []  # the ends of earlier runs, as far as they were saved
        self._saved = 0  # number of the last change that is on the disk
        self._saved_cut = 0  # the end of the last batch that did not have everything
        self._known = b""  # what was known of the others when everything was saved
        self._is_saving = False
        self._must_save = False  # although no key has changed
        self._next_save = 0
        self._next_attempt = 0  # after an error
        self._gone: list[tuple[bytes, bytes]] = []  # forgotten deletions that are still on the disk
        if saved is not None and saved.notes:
            self._restore(saved)
        names = ("changes_received", "changes_malformed", "changes_sent", "replies_refused", "new_starts")
        self.counters = dict.fromkeys(names, 0)

    # -- connections ---------------------------------------------------------------------------------------

    def link_up(self, name: str, now: int) -> None:
        """A member is connected (again), and trusts this node."""
        peer = self._peers.get(name)
        if peer is not None:
            peer.asked = 0  # the query or its reply may be lost
        self._note_alive(name, now)
        self._ask_members(now)

    def link_down(self, source: Source) -> None:
        """Nothing can be sent there now."""
        if self._new_start is not None and self._new_start.member == source:
            self._new_start = None  # another member will do

    def source_gone(self, source: Source, now: int) -> None:
        """The process at the other end has ended, or a client has lost its connection to a member."""
        self.link_down(source)
        self._peers.pop(source, None)
        self._peer_flushes.pop(source, None)
        if source == self._member:
            self._member = ""
        if isinstance(source, str):
            self._clock_errors.pop(source, None)
            self._has.pop(source, None)  # a crash may have cost it the latest changes
        if not self._is_member:
            self._ask_members(now)

    def member_gone(self, name: str, now: int) -> None:
        """A member was removed or replaced: what it had counts no more."""
        self.source_gone(name, now)
        self._places.pop(name, None)
        self._synced.pop(name, None)

    def has_read_all(self, name: str) -> bool:
        """Whether a member has all of this replica, except for the latest changes."""
        peer = self._peers.get(name)
        return not self.replica.log.last or (peer is not None and peer.has_read_all)

    def _ask_members(self, now: int) -> None:
        """Ask all members, if anybody uses maps. A client keeps to one of them."""
        if not self.replica.maps and not self._peers:
            return
        names = list(self._node.reachable_members())
        if not self._is_member and names:
            self._change_member(self._choose(names, now), now)
            names = [self._member]
        for name in names:
            if not self._peer(name, now).asked:
                self._ask(name, now)

    def _choose(self, names: list[str], now: int) -> str:
        """The best of these members for a client. If all were silent, each gets its turn."""
        usable = [name for name in names if self._avoided.get(name, 0) <= now]
        for name in (self.preferred, self._member):
            if name in usable:
                return name
        if usable:
            return usable[self.replica.run % len(usable)]
        return min((name for name in self._avoided if name in names), key=self._avoided.__getitem__)

    def _change_member(self, name: str, now: int) -> None:
        if name == self._member:
            return
        if self._member:
            self.link_down(self._member)
            self._peers[self._member].asked = 0  # its reply counts no more
            self._has.pop(self._member, None)  # if it hangs, it may never pass them on
        self._member, self._chosen_ms = name, now
        self._peer(name, now).active_ms = now
        self._due[name] = None

    def _is_used(self, source: Source) -> bool:
        return self._is_member or source == self._member

    @property
    def _silent_ms(self) -> int:
        """When the member of this client counts as silent."""
        peer = self._peers.get(self._member)
        return _NEVER if peer is None or peer.query is not None else peer.active_ms + SILENT_MS

    def _avoid_member(self, now: int) -> None:
        self._avoided.pop(self._member, None)
        self._avoided[self._member] = _NEVER
        self._peers[self._member].active_ms = now  # there may be no other one
        self._ask_members(now)

    def _note_alive(self, source: Source, now: int) -> None:
        if source in self._peers:
            self._peers[source].active_ms = now
        if isinstance(source, str) and source in self._avoided:
            self._avoided[source] = min(self._avoided[source], now + AVOID_MS)

    def _peer(self, source: Source, now: int) -> _Peer:
        peer = self._peers.get(source)
        if peer is None:
            since = self._places.get(source, _NOTHING) if isinstance(source, str) else _NOTHING
            self._last_number += 1
            peer = self._peers[source] = _Peer(since, self._last_number)
            heapq.heappush(self._timers, (now + peer.round_ms, peer.serial, source))
        return peer

    def receive(self, source: Source, message: GossipQuery | GossipReply, now: int) -> None:
        """Take a message of a member or a client that belongs to this cluster."""
        self._note_alive(source, now)
        if isinstance(message, GossipReply):
            self._replied(source, message, now)
            return
        is_new_client = isinstance(source, bytes) and source not in self._peers
        peer = self._peer(source, now)
        if is_new_client:
            self._ask_members(now)  # also without maps: its clients must learn that it is in sync
        peer.query, peer.queried_ms, peer.run = message, now, message.run
        if not self._is_member:
            peer.round_ms = message.wait_ms  # the member knows how many clients it has
        peer.latest = self.replica.log.last
        peer.has = self.replica.number_of(message.since)
        peer.has_read_all |= peer.has > 0 and not peer.is_reading
        if isinstance(source, str):
            self._has[source] = peer.has
        if not peer.asked:
            self._ask(source, now)
        if peer.is_reading or now >= self._quiet_until:
            self._answer(source, now)
        else:
            self._due[source] = None

    # -- asking --------------------------------------------------------------------------------------------

    def _ask(self, source: Source, now: int) -> None:
        if not self._is_used(source):
            return
        peer = self._peer(source, now)
        self._last_number += 1
        peer.asked, peer.asked_ms = self._last_number, now
        seen = [Place(self.replica.run, INT_MAX), *self._past]
        if self._is_member and isinstance(source, str):
            seen += self._places.values()
        if self._new_start is not None:
            seen = []  # everything must come, also what is the same here
        maps = self._maps if peer.paused is None else self._maps[peer.paused[0] :]
        self._out.send_to(
            source, GossipQuery(peer.asked, peer.round_ms, self.replica.run, peer.since, maps, tuple(seen))
        )

    def _replied(self, source: Source, reply: GossipReply, now: int) -> None:
        peer = self._peers.get(source)
        if peer is None or reply.number != peer.asked:
            return  # it was asked again meanwhile
        if self._is_sealed and reply.changes:
            return
        peer.asked = 0
        if isinstance(source, str):
            self._compare_clocks(source, reply.time_ms, now - peer.asked_ms)
            if reply.horizon_ms > self.replica.horizon_ms and self._new_start is None:
                if self._is_current(reply.horizon_ms, reply.time_ms) or not self.replica.log.last:
                    self.replica.horizon_ms = reply.horizon_ms
                else:
                    self.counters["new_starts"] += 1
                    self._new_start = _NewStart(source, self.replica.log.last, reply.horizon_ms)
                    peer.since, peer.paused = _NOTHING, None
                    self._ask(source, now)
                    return
        if reply.horizon_ms < self.replica.horizon_ms:
            self.counters["replies_refused"] += 1  # it starts anew, and is asked again after its next query
            return
        self._take(source, peer, reply)
        if reply.changes or reply.is_flushing:
            self._due.update(dict.fromkeys(self._peers))
        self._ask(source, now)
        if reply.synced_ms != peer.synced[0]:
            peer.synced = reply.synced_ms, now
        elif source == self._member and now >= max(peer.synced[1] + CUT_OFF_MS, self._chosen_ms + SILENT_MS):
            self._avoid_member(now)

    def _compare_clocks(self, name: str, time_ms: int, reply_ms_max: int) -> None:
        """
        Members follow the median of their clocks, and a client follows its member.

        Args:
            reply_ms_max: So long ago at most, `time_ms` was right.
        """
        clock = self.replica.clock
        behind_ms = time_ms - clock.now_ms()  # at least
        error_ms = behind_ms if behind_ms > 0 else min(0, behind_ms + reply_ms_max)
        if self._is_member:
            self._clock_errors[name] = error_ms
            errors = sorted([*self._clock_errors.values(), 0])
            error_ms = errors[(len(errors) - 1) // 2]
            self._clock_errors = {name: other - error_ms for name, other in self._clock_errors.items()}
        clock.shift(error_ms)
        if abs(error_ms) > self._memory_ms // CHECKPOINTS:
            self._checkpoints.clear()  # by a wrong clock

    def _take(self, source: Source, peer: _Peer, reply: GossipReply) -> None:
        replica, new_start = self.replica, self._new_start
        is_everything = new_start is not None and new_start.member == source
        taken = replica.merge(reply.changes, reply.since, is_everything=is_everything)
        self.counters["changes_received"] += taken
        self.counters["changes_malformed"] += len(reply.changes) - taken
        self._must_save |= reply.since != peer.since  # a restart need not ask for these again
        peer.since = reply.since
        if reply.is_flushing and reply.is_complete:
            # Keep the oldest, so that it ends although more follow, and the newest, which covers the rest.
            self._peer_flushes.setdefault(source, [])[1:] = [(replica.log.last, reply.since)]
            if not isinstance(source, str):
                self._awaited = replica.log.last
            self._end_flushes()
        if not isinstance(source, str):
            self._from_clients = replica.log.last
            return
        replica.elsewhere = reply.elsewhere
        if (safe := replica.number_of(reply.safe)) > self._safe_at_peer:
            self._safe_at_peer = safe
            self._end_flushes()
        if peer.paused is not None:  # the reply is of the new maps alone
            count, since = peer.paused
            earlier = replica.usage_without(self._maps[count:])  # they are here, and not elsewhere
            replica.elsewhere = Usage(*[max(0, a - b) for a, b in zip(reply.elsewhere, earlier, strict=True)])
            if reply.is_complete:
                peer.since, peer.paused, self._read = since, None, self._maps
                self._end_flushes()
            return
        if reply.is_complete:
            if self._is_member:
                self._synced[source] = reply.time_ms
            else:
                self._read = self._maps
                self._end_flushes()
            # Whoever has all that a member has is as much in sync as that one.
            self._synced_once = max(self._synced_once, min(reply.time_ms, reply.synced_ms))
            if new_start is not None and is_everything:
                replica.sweep(new_start.number, new_start.horizon_ms)
                self.replica.horizon_ms = new_start.horizon_ms
                self._new_start = None
                is_everything = False
        if not is_everything:  # otherwise it begins again after a lost connection
            self._places[source] = reply.since

    def _is_current(self, horizon_ms: int, now_ms: int) -> bool:
        """Whether this replica has heard of all deletions before that horizon. Half of the time is left to wrong clocks."""
        return self._synced_ms() > (horizon_ms + now_ms) // 2

    def _synced_ms(self) -> int:
        """A time at which this replica had everything that a majority of the members had."""
        now_ms = self.replica.clock.now_ms()
        return max(self._synced_once, _reached(self._synced.values(), self._quorum() - 1, now_ms))

    # -- answering -----------------------------------------------------------------------------------------

    def _answer(self, source: Source, now: int, *, is_over: bool = False) -> None:
        """Answer the query of a peer, if there is one, and there is something new or the query has waited for long enough."""
        peer, replica = self._peers[source], self.replica
        query = peer.query
        if query is None or not self._is_used(source) or (self._new_start is not None and not is_over):
            return
        is_flushing = isinstance(source, str) and self._awaited > self._safe
        is_over |= (is_flushing and self._awaited > peer.told_awaited) or peer.safe != peer.told_safe
        coming: dict[int, int] = {}
        if self._is_member and isinstance(source, str):
            # Its next query says what it has.
            is_over |= self._is_sealed and not self.is_kept_by(source)
            # The peer gets the changes of other members from there. Its query does not say so of those that came here later.
            if replica.log.last > peer.latest and self._from_clients <= peer.has and not is_over:
                return
            coming = {other.run: peer.latest for name, other in self._peers.items() if isinstance(name, str)}
        changes = replica.changes(
            peer.has,
            REPLY_SIZE_BYTES,
            maps=with_all_strategies(query.maps),
            seen=dict(query.seen),
            coming=coming,
        )
        # A client waits for the end of its first reading.
        is_awaited = isinstance(source, bytes) and (query.since == _NOTHING or peer.is_reading)
        if not changes.rows and changes.is_complete and not is_over and not is_awaited:
            peer.has = changes.up_to  # it has these, or does not want them
            return
        peer.query, peer.active_ms, peer.told_safe = None, now, peer.safe
        if changes.is_complete:
            peer.told_awaited = self._awaited
        peer.is_reading = not changes.is_complete
        peer.cut = changes.up_to if peer.is_reading else peer.cut
        self._quiet_until = now + BATCH_MS
        self.counters["changes_sent"] += len(changes.rows)
        reply = GossipReply(
            query.number,
            replica.clock.now_ms(),
            self.replica.horizon_ms,
            self._synced_ms(),
            Place(replica.run, changes.up_to),
            changes.is_complete,
            tuple(changes.rows),
            is_flushing,
            peer.safe,
            replica.usage_without(query.maps) if query.maps else Usage(),
        )
        self._out.send_to(source, reply)

    # -- the application -----------------------------------------------------------------------------------

    def flush(self, request: Request, now: int) -> None:
        """End this request when its write and those before it are safe, and this client has read all of its maps."""
        if not request.sequence and self._was_alone and not any(self._node.reachable_members()):
            request.reply = b""  # somebody has waited in vain already
            self._out.completed.append(request)
            return
        self._flushes.append((request.sequence, request))
        heapq.heappush(self._timers, (request.deadline_ms, 0, ""))
        self._awaited = max(self._awaited, request.sequence)
        self._end_flushes()
        if self._member:
            self._answer(self._member, now)

    @property
    def _safe(self) -> int:
        """The number up to which all changes are on a disk."""
        return max(self._saved if self._saved > self._saved_cut else 0, self._safe_at_peer)

    @property
    def is_delivered(self) -> bool:
        """Whether one member has everything that this client has written, if only in its memory."""
        others = [has for name, has in self._has.items() if has > self._peers[name].cut]
        return self.replica.written <= max([self._safe, *others])

    def seal(self) -> None:
        """This member has no disk, and closes. It takes no more changes, and passes on the others without delay."""
        if not self._is_sealed:
            self._has.clear()  # the others must say it again: they may have crashed since
        self._is_sealed = True
        self._due.update(dict.fromkeys(self._peers))

    def is_kept_by(self, name: str) -> bool:
        """Whether all changes of this replica are saved, or that member has them."""
        return self.replica.log.last <= max(self._saved, self._has.get(name, 0))

    def _end_flushes(self) -> None:
        safe = self._safe
        for source, flushes in list(self._peer_flushes.items()):
            while flushes and flushes[0][0] <= safe:
                _, self._peers[source].safe = flushes.pop(0)
                self._due[source] = None
            if not flushes:
                del self._peer_flushes[source]
        waiting, self._flushes = self._flushes, []
        has_read = len(self._read) == len(self.replica.maps)
        for number, request in waiting:
            if number <= safe and has_read:
                request.reply = b""
                self._out.completed.append(request)
            else:
                self._flushes.append((number, request))

    def fail_all(self, error: CoordError) -> None:
        """The node stops."""
        for _, request in self._flushes:
            request.error = error
            self._out.completed.append(request)
        self._flushes.clear()
        self._timers.clear()

    def status(self) -> dict[str, int]:
        """For people and tools."""
        replica = self.replica
        return {
            "maps": len(replica.maps),
            "size_bytes": replica.live_bytes + replica.deleted_bytes,
            "changes": replica.log.last,
            **self.counters,
        }

    # -- time ----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> int:
        """When `tick` must be called at the latest."""
        if not (self.replica.maps or self._timers):
            return _NEVER  # nobody uses eventual maps
        expiry = self.replica.next_ms
        return min(
            self._timers[0][0] if self._timers else _NEVER,
            self._quiet_until if self.replica.has_news or self._due or self._is_forgetting else _NEVER,
            _NEVER if expiry is None else expiry,
            self._next_checkpoint if self.replica.log.last else _NEVER,
            self._save_ms,
            self._silent_ms,
        )

    def tick(self, now: int) -> None:
        replica = self.replica
        replica.expire()
        if now >= self._silent_ms:
            self._avoid_member(now)
        if replica.has_news and now >= self._quiet_until:
            replica.has_news = False  # first: a write after this line sets it again
            if not self._is_member and self._maps != tuple(replica.maps):
                self._ask_for_maps()
            self._ask_members(now)
            self._due.update(dict.fromkeys(self._peers))
        if now >= self._quiet_until:
            for source in list(islice(self._due, ANSWERS_MAX)):
                del self._due[source]
                if source in self._peers:
                    self._answer(source, now)
        while self._timers and self._timers[0][0] <= now:
            _, serial, source = heapq.heappop(self._timers)
            if not serial:
                self._give_up_flushes(now)
            elif source in self._peers and self._peers[source].serial == serial:
                self._look_at(source, now)
        if now >= self._next_checkpoint:
            self._next_checkpoint = now + self._memory_ms // CHECKPOINTS
            self._check()
        self._forget()
        if now >= self._save_ms:
            self._out.save = self.unsaved(SAVE_SIZE_BYTES)
            self._is_saving, self._next_save = True, now + SAVE_MS

    def _ask_for_maps(self) -> None:
        """This client uses another map: read that from the beginning, and then go on with all of them."""
        before, self._maps = self._maps, tuple(self.replica.maps)
        self._places.clear()
        for name, peer in self._peers.items():
            if name != self._member or self._new_start is not None:
                peer.paused = None  # it is asked for all maps from the beginning
            elif before and self._read == before and peer.paused is None:
                peer.paused = len(before), peer.since
            peer.since, peer.asked = _NOTHING, 0

    def _look_at(self, source: Source, now: int) -> None:
        """Once in a round, see whether a query has waited for too long, here or there."""
        peer = self._peers[source]
        if isinstance(source, bytes):
            peer.round_ms = ROUND_MS + CLIENT_MS * len(self._peers)
        heapq.heappush(self._timers, (now + peer.round_ms, peer.serial, source))
        if peer.query is not None and now - peer.queried_ms >= peer.query.wait_ms:
            self._answer(source, now, is_over=True)
        if now - peer.asked_ms >= 2 * peer.round_ms + LOST_MS and self._node.can_reach(source):
            self._ask(source, now)
        if source == self._member != self.preferred:
            self._ask_members(now)  # the preferred one may be usable by now

    def _give_up_flushes(self, now: int) -> None:
        waiting, self._flushes = self._flushes, []
        for number, request in waiting:
            if request.deadline_ms > now:
                self._flushes.append((number, request))
                continue
            self._was_alone = True
            request.error = CommitTimeout(
                "the latest writes of eventual maps are not on a disk yet. They stay here, and are saved as soon as a member "
                "can be reached whose disk or etcd works. Look at `coordlib status`"
            )
            self._out.completed.append(request)

    # -- the disk ------------------------------------------------------------------------------------------

    @property
    def _save_ms(self) -> int:
        """When the next batch goes to the disk."""
        is_behind = self.replica.log.last > self._saved or self._gone or self._must_save
        if not self._has_disk or self._is_saving or not is_behind:
            return _NEVER
        return self._next_attempt if self._peer_flushes else self._next_save

    def unsaved(self, size_bytes_max: int = 1 << 62) -> SaveStates:
        """What is not on the disk yet, or the first part of it."""
        states, up_to, is_complete = self.replica.unsaved(self._saved, size_bytes_max)
        if is_complete:
            # Only now: a query would leave out what is neither here nor on the disk.
            places = [[name, *place] for name, place in self._places.items()]
            checkpoints = [[*checkpoint] for checkpoint in self._checkpoints]
            self._known = cbor.encode([self.replica.horizon_ms, self._synced_ms(), places, checkpoints])
        else:
            self._saved_cut = up_to
        runs = [[self.replica.run, up_to], *([*past] for past in self._past[: PAST_MAX - 1])]
        gone, self._gone, self._must_save = self._gone, [], False
        return SaveStates(states, gone, cbor.encode([runs, self._known]), up_to)

    def saved(self, batch: SaveStates, is_durable: bool, now: int) -> None:
        """The disk has stored a batch, or has failed to."""
        self._is_saving = False
        if is_durable:
            self._saved = batch.up_to
            self._end_flushes()
        else:
            self._gone += batch.gone
            self._next_save = self._next_attempt = now + SAVE_AGAIN_MS

    def saved_elsewhere(self, up_to: int) -> None:
        """This member has no disk, but etcd has its changes up to this number."""
        self._is_saved_elsewhere, self._saved = True, up_to
        self._pass_checkpoints()
        self._end_flushes()

    def _restore(self, saved: SavedMaps) -> None:
        runs, known = cbor.decode(saved.notes)
        self._past = [Place(run, number) for run, number in runs]
        self.replica.restore(saved.states, dict(self._past))
        self._saved = last = self.replica.log.last
        self._known = known
        if known:
            self.replica.horizon_ms, self._synced_once, places, checkpoints = cbor.decode(known)
            self._places = {name: Place(run, number) for name, run, number in places}
            self._checkpoints = [(time, min(number, last)) for time, number in checkpoints]

    # -- forgetting ----------------------------------------------------------------------------------------

    @property
    def checkpoints(self) -> tuple[tuple[int, int], ...]:
        return tuple(self._checkpoints)

    def inherit(self, checkpoints: Iterable[tuple[int, int]]) -> None:
        """Go on with some checkpoints of earlier members. Check soon: this member may not live for long, either."""
        clock, step_ms = self.replica.clock, self._memory_ms // CHECKPOINTS
        self._checkpoints = list({time // step_ms: (time, number) for time, number in checkpoints}.values())
        self._next_checkpoint = clock.monotonic(clock.now_ms()) + min(step_ms, FIRST_CHECK_MS)

    def _forget(self) -> None:
        """Forget one batch of old deletions. The next tick forgets the next batch."""
        gone = self.replica.forget(self._forgettable)
        if not gone:
            self._forgettable = 0
        gone += self.replica.forget_expired()
        self._is_forgetting = bool(gone)
        if self._has_disk:
            self._gone += gone

    def _check(self) -> None:
        """Note what a majority has, and raise the horizon to the latest such note that is old enough."""
        replica, needed = self.replica, self._quorum() - 1
        now_ms = replica.clock.now_ms()
        self._must_save = True
        if now_ms <= replica.horizon_ms:
            return  # the clocks were set back. Such a note would count as old at once
        self._checkpoints.append((now_ms, _reached(self._has.values(), needed, replica.log.last)))
        if self._is_member:
            old = [time for time, _ in self._checkpoints if time <= now_ms - self._memory_ms]
            if old and self._is_current(old[-1], now_ms):
                self.wanted_horizon_ms = old[-1]
                if not self._is_saved_elsewhere:
                    self.replica.horizon_ms = max(self.replica.horizon_ms, old[-1])
        self._pass_checkpoints()

    def _pass_checkpoints(self) -> None:
        while self._checkpoints and self._checkpoints[0][0] <= self.replica.horizon_ms:
            self._forgettable = max(self._forgettable, self._checkpoints.pop(0)[1])
            self._is_forgetting = True


def _reached(values: Iterable[int], needed: int, own: int) -> int:
    """The greatest number that so many others have reached. `own`: if no others are needed."""
    if not needed:
        return own
    ranked = sorted(values, reverse=True)
    return ranked[needed - 1] if len(ranked) >= needed else 0
