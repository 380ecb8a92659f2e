"""
The locks in and around one transaction.

A transaction has a `Hold` of its own on each lock that is taken or released inside it. So the lock stays held after its block,
like `pg_advisory_xact_lock`, and a later block gets the same grant. The commit adds the locks that are open around it.
`coordlib.txn.locks` says how it checks them all.

Transactions that keep their locks can deadlock, with each other and with the row locks of a database. No process sees all of
these waits. So a transaction that holds something limits its wait, and then has a conflict. A decorated function runs again,
and takes all the locks that it has asked for first, in the order of their names.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

from coordlib import fork
from coordlib.api.core.base import Node
from coordlib.api.core.guards import OpenGuard
from coordlib.api.core.routing import Shard, root_of
from coordlib.api.core.write_buffer import WriteBuffer
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.holds import Hold, open_holds
from coordlib.api.locks.lock import _Attempt, _LockBase
from coordlib.errors import (
    CoordError,
    LockTimeout,
    TransactionAborted,
    TransactionConflict,
    UpgradeConflict,
)
from coordlib.machine.locks import SHARED, Locks
from coordlib.ops.request import OpGen, Pause, Request, SessionState, StepResult, Success, Together
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.locks import HeldLock
from coordlib.txn.participants import LocalParticipant
from coordlib.txn.transaction import TransactionRecord
from coordlib.wire.messages import RequestKind

__all__ = ["TransactionLocks", "Wanted"]

RISKY_WAIT_MS: Final = 50
"""A run that can be repeated waits so long for a lock that is out of order, or that comes after work in a database."""

ORDERED_WAIT_MS: Final = 1000
"""And so long for any other lock, unless it is its first. It is PostgreSQL's default for `deadlock_timeout`."""

POLL_SECONDS: Final = 0.002

Wanted = dict[tuple[tuple[bytes, ...], int], tuple[_LockBase, float | None]]
"""The locks that a transaction has asked for: names and permits -> handle and timeout."""


class _Plan(NamedTuple):
    """How a transaction gets a lock that it may have already, in whole or in part."""

    held: list[Grant]
    upgrades: list[tuple[bytes, Grant]]  # names that it has only as a reader
    missing: list[bytes]


