"""
An `OrderedLog` that is stored in etcd. It performs no I/O itself, but emits `requests` and consumes their replies.

A member *polls* etcd with a single linearizable read that returns the members, the leader and the next records. It
polls at regular intervals, when its watch reports a change, and after any write that was refused or went unanswered. It
then takes whichever of these steps is next::

    no cluster ──found──▶ behind ──load, read──▶ current ──register──▶ follower ──campaign──▶ leader

Invariant: a record is written only if `tail` equals the position that the writer has read up to. The log therefore has
no gaps or forks, and a request that arrives late or twice has no effect.

Invariant: `leader` gets a new term only together with the first record of that term, so a leader has read all earlier
entries.

Invariant: a leader writes, and confirms reads, only if `leader` still holds its value. Safety never depends on clocks
or leases.

While etcd is full, the leader refuses new entries but continues to confirm reads, so sessions stay alive.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

from coordlib import cbor
from coordlib.config.model import MemberSettings
from coordlib.errors import NotLeader, Overloaded, StartError, StorageCorrupt
from coordlib.machine.machine import Machine
from coordlib.machine.snapshots import SnapshotSink, SnapshotSource
from coordlib.node.actions import Actions
from coordlib.node.etcd_log.events import SnapshotLoader, snapshot_blocks
from coordlib.node.etcd_log.eventual import StoredMaps
from coordlib.node.etcd_log.jobs import NEVER, Job
from coordlib.node.etcd_log.keyring import DamagedValue, Keyring, damaged
from coordlib.node.etcd_log.layout import (
    CLOSED,
    CLUSTER,
    HEAD,
    LEADER,
    MEMBERS,
    PIECE_SIZE_BYTES,
    RECORDS,
    REPLICA,
    STATE,
    TAIL,
    Archive,
    EtcdGen,
    LeaderEntry,
    MemberEntry,
    Position,
    record_key,
)
from coordlib.node.etcd_log.peers import EtcdPeers
from coordlib.node.etcd_log.records import Backlog, Records
from coordlib.node.etcd_log.requests import (
    Compare,
    DeleteOp,
    EtcdReply,
    EtcdRequest,
    Failed,
    GetOp,
    GrantLease,
    Item,
    PutOp,
    RenewLease,
    RevokeLease,
    Txn,
    WatchRange,
    WatchReply,
)
from coordlib.node.gossip.member import MemberGossip
from coordlib.node.gossip.saving import SAVE_MS
from coordlib.raft.messages import Entry, EntryKind
from coordlib.storage.memory import MemoryEvents

__all__ = ["EtcdLog"]

LEASE_SECONDS_MIN: Final = 2
"""The shortest lease that etcd grants with its default settings."""

POLL_MS: Final = 500
BUSY_POLL_MS: Final = 250
"""
The interval at which a follower polls etcd while the log is growing.

A watch on the log costs more than polling, so it is only used while a client is waiting for changes.
"""

RECORDS_READ_MIN: Final = 8
RECORDS_READ_MAX: Final = 128
"""
The maximum number of log records to read in one poll.

The actual limit doubles with each reply until it reaches this value, and is reset after a failure.
"""

RECORDS_DROPPED_MAX: Final = 1000
"""The most records to delete in one request, because a deletion blocks all other writes to etcd."""

WARN_EVERY_MS: Final = 60_000

_EMPTY: Final = b"(empty)"
"""
A placeholder for an empty value in etcd, which only another program would write.

