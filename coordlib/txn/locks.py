"""
Checking and pinning a transaction's locks during its commit.

A transaction may only commit while it holds its locks. The next holder of a lock must also see the transaction's
writes, so the lock must not pass on until every branch has finished. Pinning makes the cluster hold the lock back until
then, even if its holder releases it or dies. `commit` and `service_branches` use this module for both purposes.

There are two ways to check that a lock is held. The cluster can check a *guard*, which is the lock's name and fencing
token. The holder can also check on its own clock that its right to the lock has not run out. Which is used depends on
the decision, and on the shard whose log records it:

* If the lock is on the same shard, the decision itself checks the guard and pins the lock.
* If the lock is on another shard, or a called service holds it, `pin_gen` checks the guard and pins the lock once the
  branches have prepared. `loss_of` then checks the holder's clock.
* If no branch has prepared, there is no pin. The holder's clock is then the only check, unless there is a decision on
  the lock's shard.

A one-phase commit has no pin either, and could arrive after its lock has passed on. So a transaction with `row_locks`
first asks its only participant to *secure* the commit: to make the locks' later holders wait for it in the database,
which they do in `wait_for_earlier_holders_gen`. The holder's clock is checked after that. A participant that cannot
secure its commit prepares instead.

`machine.locks` implements pins, and `api.transactions.locks` tracks which locks a transaction holds.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

from coordlib.errors import CoordError
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Failure, OpGen, Request, StepResult, Together
from coordlib.txn.branches import LockAwareBranch, RowLock
from coordlib.txn.outcomes import ALL_HIGHEST
from coordlib.txn.participants import BranchKey, LocalParticipant
from coordlib.txn.work import Work
from coordlib.wire.messages import RequestKind

__all__ = ["HeldLock", "ServiceLocks", "loss_of", "pin_gen", "unpin_request", "wait_for_earlier_holders_gen"]


class HeldLock(NamedTuple):
    """
    A lock that a transaction must still hold when it commits.

    Attributes:
        ensure_held: Raises `LockLost` unless the lock is still held according to the holder's own clock.
        guard: The lock's name and fencing token, or None if the lock belongs to another cluster.
        shard: The index of the lock's shard, or None if that is the shard that makes the decision, which is the one
            that holds the transaction's maps.
    """

    ensure_held: Callable[[], None]
    guard: tuple[bytes, int] | None
    shard: int | None


class ServiceLocks(Protocol):
    """The locks that a service has acquired while taking part in another application's transaction."""

    def held(self) -> list[HeldLock]:
        """Return the locks that must still be held when the service votes."""

    def release_gen(self) -> OpGen[None]:
        """Release all of the locks, and wait briefly for the cluster to confirm that."""

    def abandon(self) -> None:
        """Release all of the locks without blocking or raising an exception."""


def loss_of(locks: Sequence[HeldLock]) -> CoordError | None:
    """Return the error for the first of `locks` that may no longer be held, or None if all of them are held."""
    try:
        for lock in locks:
            lock.ensure_held()
    except CoordError as error:
        return error
    return None


def wait_for_earlier_holders_gen(work: Work, locks: Collection[RowLock]) -> OpGen[None]:
    """
    Wait until no earlier holder of `locks` is still committing in a database that the transaction already uses.

    A branch that begins later waits for all of `work.row_locks` itself. After an error, the transaction cannot commit.
    """
    for participant in work.participants.copy():
        if isinstance(participant, LocalParticipant) and isinstance(participant.branch, LockAwareBranch):
            step = participant.branch.wait_step(locks)
            if step is None:
                continue
            try:
                yield step
            except BaseException:
                work.doom(f"the wait for the previous holder of a lock to commit in {participant.label} has failed")
                raise


def pin_gen(
    gtid: bytes, branches: Sequence[BranchKey], locks: Sequence[HeldLock], deadline_ms: int
) -> OpGen[Exception | None]:
    """
    Prevent `locks` from passing to another holder until the prepared `branches` have finished.

    Return None on success, or the error if a request failed or may have failed.
    """
    by_shard: dict[int | None, list[tuple[bytes, int]]] = {}
    for lock in locks:
        if lock.guard is not None:
            by_shard.setdefault(lock.shard, []).append(lock.guard)
    requests = [
        Request(RequestKind.COMMAND, Transactions.pin.encode(gtid, branches, guards), deadline_ms, to=shard)
        for shard, guards in by_shard.items()
    ]
    if not requests:
        return None
    outcomes: list[StepResult] = yield Together(requests)
    return next((outcome.error for outcome in outcomes if isinstance(outcome, Failure)), None)


def unpin_request(branches: Sequence[tuple[bytes, bytes]]) -> Request:
    """
    Return the request that reports `branches`, given as (gtid, bqual) pairs, as finished.

    This removes their pins. It also lets consumers receive the transaction's events, which are held back in the same
    way. The request goes to all shards, because any of them may have a pin.

    The caller need not wait for the reply, because the release of the locks follows it in the same session, whose
    commands are applied in order. If that session ends before the request is applied, `recovery_sweep` removes the
    pins.
    """
    body = Transactions.forget.encode(branches)
    return Request(RequestKind.COMMAND, body, is_detached=True, to=ALL_HIGHEST)
