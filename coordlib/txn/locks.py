"""
Checking and pinning a transaction's locks during its commit.

A transaction commits only while it holds its locks, and they pass to another holder only when all its branches have
finished.

* If the lock's shard makes the decision, the decision itself checks the lock as a guard, and pins it.
* If another shard makes it, or a service holds the lock, `pin_gen` checks and pins the lock once the branches have
  prepared. The holder's clock is checked after that.
* If no branch has prepared, as in a direct commit, there is nothing to wait for and so no pin. Unless a decision on its
  shard checks the lock, only the holder's clock does.

A pinned lock is not granted again until the branches have finished (see `machine.locks`). Tracking which locks a
transaction holds is the job of `api.transactions.locks`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from coordlib.errors import CoordError
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Failure, OpGen, Request, StepResult, Together
from coordlib.txn.outcomes import ALL_HIGHEST
from coordlib.txn.participants import BranchKey
from coordlib.wire.messages import RequestKind

__all__ = ["HeldLock", "ServiceLocks", "loss_of", "pin_gen", "unpin_request"]


class HeldLock(NamedTuple):
    """
    A lock that a transaction must still hold when it commits.

    Attributes:
        ensure_held: Raises `LockLost` unless the lock is still held according to the holder's own clock.
        guard: The lock's name and fencing token, or None if the lock belongs to another cluster.
        shard: The index of the lock's shard, or None if that is the shard that holds the transaction's maps.
    """

    ensure_held: Callable[[], None]
    guard: tuple[bytes, int] | None
    shard: int | None


class ServiceLocks(Protocol):
    """The locks that a service has acquired while taking part in another application's transaction."""

    def held(self) -> list[HeldLock]:
        """Return the locks that must still be held when the service votes."""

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
    Return the request that reports `branches` as finished, so that their locks and events can pass on.

    The branches are given as (gtid, bqual) pairs.

    There is no need to wait for it, because the release of the locks follows it in the same session. If that session
    ends before the request is applied, `recovery.sweep_gen` removes the pins.
    """
    body = Transactions.forget.encode(branches)
    return Request(RequestKind.COMMAND, body, is_detached=True, to=ALL_HIGHEST)
