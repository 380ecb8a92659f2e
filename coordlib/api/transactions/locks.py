"""
How a transaction treats the locks that are acquired inside it or already held when it begins.

If a lock were released before the commit, its next holder could read data without the transaction's writes. A
transaction therefore *retains* every lock that is acquired or released inside it, through any cluster object. Such a
lock stays held after its own `with` block, like `pg_advisory_xact_lock`, and a later block in the same transaction gets
the same grant. At the commit, the transaction also retains the locks whose blocks enclose it.

Transactions that retain locks can deadlock, both with each other and with the row locks of a database, and no process
can see all of those waits. So a transaction that already holds something limits its wait, and reports a conflict when
the limit is reached. A `@transactional` function then runs again, and takes its locks *in advance* (see `LockHistory`).

Invariant: no task stays in a semaphore's queue while its transaction retains an idle permit of that semaphore. The
cluster cannot hand that permit to anyone, so the task withdraws its request and uses the permit itself.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from coordlib.api.base import Node, ask_gen
from coordlib.api.context.lookup import current_scope, live_scope, unsupported_in_transaction
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.deadlocks import explain_endless_wait
from coordlib.api.locks.holds import Hold, context_holds, current_keeper
from coordlib.api.locks.inspection import explain_gen
from coordlib.api.locks.kept import release_all_gen
from coordlib.api.locks.spec import LockSpec
from coordlib.api.recipes.elections import LOCK_PREFIX
from coordlib.api.routing import index_of, root_of
from coordlib.api.transactions.iterators import IteratorArguments
from coordlib.errors import CoordError, LockTimeout, TransactionAborted, TransactionConflict, UsageError
from coordlib.machine.locks import SHARED
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen, Pause, SessionState
from coordlib.txn.aborts import TransactionFault
from coordlib.txn.branches import RowLock
from coordlib.txn.commit import GRACE_MS
from coordlib.txn.locks import HeldLock, wait_for_earlier_holders_gen
from coordlib.txn.participants import LocalParticipant
from coordlib.txn.transaction import TransactionRecord
from coordlib.txn.work import Work
from coordlib.wire.messages import RequestKind

__all__ = ["LockHistory", "TransactionLocks", "holds_lock"]

RISKY_WAIT_MS: Final = 50
"""How long a retryable function waits for a lock that it takes out of order or after using a database."""

ORDERED_WAIT_MS: Final = 1000
"""
How long a retryable function waits for any other lock except its first.

