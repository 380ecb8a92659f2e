"""
One transaction's reads and writes of the replicated state. The writes are buffered and sent with the commit.

All reads use one snapshot revision (`_pin`), which the first read determines. Reading a key that has changed since that
revision is a conflict, so the application never sees values from different revisions. Reading a key a second time needs
no request, and a transaction sees its own writes.

All keys and values in this module are already encoded (see `codec`). The commit itself is in `api.transactions`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from coordlib.api.base import Node, ask_gen
from coordlib.api.context.retry_queue import RetryTicket
from coordlib.api.encoding.codec import EVERYTHING, Span
from coordlib.api.routing import together
from coordlib.errors import ForkedError, RevisionCompacted, TransactionAborted, TransactionConflict, UsageError
from coordlib.machine.commands import Part
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import FOREVER_MS, OpGen
from coordlib.system import fork
from coordlib.timeouts import TIMEOUT_ADVICE
from coordlib.txn.transaction import StateChange
from coordlib.wire.messages import RequestKind

__all__ = ["WriteBuffer", "scan_gen"]

SCAN_ATTEMPTS_MAX: Final = 5
Place = tuple[bytes, bytes]  # the name of a map, and a key


def scan_gen(
    ask: Callable[[bytes], OpGen[list[Any]]],
    name: bytes,
    span: Span,
    limit: int | None,
    *,
    keys_only: bool,
    revision: int | None = None,
) -> OpGen[tuple[int, list[bytes]]]:
    """
    Read up to `limit` keys of a range at a single revision, and return that revision and the keys.

    Unless `keys_only` is true, the list alternates between keys and values. A large range is fetched in pages, and the
    request timeout applies to each page. `ask` sends a query and returns its reply.

    Args:
        revision: The past revision to read, or None to read the current one.
    """
    step = 1 if keys_only else 2
    for attempt in range(SCAN_ATTEMPTS_MAX):
        found: list[bytes] = []
        start, stop = span
        expected = revision
        try:
            while True:
                left = None if limit is None else limit - len(found) // step
                body = Maps.scan.encode(name, start, stop, left, revision=expected, is_keys_only=keys_only)
                expected, is_more, flat = yield from ask(body)
                assert expected is not None
                found += flat
                if not is_more:
                    return expected, found
                if flat:
                    start = flat[-step] + b"\0"
        except RevisionCompacted:
            # The map has changed so much since the first page that its history no longer includes that revision.
            if revision is not None or attempt == SCAN_ATTEMPTS_MAX - 1:
                raise
    raise AssertionError("unreachable")


def _read_only_error() -> UsageError:
    return UsageError("this transaction was begun with read_only=True, and cannot write")


class WriteBuffer:
    """
    One transaction's view of the replicated state. Only one thread or task may use it at a time.

    Args:
        expires_ms: The time at which the transaction times out.
        ticket: The `RetryTicket` of the call, if the transaction runs a `@transactional` function.
        refuse_write: Returns the error for a write to a read-only transaction.

    Attributes:
        shard: The node of the shard that the transaction is bound to by its first read or write.
        refuse_use: A function that raises an error. It is set while the transaction has a resource that cannot prepare.
        on_write: A function that is called before each change, once the transaction has a savepoint.
    """

    def __init__(
        self,
        node: Node,
        *,
        is_read_only: bool,
        expires_ms: int = FOREVER_MS,
        ticket: RetryTicket | None = None,
        refuse_write: Callable[[], Exception] = _read_only_error,
    ) -> None:
        self.is_read_only = is_read_only
        self.is_closed = False
        self.expires_ms = expires_ms
        self.shard = node
        self.refuse_use: Callable[[], None] | None = None
        self.on_write: Callable[[], None] | None = None
        self._ticket = None if is_read_only else ticket
        if self._ticket is not None:
            self._ticket.may_wait = True
        self._subject: Part | None = None  # the subject of the conflict that a read ran into
        self._node = node
        self._refuse_write = refuse_write
        self._pin: int | None = None
        self._has_older_reads = False  # some reads predate the last lock that was acquired
        self._reads: dict[Place, tuple[bytes | None, int]] = {}  # value and revision
        # Maps (map, range, limit) to the items found and the condition that they are unchanged.
        self._scans: dict[tuple[bytes, Span, int | None], tuple[dict[bytes, bytes], Part]] = {}
        # Maps a query to its results and the condition that they still hold.
        self._answers: dict[Part, tuple[list[Any], Part]] = {}
        self._writes: dict[Place, bytes | None] = {}
        self._parts: dict[Part, Part] = {}  # writes to anything but maps
        self._expiries: dict[tuple[bytes, bytes], tuple[int | None, bool]] = {}  # of each write
        self._guards: dict[tuple[bytes, int], None] = {}
        self._process = fork.process()

    def use(self, node: Node) -> None:
        """
        Bind the transaction to the shard of `node`, before it reads or writes an object on that shard.

        Raises:
            UsageError: The transaction has already used a name that may be on another shard.
        """
        if not self.is_closed:
            self.shard = together(self.shard, node)

    def lock_taken(self) -> None:
        """Record that a lock was acquired, so that earlier reads are revalidated if repeated under the lock."""
        self._has_older_reads = self._pin is not None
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

    # -- reading

    def get_gen(self, name: bytes, key: bytes) -> OpGen[bytes | None]:
        """
        Return the value of `key` in the map `name` as this transaction sees it, or None if the key does not exist.

        Raises:
            TransactionConflict: The key has changed since the transaction's first read.
        """
        self._check_usable()
        place = (name, key)
        if place in self._writes:
            return self._writes[place]
        if self._has_older_reads and (place in self._reads or (name, EVERYTHING, None) in self._scans):
            yield from self._pin_gen()
        if (name, EVERYTHING, None) in self._scans:
            return self._scans[name, EVERYTHING, None][0].get(key)
        if place not in self._reads:
            self._reads[place] = yield from self._fetch_gen(name, key)
        return self._reads[place][0]

    def ask_gen(self, question: Part, condition: Callable[..., Part]) -> OpGen[list[Any]]:
        """
        Run a query against any kind of replicated state. Repeating the same query returns the same results.

        Args:
            condition: A function that takes the results and returns the condition that they still hold.

        Raises:
            TransactionConflict: Something that the transaction read earlier has changed.
        """
        self._check_usable()
        if question not in self._answers:
            results = yield from self._pin_gen(question)
            self._answers[question] = results, condition(*results)
        elif self._has_older_reads:
            yield from self._pin_gen()
        return self._answers[question][0]

    def _pin_gen(self, question: Part | None = None, *more: Part) -> OpGen[list[Any]]:
        """
        Advance the transaction's snapshot to the current revision, and return the results of the query `question`.

        Raise `TransactionConflict` if an earlier read is out of date, or if one of the conditions in `more` fails.
        """
        index, results = 0, []
        known = -1
        # Other tasks may read in the meantime, so repeat until no new reads have appeared.
        while known != (known := len(self._reads) + len(self._scans) + len(self._answers)):
            reads = self._read_conditions()
            failed, index, *results = yield from self._read_gen([*reads.values(), *more], question)
            if failed >= 0:
                raise self._conflict(index, [*reads, *more][failed])
        self._pin, self._has_older_reads = index, False
        return results

    def _read_gen(self, conditions: list[Part], question: Part | None) -> OpGen[list[Any]]:
        """
        Check `conditions` and run the query `question` in one request.

        If conflicting transactions are queueing for the same data (see `retry_queue`), wait in that queue first. Raise
        `TransactionConflict` if this transaction is not allowed to wait.
        """
        ticket = self._ticket
        if ticket is not None and question is not None and (is_free := ticket.check_for(question)):
            body = Transactions.read.encode([*conditions, is_free], question)
            reply = yield from ask_gen(self._node, RequestKind.QUERY, body)
            if reply[0] != len(conditions):
                return reply
            self.check_open()
            if not ticket.may_wait:
                self._subject = question
                raise TransactionConflict(
                    "other transactions are queueing for a value that this one reads; run it again",
                    reason="conflict",
                    gtid=b"",
                )
            yield from ticket.take_gen(self.shard, question)
        return (yield from ask_gen(self._node, RequestKind.QUERY, Transactions.read.encode(conditions, question)))

    def _fetch_gen(self, name: bytes, key: bytes) -> OpGen[tuple[bytes | None, int]]:
        question = Maps.get_versioned.part(name, key)
        _, index, value, _, mod, _, map_revision = yield from self._read_gen([], question)
        if self._pin is None:
            self._pin = index
        elif mod > self._pin:
            raise self._conflict(mod, question)
        elif value is None and (map_revision > self._pin or not map_revision):
            # The key is missing now, but may have existed at the snapshot revision.
            value, _, mod, _, _ = yield from self._pin_gen(question)
        return value, mod

    def scan_gen(self, name: bytes, span: Span = EVERYTHING, limit: int | None = None) -> OpGen[dict[bytes, bytes]]:
        """Return up to `limit` items of a range in key order, including this transaction's own changes."""
        self._check_usable()
        start, stop = span
        own = {
            key: value
            for (map_name, key), value in self._writes.items()
            if map_name == name and start <= key and (stop is None or key < stop)
        }
        # Fetch extra items, because this transaction may have deleted some of the first ones.
        wanted = None if limit is None else limit + len(own)
        if (name, span, wanted) not in self._scans:
            self._scans[name, span, wanted] = yield from self._read_range_gen(name, span, wanted)
        elif self._has_older_reads:
            yield from self._pin_gen()
        found = dict(self._scans[name, span, wanted][0])
        for key, value in own.items():
            if value is None:
                found.pop(key, None)
            else:
                found[key] = value
        return dict(sorted(found.items())[:limit])

    def _read_range_gen(self, name: bytes, span: Span, limit: int | None) -> OpGen[tuple[dict[bytes, bytes], Part]]:
        """Read a range from the cluster, and return its items together with the condition that they are unchanged."""
        if self._pin is None:
            # A scan returns the map's revision, which may be old, whereas the snapshot needs the current revision.
            yield from self._pin_gen()
        pin = self._pin
        assert pin is not None
        ask = partial(ask_gen, self._node, RequestKind.QUERY)
        revision, flat = yield from scan_gen(ask, name, span, limit, keys_only=False)
        start, stop = span
        if flat and len(flat) // 2 == limit:
            stop = flat[-2] + b"\0"  # later keys were not read
        condition = Maps.range_is_at.part(name, pin, start, stop)
        if self._pin != pin or not 0 < revision <= pin:
            # The map has changed since the snapshot revision, or is empty now and may not have been empty then.
            yield from self._pin_gen(None, condition)
        return dict(zip(flat[::2], flat[1::2], strict=True)), condition

    def _conflict(self, revision: int, subject: Part) -> TransactionConflict:
        self._subject = subject
        return TransactionConflict(
            f"the transaction reads a change (revision {revision}) that is newer than its first read (revision "
            f"{self._pin}); run it again",
            reason="conflict",
            gtid=b"",
        )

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
        """Buffer a write of `key`, or its removal if `value` is None. See `Maps.put_key` for the expiry arguments."""
        self._check_write(guard)
        if keeps_expiry and (name, key) in self._writes:  # keep the expiry that this transaction has set
            kept_ms, keeps_expiry = self._expiries[name, key]
            ttl_ms = kept_ms or ttl_ms
        self._writes.pop((name, key), None)  # move it to the end
        self._writes[(name, key)] = value
        self._expiries[name, key] = (None if value is None else ttl_ms), keeps_expiry

    def write(self, question: Part, part: Part, guard: tuple[bytes, int] | None = None) -> None:
        """
        Buffer the write `part` to a counter, a stream or other state that is not a map.

        `question` is the query that reads the same state. It serves as the key, so a later write replaces an earlier
        one.
        """
        self._check_write(guard)
        self._parts[question] = part

    def written(self, question: Part) -> Part | None:
        """Return the buffered write to the state that the query `question` reads, or None if there is none."""
        return self._parts.get(question)

    def _check_write(self, guard: tuple[bytes, int] | None) -> None:
        self._check_usable()
        if self.is_read_only:
            raise self._refuse_write()
        if self.on_write is not None:
            self.on_write()
        if guard is not None:
            self._guards[guard] = None

    def guard(self, guard: tuple[bytes, int]) -> None:
        self._check_usable()
        if self.on_write is not None:
            self.on_write()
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
            raise TransactionAborted(
                "the transaction was aborted (deadline): its timeout is over. If begin() began it, "
                f"end it with rollback(). {TIMEOUT_ADVICE}",
                reason="deadline",
                gtid=b"",
            )

    # -- savepoints and the end

    def copy_writes(self) -> tuple[dict[Any, Any], ...]:
        return self._writes.copy(), self._expiries.copy(), self._guards.copy(), self._parts.copy()

    def restore_writes(self, copy: tuple[dict[Any, Any], ...]) -> None:
        """Undo the writes made since `copy_writes` returned `copy`. The commit still validates all reads."""
        self._writes, self._expiries, self._guards, self._parts = copy
        if self.on_write is not None:
            self.on_write()

    def close(self) -> None:
        """Refuse further reads and writes."""
        self.is_closed = True

    @property
    def is_used(self) -> bool:
        return self.has_writes or bool(self._reads or self._scans or self._answers or self._guards)

    @property
    def has_writes(self) -> bool:
        return bool(self._writes or self._parts)

    def has_written(self, subject: Part) -> bool:
        """Return True if a buffered write would change the result of the query `subject`."""
        return subject in self._parts or subject[1:] in self._writes

    def subject_of_conflict(self, failed: int) -> Part | None:
        """
        Return the read that caused a conflict, or None.

        `failed` is the index of the commit's failed condition, or -1.
        """
        if failed < 0:
            return self._subject
        return list(self._read_conditions())[failed]

    def _read_conditions(self) -> dict[Part, Part]:
        """Map each read to the check that the commit makes to confirm that its result has not changed."""
        found: dict[Part, Part] = {scan: condition for scan, (_, condition) in self._scans.items()}
        found |= {
            Maps.get_versioned.part(name, key): Maps.key_is_at.part(name, key, mod)
            for (name, key), (_, mod) in self._reads.items()
            if (name, EVERYTHING, None) not in self._scans
        }
        found |= {question: condition for question, (_, condition) in self._answers.items()}
        return found

    def change(self, *, has_branches: bool) -> StateChange:
        """
        Return the guards, conditions and writes to send with the commit.

        A transaction that only reads needs no conditions, because all of its reads used one revision.
        """
        if not self.is_used:
            return StateChange()
        if not self.has_writes and not has_branches:
            return StateChange(guards=tuple(self._guards))
        conditions = self._read_conditions().values()
        writes = [
            Maps.delete_key.part(name, key)
            if value is None
            else Maps.put_key.part(name, key, value, *self._expiries[name, key])
            for (name, key), value in self._writes.items()
        ]
        writes += self._parts.values()
        return StateChange(guards=tuple(self._guards), conditions=tuple(conditions), writes=tuple(writes))
