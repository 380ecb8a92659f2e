"""
The reads and writes of one transaction in the replicated state. Writes are sent with the commit.

All reads are at one revision, which the first read pins. A later read of a key that has changed since then is a
conflict: the application never sees values of different revisions. A second read of a key needs no request, and a
transaction reads its own writes.

Keys and values are encoded here: see `codec`. The commit is in `api.transactions`.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from contextvars import ContextVar, Token
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from coordlib import fork
from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.codec import EVERYTHING, Span
from coordlib.api.core.routing import root_of, together
from coordlib.errors import (
    ForkedError,
    RevisionCompacted,
    TransactionAborted,
    TransactionConflict,
    UsageError,
)
from coordlib.machine.commands import Part
from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from coordlib.ops.request import FOREVER_MS, OpGen
from coordlib.wire.messages import RequestKind

if TYPE_CHECKING:
    from coordlib.api.core.turns import Turn
    from coordlib.txn.transaction import StateChange

__all__ = ["Enclosing", "WriteBuffer", "current_transaction", "enclosing", "innermost", "scan_gen"]

SCAN_ATTEMPTS_MAX: Final = 5
Place = tuple[bytes, bytes]  # the name of a map, a key

THREADS_INHERIT_CONTEXT: Final = bool(getattr(sys.flags, "thread_inherit_context", False))
"""Whether a new thread starts with a copy of its creator's context. Python can do that since 3.14."""


class Enclosing:
    """
    One block of a transaction, as the context of a thread or task has it. An inner block that joins has its own.

    Attributes:
        is_left: The block has ended. Copies of its context may still have it.
        is_forgotten: The application has dropped the transaction without ending it, and has not been told yet.
    """

    def __init__(self, node: Node, buffer: WriteBuffer, transaction: Any, outer: Enclosing | None) -> None:
        self.node = node
        self.buffer = buffer
        self.outer = outer
        self.is_left = self.is_forgotten = False
        # Weak while the block runs, so that a transaction notices when the application drops it.
        self._transaction: Callable[[], Any] = weakref.ref(transaction)
        self._thread = threading.current_thread()
        self._token: Token[Enclosing | None] | None = None

    @property
    def transaction(self) -> Any:
        """The outermost transaction of the block. See `api.transactions`."""
        return self._transaction()

    def enter(self) -> None:
        """Make it the innermost block of this context."""
        self._token = current_transaction.set(self)

    def leave(self, transaction: Any) -> None:
        """End the block. Idempotent. Blocks may end in any order, and in another context than they began in."""
        self._transaction = lambda: transaction
        self.is_left = True
        found = current_transaction.get()
        if found is self and not self.is_forgotten:
            while found is not None and found.is_left and not found.is_forgotten:
                found = found.outer
            current_transaction.set(found)

    def _drop(self) -> bool:
        """Take it out of this context if the block began here. False: this is a copy, such as that of a task."""
        if self._token is None:
            return False
        try:
            current_transaction.reset(self._token)
        except (ValueError, RuntimeError):  # another context; the token is used up
            return False
        return True

    def _is_inherited(self) -> bool:
        """Whether this context has it only because Python has copied the context for a new thread."""
        thread: Any = threading.current_thread()
        if thread is self._thread or getattr(thread, "_context", None) is None:
            return False
        _probe.set(mark := object())  # Python cannot name the current context
        return thread._context.get(_probe) is mark


current_transaction: ContextVar[Enclosing | None] = ContextVar("coordlib_transaction", default=None)
"""The innermost block, of any node. Read it by `innermost`."""

_probe: ContextVar[object] = ContextVar("coordlib_probe")


def innermost() -> Enclosing | None:
    """
    The innermost block that the caller is in, of any node.

    Raises:
        UsageError: The caller was in a transaction that nobody can end. Now it no longer is.
    """
    while (found := current_transaction.get()) is not None:
        if THREADS_INHERIT_CONTEXT and found._is_inherited():
            current_transaction.set(None)
        elif found.is_forgotten:
            current_transaction.set(found.outer)
            raise UsageError(
                "this thread or task began a transaction, and dropped it without commit() or rollback(). That transaction "
                "is rolled back, and this call did nothing. Use a `with` block, which always ends its transaction"
            )
        elif not (found.is_left and found._drop()):
            break
    return found


