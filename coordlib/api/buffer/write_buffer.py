"""
One transaction's reads and writes of the replicated state. The writes are buffered and sent with the commit.

Inside a transaction, maps, counters and streams call its `WriteBuffer` instead of the cluster. All reads see the state
at one revision, the *snapshot*, together with the transaction's own writes. The buffer records each read in its
*read set*, so that the commit (in `api.transactions`) can check that it is still valid. Reading a key a second time
needs no request.

The first read determines the snapshot. Members answer from their current state, so every later reply has to be checked
against the snapshot, with one of three results:

* The reply shows that the data has not changed since the snapshot, so it can be used.
* The reply shows that the data has changed, which is a conflict.
* The reply shows neither, as for a missing key, which may have been deleted recently. The snapshot then *advances* to
  the current revision, provided that all earlier reads are still valid there. Otherwise that is a conflict too.

**Invariant: every read in the read set has the result that it would have had at `_snapshot`.**

Keys and values are already encoded. Everything that is sent to the cluster is a `Part`, which is a call of a method of
the replicated state (see `read_set`). Besides writes, there are three kinds:

* A *question* reads something.
* A *condition* checks that an earlier read is still valid.
* A *subject* is the question that reads just one key, counter or stream, and serves to identify it.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final

from coordlib.api.base import Node, ask_gen
from coordlib.api.buffer import paging
from coordlib.api.buffer.lifetimes import has_lifetimes_gen, lifetime_error
from coordlib.api.buffer.read_set import ReadSet, Scan, describe_read, is_about_stream, subject_of_stream_condition
from coordlib.api.buffer.retry_queue import RetryTicket
from coordlib.api.buffer.write_set import Place, Write, WriteSet
from coordlib.api.encoding.codec import EVERYTHING, Span
from coordlib.api.routing import together
from coordlib.errors import ForkedError, RevisionCompacted, TransactionAborted, UsageError
from coordlib.machine.commands import Part
from coordlib.machine.limits import Limits
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import NO_DEADLINE, Transactions
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.request import FOREVER_MS, Do, OpGen
from coordlib.system import fork
from coordlib.txn.aborts import TransactionFault
from coordlib.txn.callee_events import BufferedStreams, EventHistory
from coordlib.txn.savepoints import Savepoints, StoreChange, Undo
from coordlib.txn.transaction import StateChange, TransactionRecord
from coordlib.txn.work import Work
from coordlib.wire.messages import RequestKind

__all__ = ["WriteBuffer"]

KEYS_IN_QUERY_MAX: Final = 256  # 1 MiB of the longest keys
CONDITIONS_MAX: Final = Limits().tx_conditions_max
RECHECKS_MAX: Final = 8  # up to this many reads, the snapshot advances by checking each of them again
CHANGES_PER_READ_MAX: Final = 4  # a longer list of changes would cost more than sending the conditions


class WriteBuffer:
    """
    One transaction's view of the replicated state.

    Tasks and threads may share it, so another one can write, add reads or advance the snapshot during any request. A
    read of a map includes all writes up to the moment when it returns. The methods that read and write must be called
    with `mutex` held (see `atomic`).

    Args:
        work: The transaction. By default, the buffer belongs to none, and never times out.
        ticket: The call's place in the queues of conflicting transactions (see `retry_queue`), if the transaction is
            an attempt to run a `@transactional` function.
        refuse_change: Marks the buffer as a callee's, which may only append events. It takes a description of any
            other write, and returns the error to raise.

    Attributes:
        shard: The node of the shard that the transaction is bound to by its first read or write.
        refuse_use: If set, a function that rejects every read and write by raising an error. It is set once the
            transaction uses a database without two-phase commit, which cannot commit atomically with this buffer.
        savepoints: The savepoints of the transaction, which are told of each change.
    """

    def __init__(
        self,
        node: Node,
        *,
        is_read_only: bool,
        work: Work | None = None,
        ticket: RetryTicket | None = None,
        refuse_change: Callable[[str], Exception] | None = None,
    ) -> None:
        self.is_read_only = is_read_only
        self.is_closed = False
        self._work = work or TransactionRecord(
            gtid=b"", node="", node_tag=b"", deadline_ms=NO_DEADLINE, expires_ms=FOREVER_MS
        )
        self.expires_ms = self._work.expires_ms
        self.shard = node
        self.refuse_use: Callable[[], None] | None = None
        self.savepoints: Savepoints | None = None
        self._ticket = None if is_read_only else ticket
        if self._ticket is not None:
            self._ticket.may_wait = True  # the previous attempt may have called `forbid_queueing`
        self._subject_of_conflict: Part | None = None
        self._node = node
        self._refuse_change = refuse_change
        self._earlier = self._work.events.own  # in a hosted service, what its earlier calls have done with streams
        self._process = fork.process()
        self._mutex = threading.RLock()

        # The snapshot.
        self._snapshot: int | None = None  # its revision, or None before the first read
        self._snapshot_predates_lock = False  # see `note_lock_acquired`
        self._retry_locks: dict[asyncio.AbstractEventLoop, asyncio.Lock] = {}  # see `_one_task_at_a_time_gen`

        # The reads, and their results in the snapshot.
        self._reads = ReadSet()
        self._values: dict[Place, bytes | None] = {}  # the value of each (map, key) that was read, or None if missing
        # The size of each *counted* map: one whose length `len_gen` has read without fetching its items.
        self._sizes: dict[bytes, int] = {}
        self._answers: dict[Part, list[Any]] = {}  # the results of each question of `ask_gen`
        # The items that each (map, range, limit) has found. The scan of a whole map is `(name, EVERYTHING, None)`.
        self._scans: dict[Scan, dict[bytes, bytes]] = {}
        # The items of the latest scan of each (map, range), after which a scan with a higher limit can continue.
        self._last_scans: dict[tuple[bytes, Span], dict[bytes, bytes]] = {}
        # The items of each map that scans have found since the last lock was acquired.
        self._scanned_since_lock: defaultdict[bytes, dict[bytes, bytes]] = defaultdict(dict)

        # What is known about the lifetimes of keys (see `lifetimes`). A buffer that cannot write maps needs none of it.
        self._may_write_maps = not is_read_only and refuse_change is None
        self._has_lifetime: dict[Place, bool] = {}  # for keys in the read set
        self._seen_keys: defaultdict[bytes, set[bytes]] = defaultdict(set)  # see `note_seen`
        self._keys_query = Maps.get_many_for_update if self._may_write_maps else Maps.get_many_versioned

        # What the commit will apply.
        self._writes = WriteSet()
        self._non_map_writes: dict[Part, Part] = dict(self._earlier.writes)  # see `write`
        # An ordered set of (lock, fencing token). The commit fails unless each lock is still held with that token.
        self._guards: dict[tuple[bytes, int], None] = {}

    @property
    def event_history(self) -> EventHistory:
        """The record in which streams note their appends and reads."""
        return self._work.events

    @property
    def mutex(self) -> threading.RLock:
        """The mutex that protects this buffer. It is never held during a request."""
        # A forked child may have inherited it in the locked state, and must get as far as the error of `check_open`.
        return self._mutex if self._process is fork.process() else threading.RLock()

    def bind_to_shard(self, node: Node) -> None:
        """
        Bind the transaction to the shard of `node`, before it reads or writes an object on that shard.

        Raises:
            UsageError: The transaction has already used a name that may be on another shard.
        """
        with self.mutex:
            if not self.is_closed:
                self.shard = together(self.shard, node)

    def note_lock_acquired(self) -> None:
        """
        Record that the transaction has acquired a lock.

        The lock's previous holder may have changed values that the transaction has already read. The first read that is
        repeated under the lock therefore advances the snapshot, instead of trusting the remembered result.
        """
        with self.mutex:
            self._snapshot_predates_lock = self._snapshot is not None
            self._scanned_since_lock = defaultdict(dict)
        self.forbid_queueing()

    def forbid_queueing(self) -> None:
        """
        Stop this attempt's reads from queueing behind conflicting transactions (see `retry_queue`).

        Call this once the transaction holds a lock or uses a database, because waiting could then cause a deadlock.
        """
        if self._ticket is not None:
            self._ticket.may_wait = False

    def forbid_restart(self) -> None:
        """
        Stop this attempt from restarting in order to queue behind conflicting transactions (see `retry_queue`).

        Call this once the `@transactional` function can no longer be retried safely.
        """
        if self._ticket is not None:
            self._ticket.may_restart = False

    # -- reading keys, counters and streams

    def get_gen(self, name: bytes, key: bytes) -> OpGen[bytes | None]:
        """
        Return the value of `key` in the map `name` as this transaction sees it, or None if the key does not exist.

        Raises:
            TransactionConflict: The key has changed since the transaction's first read.
        """
        self._check_usable()
        if (name, key) in self._writes:
            return self._writes[name, key].value
        if key in self._scanned_since_lock[name]:  # no lock was acquired after that scan, so it needs no recheck
            return self._scanned_since_lock[name][key]
        (value,) = yield from self.get_many_gen(name, [key])
        return value

    def get_many_gen(self, name: bytes, keys: Sequence[bytes]) -> OpGen[list[bytes | None]]:
        """Return what `get_gen` would return for each of `keys`, but read them in batches."""
        self._check_usable()
        stored: dict[bytes, bytes | None] = {}
        # This is a loop because another task's savepoint may undo a write during the request.
        while unknown := [key for key in keys if key not in stored and (name, key) not in self._writes]:
            fetched = yield from self._snapshot_values_gen(name, unknown)
            stored |= fetched
        return [self._writes[name, key].value if (name, key) in self._writes else stored[key] for key in keys]

    def _snapshot_values_gen(self, name: bytes, keys: list[bytes]) -> OpGen[dict[bytes, bytes | None]]:
        """Return the values that `keys` have in the snapshot, and fetch those that are not known yet."""
        if self._snapshot_predates_lock:
            is_repeated = self._reads.has_whole_map(name) or any((name, key) in self._values for key in keys)
            if is_repeated:
                yield from self._advance_snapshot_gen()  # the lock's previous holder may have changed the value
        scanned = self._scanned_since_lock[name]
        unknown = [key for key in keys if key not in scanned and (name, key) not in self._values]
        if unknown and self._is_worth_fetching_whole(name):
            yield from self._fetch_counted_map_gen(name)
        # Fetch the unknown keys in batches. Stop once the whole map is known, which `_fetch_keys_gen` may bring about.
        whole_map = (name, EVERYTHING, None)
        fetched_count = 0
        while fetched_count < len(unknown) and whole_map not in self._scans:
            self.check_open()
            batch = unknown[fetched_count : fetched_count + KEYS_IN_QUERY_MAX]
            fetched_count += yield from self._fetch_keys_gen(self._keys_query.part(name, batch))
        if whole_map in self._scans:
            items = self._scans[whole_map]
            return {key: items.get(key) for key in keys}
        return {key: scanned[key] if key in scanned else self._values[name, key] for key in keys}

    def _is_worth_fetching_whole(self, name: bytes) -> bool:
        """Return True if a map has only been counted, and fetching it costs no more than the reads of keys so far."""
        if name not in self._sizes or (name, EVERYTHING, None) in self._scans:
            return False
        # Assume that each key that was read, including the current one, costs a request.
        request_count = len(self._values) + 1
        fetchable_items = request_count * KEYS_IN_QUERY_MAX
        return self._sizes[name] <= fetchable_items

    def _fetch_keys_gen(self, question: Part) -> OpGen[int]:
        """
        Fetch the keys of a `_keys_query` into `_values`, and return how many of them are now known.

        A reply has a limited size, so it may cover only the first few keys. It has each key's *mod revision*, that of
        its last change, which reveals even a key that was changed and changed back.
        """
        _number, name, keys = question
        subjects = [Maps.get_versioned.part(name, key) for key in keys]
        _failed_index, reply_revision, *results = yield from self._check_and_ask_gen([], question, subjects)
        if self._snapshot is None:
            self._snapshot = reply_revision
        rows, map_revision, *lifetimes = results
        # The map's revision is that of its last change. But an empty map reports 0, even if it has just become empty.
        is_map_unchanged = 0 < map_revision <= self._snapshot
        may_map_have_changed = reply_revision > self._snapshot and not is_map_unchanged
        if may_map_have_changed and name in self._sizes:
            # `len_gen` counts as a read of every key, and reading a key again must not raise a conflict. So take the
            # values from the map's history, as they were in the snapshot.
            yield from self._fetch_counted_map_gen(name)
            return len(keys)
        # Check that the snapshot had the same values.
        for subject, (value, mod_revision) in zip(subjects, rows, strict=False):
            if mod_revision > self._snapshot:
                raise self.conflict_over(subject)
            may_have_been_deleted = value is None and may_map_have_changed
            is_reply_outdated = reply_revision < self._snapshot  # another task has advanced the snapshot
            if may_have_been_deleted or is_reply_outdated:
                # The reply does not show what the snapshot held, so read all the keys again in a newer snapshot.
                rows, _map_revision, *lifetimes = yield from self._advance_snapshot_gen(question, subjects)
                break
        for key, (value, mod_revision) in zip(keys, rows, strict=False):
            self._values[name, key] = value
            self._reads.add_key(name, key, mod_revision)
        for key, has_lifetime in zip(keys, chain(*lifetimes), strict=False):
            self._has_lifetime[name, key] = has_lifetime
        return len(rows)

    def ask_gen(self, question: Part, condition: Callable[..., Part]) -> OpGen[list[Any]]:
        """
        Run a query against replicated state that is not a map. Repeating the same query returns the same results.

        Args:
            question: The query, which must be a subject. Members list changes by subject (see
                `machine.recent_changes`), so with any other query, advancing the snapshot would overlook a change.
            condition: A function that takes the results and returns the condition that they still hold.

        Raises:
            TransactionConflict: Something that the transaction read earlier has changed.
        """
        self._check_usable()
        if question not in self._answers:
            results = yield from self._advance_snapshot_gen(question, [question])
            check = condition(*results)
            if question in self._earlier.writes and self._earlier.conditions.get(question, check) != check:
                raise self.conflict_over(question)  # the events of an earlier call would now get other versions
            self._answers[question] = results
            self._reads.add_question(question, check)
        elif self._snapshot_predates_lock:
            yield from self._advance_snapshot_gen()
        return self._answers[question]

    # -- counting and scanning

    def len_gen(self, name: bytes) -> OpGen[int]:
        """Return the number of keys, including this transaction's own changes. This counts as reading every key."""
        self._check_usable()
        if not self._reads.has_whole_map(name):
            yield from self._fetch_size_gen(name)
        elif self._snapshot_predates_lock:
            yield from self._advance_snapshot_gen()
        size = self._sizes[name] if name in self._sizes else len(self._scans[name, EVERYTHING, None])
        # `_writes` assumes that each written key is new, until `compare` shows it what the snapshot had. This is a loop
        # because other tasks may write more keys during the request.
        while unchecked_keys := self._writes.assumed_new(name):
            stored = yield from self._snapshot_values_gen(name, unchecked_keys)
            self._writes.compare(name, stored)
        return size + self._writes.growth(name)

    def _fetch_size_gen(self, name: bytes) -> OpGen[None]:
        """Store a map's size in `_sizes`, with the condition that none of its keys has changed since the snapshot."""
        snapshot = self._snapshot
        if snapshot is None:
            (size,) = yield from self._advance_snapshot_gen(Maps.size.part(name))
            assert self._snapshot is not None
            condition = Maps.range_is_at.part(name, self._snapshot)
        else:
            condition = Maps.range_is_at.part(name, snapshot)
            failed_index, _reply_revision, size = yield from self._check_and_ask_gen([condition], Maps.size.part(name))
            # A map that is empty now may not have been empty in the snapshot.
            may_have_changed = failed_index >= 0 or not size
            has_snapshot_moved = self._snapshot != snapshot  # another task has advanced it during the request
            if may_have_changed or has_snapshot_moved:
                yield from self._advance_snapshot_gen(extra_conditions=[condition])
        self._sizes[name] = size
        self._reads.add_scan((name, EVERYTHING, None), condition)

    def _fetch_counted_map_gen(self, name: bytes) -> OpGen[None]:
        """Fetch all items of a counted map as they were in the snapshot. It is a conflict if that history is gone."""
        whole_map = (name, EVERYTHING, None)
        ask = partial(ask_gen, self._node, RequestKind.QUERY)
        try:
            _, entries = yield from paging.scan_gen(
                ask, name, EVERYTHING, None, keys_only=False, revision=self._snapshot
            )
        except RevisionCompacted as error:
            raise self.conflict_over(whole_map) from error
        self._scans[whole_map] = dict(zip(entries[::2], entries[1::2], strict=True))  # keys and values alternate

    def scan_gen(self, name: bytes, span: Span = EVERYTHING, limit: int | None = None) -> OpGen[dict[bytes, bytes]]:
        """Return up to `limit` items of a range in key order, including this transaction's own changes."""
        # Fetch extra items, because this transaction may have deleted some of the first ones.
        fetch_limit = None if limit is None else limit + len(self._writes.values_in(name, span))
        while True:
            self._check_usable()
            stored = yield from self._snapshot_items_gen(name, span, fetch_limit)
            own_writes = self._writes.values_in(name, span)
            items = {key: value for key, value in (stored | own_writes).items() if value is not None}
            is_whole_range = len(stored) != fetch_limit
            if limit is None or is_whole_range or len(stored.keys() & items.keys()) >= limit:
                return dict(sorted(items.items())[:limit])
            # Other tasks have deleted too many of the items. Doubling lets n calls of `popitem` finish in log n rounds.
            fetch_limit = 2 * len(stored)

    def _snapshot_items_gen(self, name: bytes, span: Span, limit: int | None) -> OpGen[dict[bytes, bytes]]:
        """Return up to `limit` items that a range has in the snapshot, and fetch them if they are not known yet."""
        # Take this dict before any request. If another task acquires a lock in the meantime, the dict is discarded, and
        # the items of this scan are not mistaken for ones that were read under that lock.
        scanned = self._scanned_since_lock[name]
        scan = (name, span, limit)
        is_counted_map = scan == (name, EVERYTHING, None) and name in self._sizes
        if is_counted_map and scan not in self._scans:
            yield from self._fetch_counted_map_gen(name)
        if scan not in self._scans:
            yield from self._fetch_range_gen(name, span, limit)
        elif self._snapshot_predates_lock:
            yield from self._advance_snapshot_gen()
        scanned.update(self._scans[scan])
        return self._scans[scan]

    def _fetch_range_gen(self, name: bytes, span: Span, limit: int | None) -> OpGen[None]:
        """Read a range from the cluster, continuing after the items that the last scan of that range has found."""
        if self._snapshot is None:
            # A scan returns the map's revision, which may be old, whereas the snapshot needs the current revision.
            yield from self._advance_snapshot_gen()
        snapshot = self._snapshot
        assert snapshot is not None
        start, stop = span
        earlier_items = self._last_scans.get((name, span), {})
        items = dict(islice(earlier_items.items(), limit))
        unread_span = (max(items) + b"\0", stop) if items else span  # key + b"\0" is the next possible key
        keys_left = None if limit is None else limit - len(items)
        ask = partial(ask_gen, self._node, RequestKind.QUERY)
        map_revision, entries = yield from paging.scan_gen(ask, name, unread_span, keys_left, keys_only=False)
        items.update(zip(entries[::2], entries[1::2], strict=True))  # keys and values alternate
        if items and len(items) == limit:
            stop = max(items) + b"\0"  # later keys were not read, so the condition must not cover them
        condition = Maps.range_is_at.part(name, snapshot, start, stop)
        # An empty map reports revision 0, even if it was not empty in the snapshot.
        is_map_unchanged = 0 < map_revision <= snapshot
        has_snapshot_moved = self._snapshot != snapshot  # another task has advanced it during the request
        if has_snapshot_moved or not is_map_unchanged:
            yield from self._advance_snapshot_gen(extra_conditions=[condition])
        self._scans[name, span, limit] = items
        self._last_scans[name, span] = items
        self._reads.add_scan((name, span, limit), condition)

    # -- advancing the snapshot
    #
    # The snapshot may only advance if all earlier reads are still valid. There are two ways to find that out:
    #
    # * By conditions: a small transaction sends a condition for each of its reads, and the member checks them.
    # * By changes: a large one asks what has changed since the snapshot, so that its total cost stays linear in its
    #   number of reads.

    def _advance_snapshot_gen(
        self, question: Part | None = None, subjects: Sequence[Part] = (), extra_conditions: Sequence[Part] = ()
    ) -> OpGen[list[Any]]:
        """
        Advance the transaction's snapshot to the current revision, and return the results of the query `question`.

        Raise `TransactionConflict` if an earlier read is out of date, or if one of the `extra_conditions` fails.

        Either way of advancing may be inconclusive, for example because another task has read something during its
        request. It then returns None, and the other way is tried.

        Args:
            question: The query to run at the new revision, or None to only advance.
            subjects: The keys, counters or streams that `question` reads.
            extra_conditions: The conditions of a read that is in progress, and so is not in the read set yet.
        """
        results = None
        if len(self._reads) <= RECHECKS_MAX:
            results = yield from self._advance_by_conditions_gen(question, subjects, extra_conditions)
        if results is None:
            results = yield from self._advance_by_changes_gen(question, subjects, extra_conditions)
        if results is None:
            retry = self._advance_with_retries_gen(question, subjects, extra_conditions)
            results = yield from self._one_task_at_a_time_gen(retry)
        self._snapshot_predates_lock = False
        return results

    def _one_task_at_a_time_gen(self, retry: OpGen[list[Any]]) -> OpGen[list[Any]]:
        """Run `retry` in one task at a time, because tasks that retry together invalidate each other's checks."""
        loop = running_loop()
        if loop is None:
            return (yield from retry)
        lock = self._retry_locks.setdefault(loop, asyncio.Lock())
        # A blocking call on the event loop's thread continues without the lock, because the task that holds the lock
        # could not run while this call waits.
        is_locked = yield Do(run=lambda: False, arun=lock.acquire)  # a blocking call uses `run`, and a task `arun`
        try:
            return (yield from retry)
        finally:
            if is_locked:
                lock.release()

    def _advance_with_retries_gen(
        self, question: Part | None, subjects: Sequence[Part], extra_conditions: Sequence[Part]
    ) -> OpGen[list[Any]]:
        """Try both ways of advancing the snapshot in turn, until one succeeds or raises."""
        results = None
        while results is None:
            self.check_open()
            results = yield from self._advance_by_changes_gen(question, subjects, extra_conditions)
            if results is None:
                results = yield from self._advance_by_conditions_gen(question, subjects, extra_conditions)
        return results

    def _advance_by_conditions_gen(
        self, question: Part | None, subjects: Sequence[Part], extra_conditions: Sequence[Part]
    ) -> OpGen[list[Any] | None]:
        """Advance the snapshot by checking every read. Return None if another task has read in the meantime."""
        read_count = len(self._reads)
        reads = self._reads.conditions()
        if len(reads) + len(extra_conditions) > CONDITIONS_MAX:
            raise self.conflict(
                f"something that the transaction has read may have changed, and more than {CONDITIONS_MAX} reads "
                "cannot be checked one by one. Read a range instead of single keys"
            )
        conditions = [*reads.values(), *extra_conditions]
        failed_index, reply_revision, *results = yield from self._check_and_ask_gen(conditions, question, subjects)
        if failed_index >= 0:
            checked = [*reads, *extra_conditions]
            raise self.conflict_over(checked[failed_index])
        if len(self._reads) != read_count and reply_revision != self._snapshot:
            # Another task has added a read that this request did not check. It is only known to hold at `_snapshot`.
            return None
        self._snapshot = reply_revision
        return results

    def _advance_by_changes_gen(
        self, question: Part | None, subjects: Sequence[Part], extra_conditions: Sequence[Part]
    ) -> OpGen[list[Any] | None]:
        """Advance the snapshot if the member shows that no change has affected a read. Otherwise, return None."""
        assert self._snapshot is not None
        since = self._snapshot
        changes_max = CHANGES_PER_READ_MAX * max(len(self._reads), RECHECKS_MAX)
        query = Transactions.changes.part(since, changes_max, question)
        reply = yield from self._check_and_ask_gen(list(extra_conditions), query, subjects)
        failed_index, reply_revision, changed, *results = reply
        if failed_index >= 0 or changed is None:  # `changed` is None if the member cannot list all changes
            return None
        if not since <= self._snapshot <= reply_revision:  # another task has moved the snapshot out of that interval
            return None
        if any(self._reads.depends_on(tuple(subject)) for subject in changed):
            return None  # this may be a conflict, which the conditions will confirm or rule out
        self._snapshot = reply_revision
        return results

    # -- requests and conflicts

    def _check_and_ask_gen(
        self, conditions: list[Part], question: Part | None, subjects: Sequence[Part] = ()
    ) -> OpGen[list[Any]]:
        """
        Check `conditions` and run the query `question` in one request.

        Return the index of the first condition that has failed (or -1), the member's current revision, and then the
        results of the query.

        If conflicting transactions are queueing for one of the `subjects` that it reads (see `retry_queue`), wait in
        that queue first. Raise `TransactionConflict` if this transaction is not allowed to wait.
        """
        ticket = self._ticket
        queue_checks = {} if ticket is None else ticket.checks_for(subjects)
        if ticket is not None and queue_checks:
            # Nest the real read in another one, whose conditions (the queue checks) fail if a subject has a queue. In a
            # single read, the queue checks would count towards the limit on the number of conditions.
            inner_read = Transactions.read.part(conditions, question)
            body = Transactions.read.encode(list(queue_checks.values()), inner_read)
            queued_index, _reply_revision, *reply = yield from ask_gen(self._node, RequestKind.QUERY, body)
            if queued_index < 0:  # no queue check has failed, so there is no queue
                return reply
            failed_index = reply[0]
            if failed_index >= 0:  # the conditions have failed already, so waiting would not help
                return reply
            self.check_open()
            subject = list(queue_checks)[queued_index]
            if not ticket.may_wait:
                raise self.conflict_over(subject, "is being updated by a queue of other transactions")
            yield from ticket.take_gen(self.shard, subject)  # the reply is outdated after this wait, so read again
        return (yield from ask_gen(self._node, RequestKind.QUERY, Transactions.read.encode(conditions, question)))

    def conflict_over(
        self, subject: Part, problem: str = "was changed while the transaction was running"
    ) -> TransactionAborted:
        """Return the `TransactionConflict` for one of the transaction's reads, and remember which read it was."""
        self._subject_of_conflict = subject
        source, source_with_key = describe_read(subject)
        fault = TransactionFault("conflict", f"{source} {problem}", f"{source_with_key} {problem}")
        return self._work.error_for(fault, self._node.clock())

    def conflict(self, why: str) -> TransactionAborted:
        """Return a `TransactionConflict` whose cause is `why`, which must not contain a key."""
        return self._work.error_for(TransactionFault("conflict", why), self._node.clock())

    @property
    def subject_of_conflict(self) -> Part | None:
        """The read that has caused the latest conflict, if there is one."""
        return self._subject_of_conflict

    # -- keeping keys from becoming permanent

    def note_seen(self, name: bytes, keys: Iterable[bytes]) -> None:
        """Record that the application has read `keys`, so that a later write changes a value that it knows."""
        if self._may_write_maps:
            self._seen_keys[name].update(keys)

    def fetch_lifetimes_gen(self, name: bytes, keys: Collection[bytes]) -> OpGen[None]:
        """Find out what `check_lifetimes` needs to know about `keys`."""
        seen = self._seen_keys[name].intersection(keys)
        while unknown := [key for key in sorted(seen) if self._current_lifetime(name, key) is None]:
            self._check_usable()
            yield from self._snapshot_values_gen(name, unknown)  # a key that was seen in a write is not read yet
            # A scan does not reveal lifetimes. Its other keys are often written next, so ask about those too.
            scanned = [items for (scanned_name, _span, _limit), items in self._scans.items() if scanned_name == name]
            likely_next = (key for key in chain(*scanned) if (name, key) not in self._has_lifetime)
            unknown = [key for key in unknown if (name, key) not in self._has_lifetime]
            found = yield from has_lifetimes_gen(self._node, name, unknown, likely_next)
            self._has_lifetime.update({(name, key): has_lifetime for key, has_lifetime in found.items()})

    def check_lifetimes(self, name: bytes, keys: Collection[bytes]) -> None:
        """Raise `UsageError` if the application has seen one of `keys`, and that key has a lifetime."""
        if any(self._current_lifetime(name, key) for key in self._seen_keys[name].intersection(keys)):
            self._check_usable()
            raise lifetime_error(name)

    def _current_lifetime(self, name: bytes, key: bytes) -> bool | None:
        """Return whether `key` has a lifetime after this transaction's writes so far, or None if that is not known."""
        if (name, key) in self._writes:
            write = self._writes[name, key]
            if write.ttl_ms is not None or not write.keeps_expiry:
                return write.ttl_ms is not None
        return self._has_lifetime.get((name, key))

    # -- writing

    def put(
        self,
        name: bytes,
        key: bytes,
        value: bytes | None,
        guard: tuple[bytes, int] | None = None,
        ttl_ms: int | None = None,
        *,
        keeps_expiry: bool = False,
    ) -> None:
        """
        Buffer a write of `key`, or its removal if `value` is None.

        Args:
            ttl_ms: The time after the commit at which the key expires, or None for no expiry.
            keeps_expiry: If True and the key already has an expiry, keep that one.
        """
        self._prepare_write(Maps.get_versioned.part(name, key), guard)
        if keeps_expiry and (name, key) in self._writes:
            # This write replaces an earlier one in the buffer, so it has to take over that write's expiry.
            earlier = self._writes[name, key]
            ttl_ms = earlier.ttl_ms or ttl_ms
            keeps_expiry = earlier.keeps_expiry
        if value is None:
            ttl_ms = None
        self._writes.add(name, key, Write(value, ttl_ms, keeps_expiry))

    def write(self, question: Part, part: Part, guard: tuple[bytes, int] | None = None) -> None:
        """
        Buffer the write `part` to a counter, a stream or other state that is not a map.

        `question` is the query that reads the same state. A later write with the same `question` replaces this one.
        """
        self._prepare_write(question, guard)
        self._non_map_writes[question] = part

    def written(self, question: Part) -> Part | None:
        """Return the buffered write to the state that the query `question` reads, or None if there is none."""
        return self._non_map_writes.get(question)

    def _prepare_write(self, subject: Part, guard: tuple[bytes, int] | None) -> None:
        """Check that the transaction may write, report the change to its savepoints, and record the write's guard."""
        self._check_usable()
        if self.is_read_only:
            raise UsageError("this transaction was begun with read_only=True, and cannot write")
        if self._refuse_change is not None:
            source, _ = describe_read(subject)
            if not is_about_stream(subject):
                raise self._refuse_change(f"cannot change maps or counters, but has tried to change {source}")
            if guard is not None:
                raise self._refuse_change(f"cannot pass guard=, but has done so in an append to {source}")
        if self.savepoints is not None:
            self.savepoints.before_change(self, StoreChange.WRITE)
        if guard is not None:
            self._guards[guard] = None

    def guard(self, guard: tuple[bytes, int]) -> None:
        """Make the commit depend on a lock still being held. `guard` is the lock's name and fencing token."""
        with self.mutex:
            self._check_usable()
            if self.savepoints is not None:
                self.savepoints.before_change(self, StoreChange.SAFEGUARD)
            self._guards[guard] = None

    def _check_usable(self) -> None:
        """Raise an error if the transaction may not read, write or guard replicated state."""
        self.check_open()
        if self.refuse_use is not None:
            self.refuse_use()

    def check_open(self) -> None:
        """
        Check that work done now can still be committed.

        Raises:
            ForkedError: The transaction belongs to the parent process.
            UsageError: The transaction has finished.
            TransactionAborted: The transaction has timed out.
        """
        if self._process is not fork.process():
            raise ForkedError(
                "this process was forked inside a transaction, which belongs to the parent process. Begin another one "
                "here, or start child processes before the block"
            )
        if self.is_closed:
            raise UsageError(
                "the transaction has ended, but this code is still in it. Begin a task that outlives the block before "
                "it, or with context=contextvars.Context(); or ask for propagation='requires_new'"
            )
        if self._node.clock() >= self.expires_ms:
            raise self._work.error_for(self._work.note_expiry(), self._node.clock())

    # -- savepoints

    def save(self) -> Undo:
        """Return a function that undoes the writes from now on. The commit still validates all reads."""
        writes = self._writes.copy()
        non_map_writes = self._non_map_writes.copy()
        guards = self._guards.copy()

        def undo(*, keeps_safeguards: bool) -> None:
            with self.mutex:
                self._writes = writes.copy()  # an enclosing savepoint may need the original too
                self._non_map_writes = non_map_writes.copy()
                if not keeps_safeguards:
                    self._guards = guards.copy()

        return undo

    # -- the end of the transaction

    def close(self) -> None:
        """Refuse further reads and writes."""
        with self.mutex:  # so that the commit cannot include half of another thread's operation
            self.is_closed = True

    @property
    def is_used(self) -> bool:
        return self.has_writes or bool(self._reads or self._guards)

    @property
    def has_writes(self) -> bool:
        return bool(self._writes or self._non_map_writes)

    def has_written(self, subject: Part) -> bool:
        """Return True if a buffered write would change the result of the query `subject`."""
        arguments = subject[1:]  # for a query of one key, these are the map's name and the key
        return subject in self._non_map_writes or arguments in self._writes

    def subject_of_condition(self, condition: Part) -> Part:
        """Return the read that `condition` checks. It is from the result of `change`, or else from a callee."""
        subjects = {own: subject for subject, own in self._reads.conditions().items()}
        return subjects[condition] if condition in subjects else subject_of_stream_condition(condition)

    def buffered_streams(self) -> BufferedStreams:
        """Return what a callee has done with streams, in this call and earlier ones. The buffer must be closed."""
        with self.mutex:  # another thread may still be receiving the reply to a read
            conditions = {**self._reads.stream_conditions(), **self._earlier.conditions}
            return BufferedStreams(self._non_map_writes.copy(), conditions)

    def change(self, *, has_branches: bool) -> StateChange:
        """
        Return the guards, conditions and writes to send with the commit.

        A transaction that only reads needs no conditions, because all of its reads used one revision.

        Args:
            has_branches: Whether databases or other services take part. Their writes may depend on this buffer's reads,
                so the conditions are needed even if the buffer has no writes of its own.
        """
        if not self.is_used:
            return StateChange()
        if not self.has_writes and not has_branches:
            return StateChange(guards=tuple(self._guards))
        with self.mutex:  # another thread may still be receiving the reply to a read
            conditions = self._reads.conditions().values()
        writes = [*self._writes.parts(), *self._non_map_writes.values()]
        return StateChange(guards=tuple(self._guards), conditions=tuple(conditions), writes=tuple(writes))