It is needed because this module uses b"" to mean that a key is absent.
"""


class EtcdLog:
    """
    A replicated log that uses etcd, rather than Raft, to order entries and to elect a leader.

    It implements `OrderedLog` for the group and `MemberLog` for the kernel. The driver sends the requests that
    `take_requests` returns, and passes their replies to `replied`.
    """

    def __init__(
        self,
        settings: MemberSettings,
        keyring: Keyring,
        peers: EtcdPeers,
        gossip: MemberGossip,
        out: Actions,
        machine: Machine,
        events: MemoryEvents,
        now: int,
    ) -> None:
        self.node_id = settings.node
        self._settings = settings
        self._keyring = keyring
        self._peers = peers
        self._out = out
        self._machine = machine
        self._events = events
        self._now = self._warning_ms = self.received_ms = now
        self._piece_size_bytes = min(settings.tuning.chunk_size_bytes, PIECE_SIZE_BYTES)
        self._records = Records(keyring)
        self._state = Archive(STATE, keyring, self._piece_size_bytes)
        self._maps = StoredMaps(Archive(REPLICA, keyring, self._piece_size_bytes), gossip)

        self.term = self.snapshot_index = self.snapshot_size_bytes = 0
        self.leader = ""
        self.is_leader = self.wants_commits = self.has_news = False
        self.committed = self._records.committed
        self.confirmed: list[tuple[object, int]] = []
        self.failed: list[object] = []
        self.restored: SnapshotSink | None = None
        self.counters = dict.fromkeys(("etcd_requests", "etcd_failures", "etcd_batches", "etcd_snapshots_loaded"), 0)
        self.peer_up = peers.peer_up
        self.peer_down = peers.peer_down
        self.receive = peers.receive

        # Reading.
        self._poll_ms = 0  # when the next poll is due
        self._polled_ms = self._led_ms = now  # when a poll was last answered, and last found a leader
        self._revision = 0  # etcd's revision at the last poll
        self._records_read_max = RECORDS_READ_MIN
        self._must_load = False
        self._watch = (0, False)  # the watch's request number, and whether it includes the records
        self._watched: list[Item] = []
        # Membership.
        self._lease = self._renew_ms = 0
        self._lease_ms = 1000 * max(LEASE_SECONDS_MIN, -(-settings.timing.election_ms_max // 1000))
        self._has_joined = self._is_leaving = False
        # Leading.
        self._guard = Compare(LEADER, b"")
        self._backlog = Backlog(0, self._piece_size_bytes)
        self._refusal = ""  # why etcd has no room for the batch in flight
        self._reads: list[object] = []
        # The notes for the label, the state, and the blocks to write.
        self._snapshot: tuple[list[Any], SnapshotSource, Iterator[bytes]] | None = None
        self._successor = ""
        self._reached_ms = now  # when this member was last a follower, or could reach half of the members
        self._maps_ms = 0  # when the eventual maps may be saved next
        self._maps_owed = 0  # the last change to the maps that must be saved before resigning

        self._requests: list[tuple[int, EtcdRequest]] = []
        self._replies: list[tuple[int, EtcdReply]] = []
        job = partial(Job, self._send, self._note_damage)
        self._log_job = job(self._log_due_ms, self._log_gen)
        self._lease_job = job(self._lease_due_ms, self._lease_gen)
        self._leader_jobs = (
            job(lambda: 0 if self._reads else NEVER, self._confirm_gen),
            job(lambda: 0 if self._snapshot else NEVER, self._save_gen, is_long=True),
            job(self._maps_due_ms, self._save_maps_gen, is_long=True),
        )
        loading = job(lambda: 0 if self._must_load else NEVER, self._load_gen, is_long=True)
        self._jobs = (self._log_job, self._lease_job, loading, *self._leader_jobs)

    # -- for the group -------------------------------------------------------------------------------------

    @property
    def last_index(self) -> int:
        return self._backlog.last_index if self.is_leader else self._records.index

    @property
    def is_handing_over(self) -> bool:
        return self.is_leader and (self._is_leaving or self._successor != "")

    @property
    def is_saving_snapshot(self) -> bool:
        return not self.is_leader or self._snapshot is not None

    def propose(self, data: bytes) -> Entry:
        self._check_leader()
        if self.is_handing_over:
            raise Overloaded("the leadership is being handed over; retry")
        if self._refusal:
            raise Overloaded(f"nothing was written: {self._refusal}")
        if self._backlog.size_bytes >= self._settings.tuning.uncommitted_size_bytes_max:
            raise Overloaded("too many writes wait for etcd; back off and retry")
        return Entry(self.term, self._backlog.add(data), EntryKind.COMMAND, data)

    def confirm_read(self, read: object, *, by_quorum: bool = False) -> None:
        self._check_leader()
        self._reads.append(read)

    def _check_leader(self) -> None:
        if not self.is_leader:
            raise NotLeader(f"{self.node_id!r} does not lead", leader_hint=self.leader)

    def hand_over(self) -> bool:
        if self.is_leader and not self._successor:
            self.transfer_leadership(next(iter(self.successors(0)), ""))
        return self._successor != ""

    def save_snapshot(self, index: int, state: SnapshotSource) -> None:
        term, position = self._records.end_before(index)
        blocks = snapshot_blocks(self._machine, state, self._events, self._piece_size_bytes)
        self._snapshot = ([index, term, *position], state, blocks)

    # -- for `Leadership` ----------------------------------------------------------------------------------

    @property
    def is_transferring(self) -> bool:
        return self.is_handing_over

    @property
    def commit_index(self) -> int:
        return self._records.index

    voters = ()

    def successors(self, index: int) -> dict[str, int]:
        """
        Return the members that could take over as leader, each mapped to `index`.

        Every connected member qualifies, because it caught up before registering and can read any newer entries from
        etcd.
        """
        return dict.fromkeys(self._peers.connected(), index) if self.is_leader else {}

    def transfer_leadership(self, name: str) -> None:
        if name:
            self._successor, self._maps_owed = name, self._maps.replica.log.last

    def leave(self) -> bool:
        """
        Start giving up this member's lease, which frees its name and any leadership that it holds.

        Return True once the lease is gone, or the attempt to revoke it has failed.
        """
        if not self._is_leaving:
            self._is_leaving, self._maps_owed = True, self._maps.replica.log.last
        return not self._lease or self._lease_job.problem != ""

    # -- for the driver and the kernel ---------------------------------------------------------------------

    def take_requests(self) -> list[tuple[int, EtcdRequest]]:
        requests, self._requests = self._requests, []
        return requests

    def replied(self, number: int, reply: EtcdReply) -> None:
        self._replies.append((number, reply))

    def _send(self, request: EtcdRequest) -> int:
        number = self.counters["etcd_requests"] = self.counters["etcd_requests"] + 1
        self._requests.append((number, request))
        return number

    @property
    def deadline(self) -> int:
        return min(self._cut_off_ms, *[job.deadline for job in self._jobs])

    @property
    def _cut_off_ms(self) -> int:
        """
        The time at which this member considers itself cut off from etcd, unless a poll succeeds first.

        It then stops reporting a leader, so that its clients try other members.
        """
        return self._polled_ms + POLL_MS + self._lease_ms if self.leader else NEVER

    def remind(self) -> None:
        """
        Resend unanswered announcements to peers, and step down as leader if most members are unreachable.

        Call this once a second. An isolated leader has to step down voluntarily, because it keeps its lease for as long
        as it can reach etcd.
        """
        peers = self._peers
        peers.remind()
        missed = sorted(peers.members.keys() - {self.node_id, *peers.connected()})
        if not self.is_leader or 2 * len(missed) <= len(peers.members):
            self._reached_ms = self._now
        # Crashed members' leases have expired by then.
        elif self._now - self._reached_ms >= 2 * self._lease_ms:
            text = f"this member cannot reach {', '.join(missed)}, so it hands over the leadership"
            self._out.log(logging.WARNING, "leader.transfer", text)
            self.transfer_leadership(missed[self.term % len(missed)])

    def tick(self, now: int) -> None:
        """Record the current time. Due work is left to `advance`, so that pending replies are processed first."""
        self._now = now

    def advance(self, now: int) -> bool:
        """
        Process the queued replies from etcd, and start any jobs that are due.

        Always return False, because there is never any remaining work that needs another call.

        Raises:
            StartError, FatalError: This member must stop.
        """
        self._now = now
        replies, self._replies = self._replies, []
        for number, reply in replies:
            self._take_reply(number, reply)
        if now >= self._cut_off_ms:
            self._become_follower()
        for job in self._jobs:
            if now >= job.deadline:
                job.run(now)
        return False

    def _take_reply(self, number: int, reply: EtcdReply) -> None:
        if isinstance(reply, Failed):
            self.counters["etcd_failures"] += 1
            if reply.is_final and not self._has_joined:
                raise StartError(reply.reason)
            if number != self._watch[0]:
                self._warn(reply.reason)
            if number == self._log_job.number:
                self._poll_ms = 0
                self._records_read_max = RECORDS_READ_MIN
                if reply.is_full and self._backlog:
                    self._refusal = reply.reason
        if number != self._watch[0]:
            for job in self._jobs:
                if job.number == number:
                    job.replied(reply, self._now)
        elif not isinstance(reply, WatchReply):
            # The next poll reads what was missed, and starts a new watch.
            self._watch = (0, self._watch[1])
        elif len(self._watched) < RECORDS_READ_MAX:
            self._watched += [item for item in reply.items if item.value or item.key < RECORDS]
        else:
            self._poll_ms = 0

    def _note_damage(self, error: DamagedValue) -> None:
        if not self._has_joined:
            raise error
        self._warn(error.message)

    def _warn(self, reason: str) -> None:
        if self._now >= self._warning_ms:
            self._warning_ms = self._now + WARN_EVERY_MS
            self._out.log(logging.WARNING, "etcd.failed", f"a request is tried again: {reason}")

    # -- the log: one request at a time --------------------------------------------------------------------

    def _log_due_ms(self) -> int:
        if self._backlog:
            return self._backlog.due_ms(self._now)
        if self.is_leader:
            has_work = self._may_resign
        elif self._must_load or len(self.committed) > self._settings.tuning.committed_entries_max:
            return NEVER
        else:
            has_work = self._has_joined and self.wants_commits and not self._watch[1]
        return 0 if has_work or self._watched else self._poll_ms

    def _log_gen(self) -> EtcdGen[None]:
        if self._watched:
            self._take_watched()
        if self._now >= self._poll_ms:
            yield from self._poll_gen()
        else:
            self._keep_watching(is_renewed=False)
        if self._backlog:
            yield from self._append_gen(self.term, self._backlog, (self._guard,))
        elif self._may_resign:
            yield from self._resign_gen()

    def _take_watched(self) -> None:
        """
        Process the changes that the etcd watch has delivered.

        New log records are decoded directly. Any other change only triggers a poll, so that decisions are always based
        on a linearizable read.
        """
        items, self._watched = self._watched, []
        for key, value in items:
            if RECORDS < key < self._records.next_key:
                continue
            with suppress(DamagedValue):
                if self._poll_ms and key == self._records.next_key and self._take_record(value):
                    continue
            self._poll_ms = 0

    def _keep_watching(self, *, is_renewed: bool) -> None:
        has_records = self.wants_commits and not self.is_leader
        if is_renewed or has_records != self._watch[1]:
            watch = WatchRange(CLOSED, REPLICA if has_records else RECORDS, self._revision + 1)
            self._watch = (self._send(watch), has_records)

    def _take_record(self, value: bytes) -> bool:
        committed = self.committed
        count = len(self.committed)
        if not self._records.take(value):
            return False
        if any(committed[place].data for place in range(count, len(committed))):
            self.received_ms = self._now
        if self.is_leader and self._records.term == self.term:
            self._backlog.written()
            self._refusal = ""
        elif self.is_leader:
            self._become_follower()
        return True

    def _poll_gen(self) -> EtcdGen[None]:
        records = self._records
        first = self._records.position.number + 1
        self._poll_ms = NEVER  # until the reply arrives, unless something triggers another poll
        versions = (self._state.version, self._maps.archive.version)
        next_records = GetOp(record_key(first), record_key(first + self._records_read_max))
        reply = yield Txn((), (*HEAD, next_records, GetOp(REPLICA), GetOp(STATE), GetOp(TAIL)))
        self._polled_ms = self._now
        self._revision = reply.revision
        self._records_read_max = min(2 * self._records_read_max, RECORDS_READ_MAX)
        found = {key: value or _EMPTY for key, value in reply.items}
        is_busy = records.next_key in found and not self._watch[1]
        self._poll_ms = min(self._poll_ms, self._now + (BUSY_POLL_MS if is_busy else POLL_MS))
        if not (yield from self._check_cluster_gen(found)):
            return
        yield from self._clear_gen(found)
        is_current = yield from self._read_gen(found, versions)
        self._peers.take(found)
        value = found.get(LEADER, b"")
        leader = LeaderEntry(*cbor.decode(self._keyring.open(LEADER, value))[:3]) if value else LeaderEntry()
        if value:
            self._led_ms = self._now
        if not self.is_leader or value != self._guard.value:
            is_usable = leader.term and leader.name != self.node_id and self._is_registered
            self._become_follower(leader.name if is_usable else "", leader.term)
        if not is_current:
            self._poll_ms = 0
            self._keep_watching(is_renewed=False)
            return
        self._keep_watching(is_renewed=not self._watch[0])
        if self._lease and not self._is_leaving and (yield from self._register_gen(found)):
            patience_ms = 0 if self._settings.tuning.priority else 2 * POLL_MS
            is_free = not value and self._now >= self._led_ms + patience_ms
            if not self.is_leader and (is_free or leader.run_id == self._peers.run_id):
                yield from self._campaign_gen(value)

    def _check_cluster_gen(self, found: dict[bytes, bytes]) -> EtcdGen[bool]:
        """
        Return True if this member's cluster exists in etcd, according to the poll result `found`.

        If the cluster has never existed, try to create it and return False.
        """
        keyring = self._keyring
        known = self._keyring.cluster_uuid
        if CLOSED in found:
            raise StartError(f"this cluster in etcd is closed: {found[CLOSED].decode(errors='replace')}")
        if CLUSTER not in found:
            if known or found.keys() & {TAIL, STATE, REPLICA, record_key(1)}:
                yield from self._close_gen("its keys were deleted", b"")
            if self._settings.is_restart:
                raise StorageCorrupt(
                    "this member's cluster was deleted from etcd, and an automatic restart forms no new one. To begin "
                    "with an empty cluster, restart the application"
                )
            first = (PutOp(CLUSTER, keyring.first(keyring.random_bytes(16))), PutOp(TAIL, Position().encode()))
            self._poll_ms = 0
            if (yield Txn((Compare(CLUSTER, b""), Compare(CLOSED, b"")), first)).is_done:
                self._out.log(logging.INFO, "cluster.formed", "formed a new cluster in etcd")
            return False
        keyring.read(found[CLUSTER])
        if known not in (b"", keyring.cluster_uuid):
            raise StorageCorrupt(
                "this member's cluster was deleted from etcd, and another one has its prefix now. Restart the process "
                "to join that one"
            )
        return True

    def _clear_gen(self, found: dict[bytes, bytes]) -> EtcdGen[None]:
        """
        Delete the leader key and this member's registration key from etcd if another program has overwritten them.

        The effect is the same as if the key's lease had expired.
        """
        for key in (LEADER, MEMBERS + self.node_id.encode()):
            if key in found and not self._keyring.is_authentic(key, found[key]):
                value = found.pop(key)
                text = f"the key {key.decode()!r} in etcd has a value that no member has written, so it is deleted"
                self._out.log(logging.WARNING, "etcd.stray-key", text)
                yield Txn(() if value == _EMPTY else (Compare(key, value),), (DeleteOp(key),))

    def _close_gen(self, cause: str, cluster: bytes) -> EtcdGen[NoReturn]:
        """
        Mark the cluster as closed because etcd has lost data, and raise StorageCorrupt.

        The mark is needed because members that start later would be unable to detect the loss.
        """
        text = (
            f"etcd has lost acknowledged writes of this cluster: {cause}. Fencing tokens and ids could repeat, so no "
            "member runs while the key 'closed' is under its prefix. See docs/operate/etcd.md"
        )
        self._become_follower()
        yield Txn((Compare(CLUSTER, cluster),), (PutOp(CLOSED, text.encode()), DeleteOp(LEADER)))
        raise StorageCorrupt(text)

    def _read_gen(self, found: dict[bytes, bytes], versions: tuple[int, int]) -> EtcdGen[bool]:
        """
        Process the log records and snapshot metadata from a poll of etcd. Return True if this member is up to date.

        Args:
            versions: The versions of the snapshot archive and the eventual maps' archive before the poll.
        """
        records = self._records
        tail = Position.decode(found.get(TAIL, b""))
        is_cut_off = tail.number > records.position.number and records.next_key not in found
        is_same_history = (
            self._state.take(found.get(STATE, b"")) >= versions[0]
            and self._maps.archive.take(found.get(REPLICA, b"")) >= versions[1]
        )
        if records.index or STATE not in found:  # otherwise the snapshot comes first
            while is_same_history and records.next_key in found:
                key = records.next_key
                if records.position == tail and not self._keyring.is_authentic(key, found[key]):
                    break  # not part of the log; the next record will overwrite it
                is_same_history = self._take_record(found[key])
        if not is_same_history or (tail.number <= records.position.number and tail != records.position):
            yield from self._close_gen("an older backup of etcd was restored", found[CLUSTER])
        is_behind = self._saved_index > records.index
        if is_cut_off and not is_behind:
            raise damaged(records.next_key)
        if not is_behind and self.restored is None:
            self._note_snapshot()
        self._must_load = (is_behind and (is_cut_off or not records.index)) or not self._maps.is_loaded
        return tail == records.position and not self._must_load

    @property
    def _is_registered(self) -> bool:
        member = self._peers.members.get(self.node_id)
        return member is not None and (member.run_id, member.lease) == (self._peers.run_id, self._lease)

    def _register_gen(self, found: dict[bytes, bytes]) -> EtcdGen[bool]:
        """
        Take the next step in registering this member in etcd and updating the keyring for its secrets.

        Each call makes at most one write. Return True if the registration was already complete.
        """
        keyring = self._keyring
        peers = self._peers
        key = MEMBERS + self.node_id.encode()
        if peers.namesake is not None:
            return False
        if self._is_registered:
            change = PutOp(CLUSTER, keyring.revised([member.secret_ids for member in peers.members.values()]))
            if change.value == keyring.value:
                self._has_joined = True
                return True
        else:
            member = MemberEntry(peers.run_id, self._settings.endpoint, self._lease, keyring.secret_ids)
            change = PutOp(key, keyring.seal(key, cbor.encode(member)), self._lease)
        self._poll_ms = 0
        yield Txn((Compare(CLUSTER, keyring.value), Compare(key, found.get(key, b""))), (change,))
        return False

    def _append_gen(self, term: int, backlog: Backlog, conditions: Sequence[Compare], *also: PutOp) -> EtcdGen[bool]:
        records = self._records
        value = records.seal(term, *backlog.next_piece())
        reply = yield Txn(
            (*conditions, Compare(TAIL, records.position.encode())),
            (*also, PutOp(records.next_key, value), PutOp(TAIL, records.position.after(value).encode())),
        )
        if not reply.is_done:
            self._poll_ms = 0
            return False
        self.counters["etcd_batches"] += 1
        return self._take_record(value)

    # -- leadership ----------------------------------------------------------------------------------------

    def _campaign_gen(self, present: bytes) -> EtcdGen[None]:
        """
        Try to become the leader by writing the leader key together with the first record of a new term.

        If the reply is lost, the next poll finds this member's name in the leader key, and the member starts another
        term.
        """
        term = self._records.term + 1
        backlog = Backlog(self._records.index, PIECE_SIZE_BYTES)
        backlog.add(b"")
        value = self._keyring.seal(LEADER, cbor.encode(LeaderEntry(self.node_id, self._peers.run_id, term)))
        conditions = (Compare(LEADER, present), Compare(CLUSTER, self._keyring.value), Compare(CLOSED, b""))
        if (yield from self._append_gen(term, backlog, conditions, PutOp(LEADER, value, self._lease))):
            self.term, self.leader, self._guard = term, self.node_id, Compare(LEADER, value)
            self._backlog = Backlog(self._records.index, self._piece_size_bytes)
            self.is_leader = self.has_news = True

    def _become_follower(self, leader: str = "", term: int = 0) -> None:
        if self.is_leader:
            for job in self._leader_jobs:
                job.cancel()
            if self._snapshot is not None:
                self._snapshot[1].close()
            self.failed += self._reads
            self._reads = []
            self._snapshot = None
            self._successor = ""
            self._refusal = ""
            self._backlog = Backlog(0, self._piece_size_bytes)
            self.is_leader = False
        if leader != self.leader or term > self.term:
            self.leader, self.term, self.has_news = leader, max(term, self.term), True

    @property
    def _may_resign(self) -> bool:
        return self.is_handing_over and not self.committed and self._maps.saved >= self._maps_owed

    def _resign_gen(self) -> EtcdGen[None]:
        """
        Step down as leader, and write the chosen successor's name to the leader key in etcd.

        This keeps other members from campaigning. The key is attached to the successor's lease, so it is deleted if the
        successor fails.
        """
        name = self._successor
        member = self._peers.members.get(self._successor)
        self._become_follower()
        self._poll_ms = 0
        if member is not None:
            value = self._keyring.seal(LEADER, cbor.encode(LeaderEntry(name, member.run_id)))
            yield Txn((self._guard,), (PutOp(LEADER, value, member.lease),))

    def _confirm_gen(self) -> EtcdGen[None]:
        count = len(self._reads)  # reads that arrive later need a later request
        # Include an operation, because etcd answers an empty transaction from its local state.
        reply = yield Txn((self._guard,), (GetOp(TAIL),))
        if reply.is_done:
            # If etcd already has the batch in flight, a follower may have read it before this leader gets the reply.
            is_in_etcd = reply.items != (Item(TAIL, self._records.position.encode()),)
            index = self._backlog.sent_index if is_in_etcd else self._records.index
            self.confirmed += [(read, index) for read in self._reads[:count]]
            del self._reads[:count]
            self.has_news = True
        else:
            self._become_follower()
            self._poll_ms = 0

    # -- the lease -----------------------------------------------------------------------------------------

    @property
    def _may_revoke(self) -> bool:
        return self._is_leaving and not self.is_leader and not self._log_job.number

    def _lease_due_ms(self) -> int:
        if not self._lease:
            return NEVER if self._is_leaving else 0
        return 0 if self._may_revoke else self._renew_ms

    def _lease_gen(self) -> EtcdGen[None]:
        sent_ms = self._now
        if not self._lease:
            reply = yield GrantLease(self._lease_ms // 1000)
            self._lease_ms = 1000 * reply.ttl_seconds
            self._poll_ms = 0
        else:
            reply = yield RevokeLease(self._lease) if self._may_revoke else RenewLease(self._lease)
        self._lease = reply.lease if reply.ttl_seconds else 0
        self._renew_ms = sent_ms + self._lease_ms // 4

    # -- snapshots and eventual maps -----------------------------------------------------------------------

    @property
    def _saved_index(self) -> int:
        return int(self._state.notes[0]) if self._state.notes else 0

    def _save_gen(self) -> EtcdGen[None]:
        assert self._snapshot is not None
        notes, state, blocks = self._snapshot
        before = self._state.notes
        if notes[0] > self._saved_index:
            yield from self._state.write_gen(self._guard, blocks, notes)
        state.close()
        self._note_snapshot()
        if before:
            # Keep the records since the previous snapshot, for members that are slightly behind or still loading it.
            yield from self._drop_gen(before[2] + 1)
        self._snapshot = None
        self._poll_ms = 0

    def _note_snapshot(self) -> None:
        if self.snapshot_index < self._saved_index:
            self.snapshot_index, self.snapshot_size_bytes = self._saved_index, self._state.size_bytes

    def _drop_gen(self, end: int) -> EtcdGen[None]:
        """Delete the log records whose numbers are below `end`."""
        reply = yield Txn((), (GetOp(RECORDS, record_key(end), limit=1),))
        if not reply.items:
            return
        digits = re.fullmatch(rb"[0-9a-f]{16}", reply.items[0].key.removeprefix(RECORDS))
        first = int(digits[0], 16) if digits else end - 1  # the key may belong to another program
        for number in reversed(range(end, first, -RECORDS_DROPPED_MAX)):
            yield Txn((self._guard,), (DeleteOp(RECORDS, record_key(number)),))

    def _load_gen(self) -> EtcdGen[None]:
        if not self._maps.is_loaded:
            yield from self._maps.load_gen()
        else:
            (index, term, *position), sink = self._state.notes, self._machine.begin_restore()
            loader = SnapshotLoader(sink)
            if (yield from self._state.read_gen(loader.feed)):
                loader.install_events(self._events)
                self._records.restart(index, term, Position(*position))
                self.received_ms = self._now
                self.restored = sink
                self.snapshot_index = index
                self.has_news = True
                self.snapshot_size_bytes = self._state.size_bytes
                self.counters["etcd_snapshots_loaded"] += 1
        self._must_load = False

    def _maps_due_ms(self) -> int:
        return self._maps_ms if self.is_leader and not self._maps.is_current else NEVER

    def _save_maps_gen(self) -> EtcdGen[None]:
        self._maps_ms = self._now + SAVE_MS
        if not (yield from self._maps.save_gen(self._guard)):
            self._poll_ms = 0

    # -- diagnostics ---------------------------------------------------------------------------------------

    def problems(self) -> list[str]:
        problems = list(filter(None, dict.fromkeys([self._refusal, *(job.problem for job in self._jobs)])))
        if (namesake := self._peers.namesake) is not None:
            problems.append(
                f"the member at {namesake.endpoint} has the name {self.node_id!r}, so this one waits. If that one has "
                f"crashed, the name is free after {self._lease_ms // 1000} s. Otherwise give each its own name, or none"
            )
        elif not self._has_joined and not problems:
            problems.append("this member is still reading the log from etcd")
        elif self.leader and not self.is_leader and self.leader not in self._peers.connected():
            problems.append(
                f"there is no connection with the leader {self.leader!r}: "
                "members must reach each other at their endpoints"
            )
        return problems

    def status(self) -> dict[str, Any]:
        return {
            "log": "etcd",
            "is_formed": self._keyring.cluster_uuid != b"",
            "problems": self.problems(),
            "term": self.term,
            "role": "leader" if self.is_leader else "follower",
            "leader": self.leader,
            "commit_index": self._records.index,
            "first_index": self.snapshot_index + 1,
            "last_index": self.last_index,
            "last_term": self._records.term,
            "snapshot_index": self.snapshot_index,
        }