def enclosing(node: Node) -> Enclosing | None:
    """
    The innermost transaction of this node that the caller is in. Transactions of other nodes may be nested in it.

    The transaction uses the node's shard from now on. Raises as `innermost` and `WriteBuffer.use`.
    """
    found = innermost()
    while found is not None and found.node is not root_of(node):
        found = found.outer
    if found is not None:
        found.buffer.use(node)
    return found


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
    The revision of a map, and the first keys of a range at that revision. With values: key, value, key, value, ...

    A large range comes in pages. The request timeout is that of each page. `ask` makes a request of a query.

    Args:
        revision: An earlier one that is wanted. None: the present one.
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
            # The map has changed so much since the first page that its history no longer reaches back to it.
            if revision is not None or attempt == SCAN_ATTEMPTS_MAX - 1:
                raise
    raise AssertionError("unreachable")


class Savepoint:
    """
    The writes of a transaction at an earlier moment.

    Attributes:
        has_other_work: A task that is not inside of the savepoint has changed the transaction since then.
    """

    def __init__(self, *writes: dict[Any, Any]) -> None:
        self.writes = [dict(each) for each in writes]
        self.has_other_work = False


_savepoints: ContextVar[Iterable[Savepoint]] = ContextVar("coordlib_savepoints", default=())
"""The savepoints that this context has begun, as long as their blocks refer to them."""