This matches PostgreSQL's `deadlock_timeout`.
"""

POLL_SECONDS: Final = 0.002  # how often a task checks whether another task of its transaction has finished with a lock

_Keys = tuple[bytes, ...]  # a lock's encoded names, in sorted order; only a multilock has more than one


class LockHistory:
    """
    The locks that the earlier runs of a `@transactional` function have needed.

    Before the next run, they are acquired in advance and in the order of their names, so that two retries cannot
    deadlock over them.

    Attributes:
        retries_left: The number of further runs that the application allows, or None if it has given no `retries`.
        caused_conflict: Whether the current run has had a conflict over a lock.
        stalled: The semaphores for which a run has waited in vain for a permit of its own transaction.
    """

    def __init__(self, iterators: IteratorArguments | None = None) -> None:
        self._iterators = iterators
        self.retries_left: int | None = 0
        self.caused_conflict = False
        self.stalled: set[_Keys] = set()
        # Unstarted acquisitions, which serve as templates for `new_acquisitions`. No two of them share a lock name.
        self._needed: list[Acquisition] = []

    def begin_run(self, retries_left: int | None) -> None:
        self.retries_left = retries_left
        self.caused_conflict = False

    def may_run_again(self, work: Work) -> bool:
        """Return True if the function would be retried if it had a conflict now."""
        if self._iterators is not None and self._iterators.find_consumed():
            return False
        if self.retries_left is None:
            # A rollback does not restore an ORM's objects, so a function that has used an ORM is retried only if the
            # application has given `retries`.
            return not work.has_orm
        return self.retries_left > 0

    def remember(self, template: Acquisition) -> None:
        """Record a lock that was granted or caused a conflict, replacing recorded locks that share a name with it."""
        self._needed = [other for other in self._needed if not _share_a_name(other.spec, template.spec)]
        self._needed.append(template)

    def new_acquisitions(self) -> list[Acquisition]:
        """Return a fresh acquisition for each recorded lock, ordered by lock name."""
        templates = sorted(self._needed, key=lambda template: template.spec.keys)
        return [template.repeat() for template in templates]


class TransactionLocks:
    """
    The locks that this process retains until a transaction finishes.

    Each is an `Acquisition`: one request for a lock, together with its grant. Locks are added by `acquire_gen` when the
    application asks for one, by `take_in_advance_gen` before a retry, and by `keep` if they are already granted. At the
    commit, `collect` adds the enclosing locks and lists them all. Finally, `release_gen` releases them and waits for
    the cluster, or `abandon` does so without waiting.

    Several threads or tasks may work in one transaction, so the methods iterate over copies of the collections. This
    class implements the protocols `LockKeeper` and `ServiceLocks`.

    Attributes:
        is_open: True until the release of the locks has begun.
        needs_owner: True if only the code that began the transaction can finish it. It is False in a process that has
            joined another application's transaction, because the outcome arrives there in the background.
    """

    is_hold: Final = False
    is_block: Final = False  # `close()` waits for the transaction itself

    def __init__(self, node: Node, work: Work, history: LockHistory | None = None) -> None:
        self.is_open = True
        self.needs_owner = isinstance(work, TransactionRecord)
        self._node = node
        self._work = work  # has the transaction's deadline, and its participants: the databases and services it uses
        self._history = history or LockHistory()
        self._retained: dict[Acquisition, None] = {}  # an ordered set
        # Only one task at a time may request a given lock, so a request reserves each of the lock's keys.
        self._reserved_keys: dict[bytes, Acquisition] = {}
        # The locks that were taken in advance, and that the function has not asked for yet.
        self._taken_in_advance: set[Acquisition] = set()
        # The locks that could not be taken in advance. Another run would probably fail to take them too.
        self._timed_out_in_advance: set[_Keys] = set()
        # The timeouts that those attempts have used up. The function's next request with the same keys and the same
        # timeout does not wait again.
        self._spent_timeouts: set[tuple[_Keys, float | None]] = set()
        for hold in context_holds():
            if hold.is_open and hold.acquisition.session.state is not SessionState.INHERITED:
                work.row_locks.update(_row_locks_of(hold.acquisition))

    @property
    def is_empty(self) -> bool:
        return not self._retained

    def applies_to(self, node: Node) -> bool:
        """Return True if this transaction retains the locks that the caller uses through `node`."""
        if not self.is_open:
            return False
        # `current_scope` raises if the application has dropped a transaction without ending it, which would make the
        # release of a lock fail. `live_scope` never raises.
        scope = live_scope(node)
        return scope is not None and scope.work is self._work and scope.is_open

    def keep(self, acquisition: Acquisition) -> None:
        """Retain a granted lock until the transaction finishes."""
        self._retained[acquisition] = None
        self._work.row_locks.update(_row_locks_of(acquisition))
        is_still_held = acquisition.retain(self)  # from now on, it stays held until `acquisition.drop(self)`
        if not is_still_held:
            self._retained.pop(acquisition, None)  # another thread has just released it
        if not self.is_open:
            self.abandon()  # another thread has just ended the transaction

    def note_hold_ended(self, acquisition: Acquisition) -> None:
        """Offer a retained permit to the task that is requesting another one, if there is such a task."""
        request = self._reserved_keys.get(acquisition.spec.keys[0])
        if request is not None:
            request.check_substitute()

    # -- acquiring

    def acquire_gen(self, acquisition: Acquisition, hold: Hold) -> OpGen[None]:
        """
        Acquire a lock on behalf of the transaction, reusing a grant that it already has if possible, and start `hold`.

        `hold` is this use of the grant by the application, such as a `with` block. Besides the errors of
        `Acquisition.acquire_gen`, this raises:

        * `TransactionConflict` if the wait may be a deadlock, or if a database has already taken its snapshot.
        * `TransactionAborted` if the transaction times out.
        * `UsageError` if the transaction has one of the names in a weaker mode, or only some names of a multilock.
        """
        scope = current_scope(self._node)
        assert scope is not None  # `applies_to` was true
        scope.buffer.check_open()
        self._forget_lost_advance_locks()
        if self._retained or self._reserved_keys:
            yield from _wait_for_cluster_id_gen(acquisition.spec.node)  # `_share_a_name` compares the ids of clusters
        self._resolve_name_clashes(acquisition.spec)
        template = acquisition.repeat()  # copied now, because `limit_wait` changes the timeout
        keys_and_timeout = (acquisition.spec.keys, acquisition.timeout)
        if keys_and_timeout in self._spent_timeouts:
            self._spent_timeouts.remove(keys_and_timeout)
            acquisition.limit_wait(0)  # its timeout was used up at the start of this run
        try:
            grants = yield from self._wait_for_other_tasks_gen(acquisition)
            if not grants:
                granted = yield from self._request_and_retain_gen(acquisition)
                grants = [granted]
            for granted in grants:
                if granted is acquisition:
                    self._history.remember(template)
                else:
                    granted.reuse_for(acquisition)
                self._taken_in_advance.discard(granted)
            scope.buffer.note_lock_acquired()  # values that were read before now are checked again if they are reread
            hold.begin_all(grants)
        except TransactionConflict:
            self._history.remember(template)
            raise
        finally:
            self._unreserve_keys(acquisition)

    def take_in_advance_gen(self, acquisition: Acquisition) -> OpGen[None]:
        """Acquire a lock that an earlier run needed, before the function is retried."""
        scope = current_scope(self._node)
        assert scope is not None
        try:
            yield from self._request_and_retain_gen(acquisition)
        except LockTimeout:
            # The function may handle `LockTimeout` around its own request, so the error is not raised here. That
            # request fails without waiting if the lock is still busy.
            self._spent_timeouts.add((acquisition.spec.keys, acquisition.timeout))
            self._timed_out_in_advance.add(acquisition.spec.keys)
        else:
            self._taken_in_advance.add(acquisition)
            scope.buffer.note_lock_acquired()
        finally:
            acquisition.abandon()  # does nothing if it was retained

    def _forget_lost_advance_locks(self) -> None:
        """Discard the locks that were taken in advance, but were lost before the function asked for them."""
        for acquisition in self._taken_in_advance.copy():
            if acquisition.lost:
                self._taken_in_advance.discard(acquisition)
                self._stop_retaining(acquisition)

    def _resolve_name_clashes(self, spec: LockSpec) -> None:
        """
        Refuse a lock that shares a name with a different lock of this transaction, unless it is covered.

        If that other lock was only taken in advance, release it instead.
        """
        if self._covering(spec):
            return
        for other in self._retained.copy():
            is_same_lock = other.spec.keys == spec.keys and other.spec.permits == spec.permits
            if is_same_lock or not _share_a_name(other.spec, spec):
                continue
            if other not in self._taken_in_advance:
                raise unsupported_in_transaction(
                    f"this transaction already holds lock {other.spec.name!r}, so it cannot take {spec.name!r} in "
                    "another mode or as part of another multilock. Take the strongest lock that you need at the start"
                )
            self._stop_retaining(other)  # this run needs other locks than the previous one

    def _covering(self, spec: LockSpec) -> list[Acquisition]:
        """Return the exclusive locks that this run has asked for, if together they have all the names of `spec`."""
        overlapping = [
            other
            for other in self._retained.copy()
            if other.spec.permits == 1 and other not in self._taken_in_advance and _share_a_name(other.spec, spec)
        ]
        keys = {key for other in overlapping for key in other.spec.keys}
        return overlapping if keys.issuperset(spec.keys) else []

    def _wait_for_other_tasks_gen(self, acquisition: Acquisition) -> OpGen[list[Acquisition]]:
        """
        Wait until no other task of this transaction is using or requesting the lock.

        The tasks cannot queue in the cluster, because a release inside a transaction is not sent to it. Return the
        acquisitions to reuse, or an empty list if the lock has to be requested from the cluster. In both cases, the
        lock's keys stay reserved in `_reserved_keys` until the caller calls `_unreserve_keys`.
        """
        spec = acquisition.spec
        while True:
            # Reserve each key for this request, unless another task has reserved it.
            is_our_turn = all(self._reserved_keys.setdefault(key, acquisition) is acquisition for key in spec.keys)
            if is_our_turn:
                self._resolve_name_clashes(spec)  # check again: another task may have added a lock during the wait
                covering = self._covering(spec)
                if covering and all(_may_reuse(grant, acquisition) for grant in covering):
                    return covering
                grants = self._grants_of(spec)
                for grant in grants:
                    if _may_reuse(grant, acquisition):
                        return [grant]
                if not covering and len(grants) < spec.permits:  # 1 for an exclusive lock, or the size of a semaphore
                    return []  # the transaction does not use up all permits itself
            self._unreserve_keys(acquisition)
            self._check_may_keep_waiting(acquisition)
            yield Pause(POLL_SECONDS)

    def _grants_of(self, spec: LockSpec) -> list[Acquisition]:
        """Return the transaction's grants of this very lock. Only a semaphore can have several."""
        return [
            other
            for other in self._retained.copy()
            if other.spec.keys == spec.keys and _is_same_cluster(other.spec.node, spec.node)
        ]

    def _check_may_keep_waiting(self, acquisition: Acquisition) -> None:
        """Raise an error if the wait for another task was cancelled, has timed out, or could never end."""
        name = acquisition.spec.name
        acquisition.check_cancelled()
        if not acquisition.has_timeout and (why := explain_endless_wait(acquisition, context_holds())):
            raise UsageError(why)
        now = self._node.clock()
        if now >= acquisition.deadline_ms:
            raise LockTimeout(f"lock {name!r} is in use in this transaction", lock=name)
        if now >= self._work.expires_ms and self.is_open:
            why = f"another task of this transaction was using lock {name!r}"
            raise self._work.abort_later("deadline", why, now)

    def _unreserve_keys(self, acquisition: Acquisition) -> None:
        for key in acquisition.spec.keys:
            if self._reserved_keys.get(key) is acquisition:
                del self._reserved_keys[key]

    def _request_and_retain_gen(self, acquisition: Acquisition) -> OpGen[Acquisition]:
        """Run `_request_gen`, and return its grant, which is retained until the transaction finishes."""
        spec = acquisition.spec
        expects_own_permit = self._expects_own_permit(acquisition)
        is_wait_shortened = acquisition.limit_wait(self._deadlock_limit_ms(acquisition))
        began_ms = self._node.clock()
        try:
            granted = yield from self._request_gen(acquisition)
        except LockTimeout:
            if not is_wait_shortened:  # the caller's own timeout has expired
                self._work.note_wait(f"lock {spec.name!r}", self._node.clock() - began_ms)
                raise
            timeout = LockTimeout(
                f"lock {spec.name!r} was not granted within {acquisition.timeout:g} s", lock=spec.name
            )
            yield from explain_gen(spec, timeout)
            if expects_own_permit:
                self._history.stalled.add(spec.keys)
            raise self._error_at_wait_limit(timeout) from None
        self._work.note_wait(f"lock {spec.name!r}", self._node.clock() - began_ms)
        if not self.is_open:
            return granted  # the transaction has ended, so the caller holds the lock independently
        self.keep(granted)
        is_semaphore = spec.permits not in (1, SHARED)  # neither an exclusive lock nor a read lock
        if not is_semaphore:  # a semaphore protects no data, so an earlier snapshot is harmless
            yield from self._check_snapshots_gen(spec)
        if self._work.participants and (row_locks := _row_locks_of(granted)):
            yield from wait_for_earlier_holders_gen(self._work, row_locks)
        return granted

    def _request_gen(self, acquisition: Acquisition) -> OpGen[Acquisition]:
        """Return `acquisition` once the cluster grants it, or a permit of this transaction that becomes idle first."""
        if permits := self._grants_of(acquisition.spec):
            try:
                yield from acquisition.acquire_until_substitute_gen(partial(self._first_idle, permits))
                return acquisition
            except LockTimeout:
                if idle := self._first_idle(permits):  # no other task can take it, because the key is reserved
                    return idle
                if self.is_open or self._node.clock() >= acquisition.deadline_ms:
                    raise
                # The transaction has just ended and released the idle permit, so ask the cluster again.
        yield from acquisition.acquire_gen()
        return acquisition

    def _first_idle(self, permits: list[Acquisition]) -> Acquisition | None:
        return next((permit for permit in permits if self.is_open and not permit.holds), None)

    # -- detecting conflicts

    def _deadlock_limit_ms(self, acquisition: Acquisition) -> int:
        """
        Return how long to wait for a lock before assuming a deadlock.

        The wait is shortest for a lock that is taken out of name order, such as "a" while holding "b", because every
        deadlock between locks includes such a request. It is equally short once the transaction has a participant,
        whose row locks have no such order. A transaction that holds nothing may use all of its remaining time.
        """
        spec = acquisition.spec
        left_ms = self._work.expires_ms - self._node.clock()
        is_out_of_order = any(other.spec.keys[-1] >= spec.keys[0] for other in self._retained.copy())
        is_last_chance = spec.keys in self._timed_out_in_advance or not self._history.may_run_again(self._work)
        if is_last_chance or self._expects_own_permit(acquisition):
            # A retry is either pointless or not allowed, so wait for as long as possible. If the request is out of
            # order, give up halfway, so that the other transaction in a deadlock still has time to commit.
            limit_ms = left_ms // 2 if is_out_of_order else left_ms
        elif is_out_of_order or self._work.participants:
            limit_ms = min(RISKY_WAIT_MS, left_ms)
        elif self._retained:
            limit_ms = min(ORDERED_WAIT_MS, left_ms // 2)
        else:
            limit_ms = left_ms
        return max(1, limit_ms)  # a limit of 0 would mean not joining the lock's queue at all

    def _expects_own_permit(self, acquisition: Acquisition) -> bool:
        """Return True if another task of this transaction has a permit that it can be expected to pass on."""
        if acquisition.spec.keys in self._history.stalled:
            return False  # the task that has the permit may be waiting for the caller
        holds = [hold for permit in self._grants_of(acquisition.spec) for hold in permit.holds]
        if any(hold.owner is acquisition.owner for hold in holds):
            return False  # tasks that need several permits each may be waiting for one another
        return not set(holds).issubset(context_holds())  # the blocks around the caller are waiting for it

    def _check_snapshots_gen(self, spec: LockSpec) -> OpGen[None]:
        """
        Raise `TransactionConflict` if an enlisted database took its snapshot before the lock was acquired.

        Reads from such a snapshot could miss the writes of the lock's previous holder.
        """
        for participant in self._work.participants.copy():
            if not isinstance(participant, LocalParticipant):
                continue
            has_snapshot = yield from participant.has_snapshot_gen()
            if has_snapshot:
                why = (
                    f"lock {spec.name!r} was acquired after {participant.branch.resource.name!r} had taken its "
                    "snapshot, so reads under the lock could be stale. Take the lock first"
                )
                self._work.doom(why)  # it cannot commit, even if the application catches the error
                raise self._conflict_error(why)

    def _error_at_wait_limit(self, timeout: LockTimeout) -> TransactionAborted:
        """
        Return the error for a wait that has reached its `_deadlock_limit_ms`.

        If the transaction held nothing, it cannot have been in a deadlock, and has simply timed out. Otherwise, the
        error is a `TransactionConflict`. If the transaction has timed out, this also prevents it from committing.
        """
        now_ms = self._node.clock()
        holds_nothing = not self._retained and not self._work.participants
        if holds_nothing:
            return self._work.abort_later("deadline", timeout.message, now_ms)
        used = [f"lock {acquisition.name!r}" for acquisition in self._retained.copy()]
        used += [participant.label for participant in self._work.participants]
        others = f" and {len(used) - 1} more" if len(used) > 1 else ""
        why = f"{timeout.message}. The transaction was already using {used[0]}{others}"
        if now_ms >= self._work.expires_ms:
            return self._work.abort_later("deadline", why, now_ms, TransactionConflict)
        return self._conflict_error(why)

    def _conflict_error(self, why: str) -> TransactionAborted:
        """Record that this run has had a conflict over a lock, and return the error to raise."""
        self._history.caused_conflict = True
        return self._work.error_for(TransactionFault("conflict", why), self._node.clock())

    # -- committing and releasing

    def collect(self, deciding_shard: Node | None = None) -> list[HeldLock]:
        """
        Add the locks that the caller acquired outside the transaction, and return all locks for the commit to check.

        The lock of an enclosing `with` block is always added, because it must still be held at the commit. A lock from
        `acquire()` may be unrelated to this transaction, so it is skipped if it has been lost. Otherwise, it is added
        to keep other processes from acquiring it before the participants have finished.

        See `held` for `deciding_shard`.
        """
        if self._taken_in_advance:
            self._forget_lost_advance_locks()
        for hold in context_holds():
            acquisition = hold.acquisition
            if not hold.is_open or acquisition.session.state is SessionState.INHERITED:
                continue  # it has been released, or belongs to the parent process
            # `is_block` is True for an enclosing `with` block, and False for a lock from `acquire()`.
            if hold.is_block or (self._work.participants and not acquisition.lost):
                self.keep(acquisition)
        return self.held(deciding_shard) if self._retained else []

    def held(self, deciding_shard: Node | None = None) -> list[HeldLock]:
        """
        Return the transaction's locks for the commit to check.

        `deciding_shard` is the shard whose log records the decision to commit. It is None in a process that has joined
        another application's transaction, because that application records the decision.
        """
        return [self._describe_for_commit(acquisition, deciding_shard) for acquisition in self._retained.copy()]

    def _describe_for_commit(self, acquisition: Acquisition, deciding_shard: Node | None) -> HeldLock:
        """
        Describe a lock for the commit.

        A lock in the transaction's own cluster gets a *guard*: its key and fencing token, with which the cluster can
        check that the lock is still held. A lock in another cluster can only be checked by `ensure_held`.
        """
        node = acquisition.spec.node
        guard = None
        with suppress(CoordError):  # its cluster object was closed, which `ensure_held` will report
            if _is_same_cluster(node, self._node):
                guard = acquisition.spec.keys[0], acquisition.token
        if deciding_shard is None:
            is_on_deciding_shard = False
        elif node.shard_count == 1:
            is_on_deciding_shard = True
        else:
            # `shard_count` is 0 until the cluster object has learnt it.
            is_on_deciding_shard = deciding_shard.shard_count > 0 and index_of(deciding_shard) == index_of(node)
        return HeldLock(acquisition.ensure_held, guard, shard=None if is_on_deciding_shard else index_of(node))

    def release_gen(self) -> OpGen[None]:
        """Release the locks that the application no longer holds, and wait briefly for the cluster to confirm that."""
        self.is_open = False
        if not self._retained:
            return
        unused = []
        for acquisition in self._retained.copy():
            remaining_users = acquisition.drop(self)
            # This generator can send requests only through the transaction's own cluster object. A lock that was taken
            # through another cluster object is released in the background instead, by `abandon` below.
            if remaining_users == 0 and root_of(acquisition.spec.node) is self._node:
                unused.append(acquisition)
        if unused:
            yield from release_all_gen(unused, GRACE_MS)
        self.abandon()

    def abandon(self) -> None:
        """
        Release the transaction's locks in the background.

        This is safe at any time, because the cluster does not hand over a lock until the prepared branches that depend
        on it have finished.
        """
        self.is_open = False
        for acquisition in self._retained.copy():
            self._stop_retaining(acquisition)

    def _stop_retaining(self, acquisition: Acquisition) -> None:
        """Stop retaining a lock, and release it in the background unless the application is still using it."""
        acquisition.drop(self)
        acquisition.abandon()
        self._retained.pop(acquisition, None)


def holds_lock(node: Node) -> bool:
    """
    Return True if the caller or its transaction has a lock.

    This raises the caller's precedence where only a limited number of transactions may run at once, because the running
    transactions may be waiting for that lock.
    """
    if context_holds():
        return True
    keeper = current_keeper(node)
    return keeper is not None and not keeper.is_empty


def _row_locks_of(acquisition: Acquisition) -> dict[RowLock, None]:
    """Describe each name of a granted lock for the databases, unless the lock protects no rows."""
    spec = acquisition.spec
    is_semaphore = spec.permits not in (1, SHARED)
    is_for_application = not spec.is_internal or spec.name.startswith(LOCK_PREFIX)  # an election
    if is_semaphore or not is_for_application or not spec.protects_rows:
        return {}
    try:
        cluster = spec.node.cluster_uuid
    except CoordError:
        return {}  # its cluster object was closed, which the commit will report
    return {RowLock(cluster, key, acquisition.token, spec.permits == SHARED): None for key in spec.keys}


def _share_a_name(one: LockSpec, other: LockSpec) -> bool:
    """Return True if two locks have a name in common, in the same cluster."""
    return not set(one.keys).isdisjoint(other.keys) and _is_same_cluster(one.node, other.node)


def _wait_for_cluster_id_gen(node: Node) -> OpGen[None]:
    """Wait until `node` knows the id of its cluster, which a cluster object learns with its first reply."""
    if not node.driver.cluster_uuid:
        yield from ask_gen(node, RequestKind.QUERY, Transactions.read.encode())


def _is_same_cluster(one: Node, other: Node) -> bool:
    return root_of(one) is root_of(other) or one.cluster_uuid == other.cluster_uuid


def _may_reuse(held: Acquisition, wanted: Acquisition) -> bool:
    """
    Return True if the lock request `wanted` can reuse the transaction's existing grant `held`.

    A grant can be reused if it is not in use, or if it is a read lock. An exclusive lock can also be re-entered by the
    thread or task that is using it, unless the request is non-blocking.
    """
    if not held.holds or held.spec.permits == SHARED:
        return True
    may_nest = held.spec.permits == 1 and wanted.timeout != 0
    return may_nest and all(hold.owner is wanted.owner for hold in held.holds)