class TransactionLocks:
    """
    The locks of one transaction, or of one service's part in it.

    Attributes:
        wanted: Includes the locks of earlier runs of the same call.
        may_run_again: Whether a conflict is followed by another run.
        has_conflict: A lock has caused a conflict.
    """

    def __init__(self, node: Node, record: TransactionRecord) -> None:
        self.wanted: Wanted = {}
        self.may_run_again = self.has_conflict = False
        self._node = node
        self._record = record
        self._process = fork.process()
        self._has_ended = False
        self._holds: dict[Grant, Hold] = {}
        self._taking: dict[bytes, _Attempt] = {}  # its tasks ask the cluster for a name one at a time
        self._timed_out: list[list[bytes]] = []  # in `take_first_gen`
        self._guards: list[OpenGuard] = []

    @property
    def is_open(self) -> bool:
        """Whether it takes further locks. A task that outlives it, and a forked child, have theirs for themselves."""
        return not self._has_ended and self._process is fork.process()

    @property
    def is_holding(self) -> bool:
        return bool(self._holds)

    def keep(self, grant: Grant) -> None:
        """Hold this lock until the transaction has ended."""
        self._holds.setdefault(grant, Hold(grant._lock._holds, None, is_block=False)).attach(grant)
        if self._has_ended:  # another thread has ended it meanwhile
            self.abandon()

    def is_last_holder(self, grant: Grant, ended: list[Hold]) -> bool:
        """Whether nothing else holds the grant when these holds have ended."""
        return grant._holds.keys() <= {*ended, self._holds.get(grant)}

    # -- acquiring

    def acquire_gen(
        self, lock: _LockBase, timeout: float | None, attempt: _Attempt, hold: Hold, buffer: WriteBuffer
    ) -> OpGen[Grant]:
        """
        Acquire a lock for a hold of the application, and keep it.

        Raises:
            TransactionConflict: The wait may be a deadlock, or a database has taken its snapshot before.
            TransactionAborted: The transaction's timeout is over. The others are those of `_LockBase._acquire_gen`.
        """
        buffer.check_open()
        is_downgrade = lock._base is not None and lock._terms.permits > 1
        if not is_downgrade:
            self.wanted[tuple(lock._names), lock._terms.permits] = lock, timeout
        elif lock._base is not None:
            self.keep(lock._base)  # readers must wait for the commit
        try:
            grants = yield from self._take_gen(
                lock, 0 if lock._names in self._timed_out else timeout, attempt
            )
            buffer.lock_taken()
            # The newest token is greater than those of all earlier holders of all the names.
            *parts, grant = sorted(grants, key=lambda each: each._token)
            for part in parts:
                hold.parts = [*hold.parts, Hold(hold.holds, hold.owner, is_block=False)]
                hold.parts[-1].attach(part)
            grant._parts = [*grant._parts, *parts]
            hold.begin(grant)
            lock._grant, grant._owner = grant, hold.owner
            return grant
        finally:
            self._end_taking(attempt)

    def take_first_gen(self, lock: _LockBase, timeout: float | None, buffer: WriteBuffer) -> OpGen[None]:
        """Take a lock that an earlier run has asked for. Raises as `acquire_gen`, but never `LockTimeout`."""
        if lock._base is not None and lock._base._is_released:
            lock = lock._for_part(lock._names, None)
        attempt = _Attempt()
        try:
            yield from self._take_gen(lock, timeout, attempt)
            buffer.lock_taken()
        except LockTimeout:
            self._timed_out.append(lock._names)  # the function gets this error where it expects it
        finally:
            self._end_taking(attempt)

    def _end_taking(self, attempt: _Attempt) -> None:
        for name, taker in list(self._taking.items()):
            if taker is attempt:
                del self._taking[name]

    def _take_gen(self, lock: _LockBase, timeout: float | None, attempt: _Attempt) -> OpGen[list[Grant]]:
        """Returns grants that cover the lock."""
        if (grant := lock._take_at_once(attempt)) is not None:
            yield from self._adopt_gen(grant, attempt)
            return [grant]
        plan = yield from self._plan_gen(lock, timeout, attempt)
        for grant in plan.held:
            (grant.ensure_held if grant._limit is None else grant.extend)()
        parts = [lock._for_part([name], reader) for name, reader in plan.upgrades]
        if plan.missing:
            parts.append(lock if plan.missing == lock._names else lock._for_part(plan.missing, None))
        for part in parts:
            plan.held.append(
                (yield from self._claim_gen(part, timeout, attempt, is_implied=part is not lock))
            )
        return plan.held

    def _plan_gen(self, lock: _LockBase, timeout: float | None, attempt: _Attempt) -> OpGen[_Plan]:
        """Wait for the other tasks of this transaction. The cluster cannot: their releases do not reach it."""
        deadline_ms, may_reenter = (
            lock._deadline_of(timeout, attempt),
            timeout != 0 and not lock._holds.counts,
        )
        lock._attempts[attempt] = None
        try:
            while True:
                if all(self._taking.setdefault(name, attempt) is attempt for name in lock._names):
                    plan = self._plan(lock, attempt.owner if may_reenter else None)
                    if plan is not None:
                        return plan
                self._end_taking(attempt)
                lock._check_cancelled(attempt)
                if self._node.clock() >= deadline_ms:
                    raise LockTimeout(f"lock {lock.name!r} is in use in this transaction", lock=lock.name)
                if self._node.clock() >= self._record.expires_ms and self.is_open:
                    raise self._too_late(lock)
                yield Pause(POLL_SECONDS)
        finally:
            lock._attempts.pop(attempt, None)

    def _plan(self, lock: _LockBase, reentering: object) -> _Plan | None:
        """None: a block in this transaction is in the way. Those of the thread or task `reentering` are not."""
        plan, permits, base = _Plan([], [], []), lock._terms.permits, lock._base
        if base is not None and _permits_of(base) == permits:
            return _Plan([base], [], [])  # an upgrade of a reader that got the writer's grant
        if base is not None and permits > 1:
            return _Plan([], [], lock._names)  # a downgrade waits for nobody
        for name in lock._names:
            grants = [each for each in list(self._holds) if name in _names_of(each) and each is not base]
            free = [
                each
                for each in grants
                if _permits_of(each) == permits == SHARED
                or all(user.owner is reentering for user in each._uses)
            ]
            enough = [each for each in free if _permits_of(each) in (1, permits)]
            if enough:
                plan.held.extend({enough[0]}.difference(plan.held))
            elif free != grants and len(grants) >= min(permits, *map(_permits_of, grants)):
                return None
            elif permits == 1 and free and _permits_of(free[0]) == SHARED:
                plan.upgrades.append((name, free[0]))
            else:
                plan.missing.append(name)
        return plan

    def _claim_gen(
        self, lock: _LockBase, timeout: float | None, attempt: _Attempt, *, is_implied: bool
    ) -> OpGen[Grant]:
        """Ask the cluster. `is_implied`: the application has not asked for this upgrade or part by itself."""
        now, deadline_ms = self._node.clock(), lock._deadline_of(timeout, attempt)
        limit_ms = now + self._wait_limit_ms(lock, self._record.expires_ms - now)
        attempt.deadline_ms = min(deadline_ms, limit_ms)
        try:
            grant = yield from lock._acquire_gen(limit_ms - now if timeout is None else timeout, attempt)
        except LockTimeout:
            if deadline_ms <= limit_ms:
                raise
            if not (self._holds or self._record.participants):
                raise self._too_late(lock) from None
            raise self._conflict(f"it waited for lock {lock.name!r}, which may be a deadlock") from None
        except UpgradeConflict as error:
            if not is_implied:
                raise
            raise self._conflict(f"it and another reader of lock {lock.name!r} both want to write") from error
        attempt.deadline_ms = deadline_ms
        yield from self._adopt_gen(grant, attempt)
        return grant

    def _wait_limit_ms(self, lock: _LockBase, left_ms: int) -> int:
        """How long to wait before the wait counts as a deadlock. In each circle of locks, one is out of order."""
        is_out_of_order = any(_names_of(grant)[-1] >= lock._names[0] for grant in list(self._holds))
        if not self.may_run_again:
            limit_ms = left_ms // 2 if is_out_of_order else left_ms  # the other one has time left to commit
        elif is_out_of_order or self._record.participants:
            limit_ms = min(RISKY_WAIT_MS, left_ms)
        else:
            limit_ms = min(ORDERED_WAIT_MS, left_ms // 2) if self._holds else left_ms
        return max(1, limit_ms)

    def _adopt_gen(self, grant: Grant, attempt: _Attempt) -> OpGen[None]:
        """Keep a grant. If it is new, check that reads under it will see what its last holder has written."""
        is_new = not (grant._holds or grant._lock._terms.beside) and _permits_of(grant) in (1, SHARED)
        if not self.is_open:
            return
        self.keep(grant)
        attempt.grant = attempt.ask = attempt.wait = attempt.limit = None  # a later error does not undo it
        for participant in list(self._record.participants) if is_new else ():
            if isinstance(participant, LocalParticipant) and (yield from participant.has_snapshot_gen()):
                self._record.doomed = why = (
                    f"it took lock {grant.name!r} after {participant.branch.resource.name!r} had taken its snapshot, so "
                    "reads under the lock could be stale"
                )
                raise self._conflict(why)

    def _conflict(self, why: str) -> TransactionConflict:
        self.has_conflict = True
        return TransactionConflict(
            f"the transaction has a conflict: {why}. Take all locks first, in the order of their names; "
            "@cluster.transactional does that when it runs again",
            reason="conflict",
            gtid=self._record.gtid,
        )

    def _too_late(self, lock: _LockBase) -> TransactionAborted:
        self._record.doomed = why = f"its timeout ended while it waited for lock {lock.name!r}"
        return TransactionAborted(
            f"the transaction was aborted (deadline): {why}", reason="deadline", gtid=self._record.gtid
        )

    # -- the end

    def keep_open_ones(self) -> None:
        """Keep the locks that are open around the caller. One from `acquire` is only pinned, if it is still held."""
        for hold in open_holds():
            grant = hold.grant
            if grant is None or grant in self._holds or grant._view.state is SessionState.INHERITED:
                continue
            if hold.is_block or (self._record.participants and not grant.lost):
                self.keep(grant)
                if not hold.is_open:  # another thread has released it meanwhile
                    self._holds.pop(grant).abandon()

    def held(self, home: Node | None = None) -> list[HeldLock]:
        """All its locks, for the commit. `home` is the shard of its maps."""
        found = []
        for grant in list(self._holds):
            node, guard = grant._node, None
            with suppress(CoordError):  # the lock is lost, which `ensure_held` tells
                if root_of(node) is self._node or node.cluster_uuid == self._node.cluster_uuid:
                    guard = grant._lock_name, grant._token
                    guard = grant._guard()
            if isinstance(guard, OpenGuard):
                self._guards.append(guard)
            is_home = home is not None and (
                node.shard_count == 1 or (home.shard_count > 0 and _index_of(home) == _index_of(node))
            )
            found.append(HeldLock(grant.ensure_held, guard, None if is_home else _index_of(node)))
        return found

    def release_gen(self, *, is_finished: bool) -> OpGen[None]:
        """
        Release the locks whose blocks have ended, and wait a moment until others see that. It never fails.

        Args:
            is_finished: All branches have finished. Otherwise only the cluster knows when a kept lock may be used again.
        """
        self._has_ended = True
        while is_finished and self._guards:
            self._guards.pop().resolve()
        self._holds = {grant: hold for grant, hold in self._holds.items() if not grant._is_released}
        grants = [
            grant
            for grant, hold in list(self._holds.items())
            if hold.end() and not grant._holds and type(grant) is Grant and root_of(grant._node) is self._node
        ]
        requests = [self._release_of(grant) for grant in grants]
        for grant in grants:
            grant._released()
        outcomes: list[StepResult] = (yield Together(requests)) if requests else []
        for grant, outcome in zip(grants, outcomes, strict=True):
            if isinstance(outcome, Success):
                self._holds.pop(grant, None)
        self.abandon()

    def _release_of(self, grant: Grant) -> Request:
        body, deadline_ms = (
            Locks.release.encode(grant._lock_name, grant._sequence),
            self._node.clock() + GRACE_MS,
        )
        return Request(RequestKind.COMMAND, body, deadline_ms, view=grant._view, to=_index_of(grant._node))

    def abandon(self) -> None:
        """Release them without waiting. Idempotent. Their pins make this safe at any moment."""
        self._has_ended = True
        for hold in list(self._holds.values()):
            hold.abandon()
        self._holds.clear()


def _names_of(grant: Grant) -> list[bytes]:
    return grant._lock._names


def _permits_of(grant: Grant) -> int:
    return grant._lock._terms.permits


def _index_of(node: Node) -> int:
    return node.index if isinstance(node, Shard) else 0