class WriteBuffer:
    """
    One transaction's view of the replicated state. For one thread or task at a time.

    Args:
        why_read_only: The error text for a write, if writes are refused.
    """

    locks: Any  # those of its transaction, which sets this: see `api.transactions.locks`

    def __init__(
        self,
        node: Node,
        *,
        is_read_only: bool,
        why_read_only: str = "this transaction was begun with read_only=True, and cannot write",
    ) -> None:
        self.is_read_only = is_read_only
        self.has_ended = False
        self.expires_ms = FOREVER_MS  # the end of the transaction's timeout
        self.shard = node  # of its names, as soon as it has one
        self.turn: Turn | None = None  # only of a decorated function
        self.refuse_use: Callable[[], None] | None = None  # raises; set while a resource cannot prepare
        self.savepoints: set[Savepoint] = set()  # that have not ended
        self._subject: Part | None = None  # of the conflict that a read has met
        self._node = node
        self._why_read_only = why_read_only
        self._pin: int | None = None
        self._has_older_reads = False  # than the last lock that it took
        self._reads: dict[Place, tuple[bytes | None, int]] = {}  # value and revision
        # Map, range, limit -> what was found, and the condition that it is still there.
        self._scans: dict[tuple[bytes, Span, int | None], tuple[dict[bytes, bytes], Part]] = {}
        # Question -> results, and the condition that they still hold.
        self._answers: dict[Part, tuple[list[Any], Part]] = {}
        self._writes: dict[Place, bytes | None] = {}
        self._parts: dict[Part, Part] = {}  # writes to anything but maps
        self._expiries: dict[tuple[bytes, bytes], tuple[int | None, bool]] = {}  # of each write
        self._guards: dict[tuple[bytes, int], None] = {}
        self._process = fork.process()

    def use(self, node: Node) -> None:
        """
        Note the shard of a name that the transaction reads or writes.

        Raises:
            UsageError: It has a name that may be on another shard.
        """
        if not self.has_ended:
            self.shard = together(self.shard, node)

    def lock_taken(self) -> None:
        """A value that is read again under the lock must be the present one."""
        self._has_older_reads = self._pin is not None
        if self.turn is not None:
            self.turn.may_wait = False  # the holder of the turn may need the lock

    # -- reading

    def get_gen(self, name: bytes, key: bytes) -> OpGen[bytes | None]:
        """
        Raises:
            TransactionConflict: It has changed since the first read.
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
        Ask a query of any kind of state. The same question gets the same results again.

        Args:
            condition: Makes the condition that the results still hold, from the results.

        Raises:
            TransactionConflict: Something that was read before has changed.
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
        Ask at a moment at which everything read so far still holds, and `more` conditions. It becomes the pinned revision.
        """
        index, results = 0, []
        known = -1
        # Other tasks may read meanwhile: ask until none has.
        while known != (known := len(self._reads) + len(self._scans) + len(self._answers)):
            reads = self._read_conditions()
            failed, index, *results = yield from self._read_gen([*reads.values(), *more], question)
            if failed >= 0:
                raise self._conflict(index, [*reads, *more][failed])
        self._pin, self._has_older_reads = index, False
        return results

    def _read_gen(self, conditions: list[Part], question: Part | None) -> OpGen[list[Any]]:
        """Ask `Transactions.read`. If another caller has the turn for the question, wait for the turn first."""
        turn = self.turn
        if turn is not None and question is not None and (is_free := turn.check_for(question)):
            body = Transactions.read.encode([*conditions, is_free], question)
            reply = yield from ask_gen(self._node, RequestKind.QUERY, body)
            if reply[0] != len(conditions):
                return reply
            self.check_open()
            if not turn.may_wait:
                self._subject = question
                raise TransactionConflict(
                    "other transactions take turns at a value that this one reads; run it again",
                    reason="conflict",
                    gtid=b"",
                )
            yield from turn.take_gen(self.shard, question)
        return (
            yield from ask_gen(self._node, RequestKind.QUERY, Transactions.read.encode(conditions, question))
        )

    def _fetch_gen(self, name: bytes, key: bytes) -> OpGen[tuple[bytes | None, int]]:
        question = Maps.get_versioned.part(name, key)
        _, index, value, _, mod, _, map_revision = yield from self._read_gen([], question)
        if self._pin is None:
            self._pin = index
        elif mod > self._pin:
            raise self._conflict(mod, question)
        elif value is None and (map_revision > self._pin or not map_revision):
            # The key is missing now, and perhaps was not at the pinned revision.
            value, _, mod, _, _ = yield from self._pin_gen(question)
        return value, mod

    def scan_gen(
        self, name: bytes, span: Span = EVERYTHING, limit: int | None = None
    ) -> OpGen[dict[bytes, bytes]]:
        """The first items of a range, in the order of the keys, with this transaction's own changes."""
        self._check_usable()
        start, stop = span
        own = {
            key: value
            for (map_name, key), value in self._writes.items()
            if map_name == name and start <= key and (stop is None or key < stop)
        }
        # This transaction may have deleted the first ones.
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

    def _read_range_gen(
        self, name: bytes, span: Span, limit: int | None
    ) -> OpGen[tuple[dict[bytes, bytes], Part]]:
        """What the range holds, and the condition that this is still so."""
        if self._pin is None:
            # The revision of a map may be an old one. The pin is the current revision.
            yield from self._pin_gen()
        pin = self._pin
        assert pin is not None
        ask = partial(ask_gen, self._node, RequestKind.QUERY)
        revision, flat = yield from scan_gen(ask, name, span, limit, keys_only=False)
        start, stop = span
        if flat and len(flat) // 2 == limit:
            stop = flat[-2] + b"\0"  # nothing is known of later keys
        condition = Maps.range_is_at.part(name, pin, start, stop)
        if self._pin != pin or not 0 < revision <= pin:
            # The map has changed since the pinned revision, or is empty now and perhaps was not then.
            yield from self._pin_gen(None, condition)
        return dict(zip(flat[::2], flat[1::2], strict=True)), condition

    def _conflict(self, revision: int, subject: Part) -> TransactionConflict:
        self._subject = subject
        return TransactionConflict(
            f"the transaction reads a change (revision {revision}) that is newer than its first read (revision {self._pin}); "
            "run it again",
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
        """Set a key; None removes it. For the expiry, see `Maps.put_key`."""
        self._check_write(guard)
        if keeps_expiry and (name, key) in self._writes:  # what this transaction has made of it
            kept_ms, keeps_expiry = self._expiries[name, key]
            ttl_ms = kept_ms or ttl_ms
        self._writes.pop((name, key), None)  # so that it comes last
        self._writes[(name, key)] = value
        self._expiries[name, key] = (None if value is None else ttl_ms), keeps_expiry

    def write(self, question: Part, part: Part, guard: tuple[bytes, int] | None = None) -> None:
        """Have the commit make a write to any kind of state. A later one for the same question replaces it."""
        self._check_write(guard)
        self._parts[question] = part

    def written(self, question: Part) -> Part | None:
        """What `write` got for this question."""
        return self._parts.get(question)

    def _check_write(self, guard: tuple[bytes, int] | None) -> None:
        self._check_usable()
        if self.is_read_only:
            raise UsageError(self._why_read_only)
        self.note_change()
        if guard is not None:
            self._guards[guard] = None

    def guard(self, guard: tuple[bytes, int]) -> None:
        self._check_usable()
        self.note_change()
        self._guards[guard] = None

    def _check_usable(self) -> None:
        """Raise an error if the transaction may not read, write or guard replicated state."""
        self.check_open()
        if self.refuse_use is not None:
            self.refuse_use()

    def check_open(self) -> None:
        """
        Raises:
            ForkedError, UsageError, TransactionAborted: The transaction can no longer commit what is done now.
        """
        if self._process is not fork.process():
            raise ForkedError(
                "this process was forked inside a transaction, which belongs to the parent process. Begin another one "
                "here, or start child processes before the block"
            )
        if self.has_ended:
            raise UsageError(
                "the transaction has ended, but this code is still in it. Begin a task that outlives the block before it, "
                "or with context=contextvars.Context(); or ask for propagation='requires_new'"
            )
        if self._node.clock() >= self.expires_ms:
            raise TransactionAborted(
                "the transaction was aborted (deadline): its timeout is over. If begin() began it, end it with rollback()",
                reason="deadline",
                gtid=b"",
            )

    # -- savepoints and the end

    def save(self) -> Savepoint:
        """Begin a savepoint. To end it, remove it from `savepoints`."""
        savepoint = Savepoint(self._writes, self._expiries, self._guards, self._parts)
        _savepoints.set(weakref.WeakSet([savepoint, *_savepoints.get()]))
        self.savepoints.add(savepoint)
        return savepoint

    def restore(self, savepoint: Savepoint) -> None:
        """Undo the writes since `save`. Reads stay, and stay conditions of the commit."""
        self._writes, self._expiries, self._guards, self._parts = savepoint.writes
        self.note_change()

    def note_change(self) -> None:
        """The caller changes something that a savepoint would undo. A thread with `tx.map` counts as inside of them all."""
        if self.savepoints and current_transaction.get() is not None:
            for savepoint in self.savepoints.difference(_savepoints.get()):
                savepoint.has_other_work = True

    @property
    def is_used(self) -> bool:
        return self.has_writes or bool(self._reads or self._scans or self._answers or self._guards)

    @property
    def has_writes(self) -> bool:
        return bool(self._writes or self._parts)

    def has_written(self, subject: Part) -> bool:
        """Whether it changes the answer to this question."""
        return subject in self._parts or subject[1:] in self._writes

    def subject_of_conflict(self, failed: int) -> Part | None:
        """The read that has caused a conflict, if one has. `failed` is the place of the commit's failed condition, or -1."""
        if failed < 0:
            return self._subject
        return list(self._read_conditions())[failed]

    def _read_conditions(self) -> dict[Part, Part]:
        """Return, for each read, the condition that its result still holds."""
        found: dict[Part, Part] = {scan: condition for scan, (_, condition) in self._scans.items()}
        found |= {
            Maps.get_versioned.part(name, key): Maps.key_is_at.part(name, key, mod)
            for (name, key), (_, mod) in self._reads.items()
            if (name, EVERYTHING, None) not in self._scans
        }
        found |= {question: condition for question, (_, condition) in self._answers.items()}
        return found

    def change(self, *, has_branches: bool) -> StateChange:
        """The guards, conditions and writes of the commit. Reads alone need no conditions: they were at one revision."""
        with fork.importing:
            from coordlib.txn.transaction import StateChange  # loaded with the first commit

        if not self.has_writes and not has_branches:
            return StateChange(guards=tuple(self._guards)) if self._guards else StateChange()
        conditions = self._read_conditions().values()
        writes = [
            Maps.delete_key.part(name, key)
            if value is None
            else Maps.put_key.part(name, key, value, *self._expiries[name, key])
            for (name, key), value in self._writes.items()
        ]
        writes += self._parts.values()
        return StateChange(guards=tuple(self._guards), conditions=tuple(conditions), writes=tuple(writes))
