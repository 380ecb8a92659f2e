"""
Detecting a wait for a lock that can never end because of another acquisition in the same process.

A holder that *needs its owner* cannot release the lock unless the thread or task that acquired it runs. If that owner
is the one that is waiting, or a task in the event loop that the wait blocks, the wait can never end. For example::

    with cluster.lock("a"):
        with cluster.lock("a"):  # waits for the outer block, which cannot finish
            ...

A certain deadlock is an error (`explain_endless_wait`), and a possible one is a warning (`explain_possible_deadlock`).
Both functions take two arguments:

* `waiter` is the acquisition that is about to wait. It must have no timeout.
* `holds` has the holds through which the caller has a lock. Holds are kept in a context variable, so they include those
  that the caller has inherited from the code that started it.

A task's own block counts as certain, although another task could close it through an `AsyncExitStack`. Only the call
stack could tell, and with a mere warning, a handler that nests a lock by mistake would keep it from every process.
"""

from __future__ import annotations

import threading
from collections.abc import Collection
from typing import Final, Protocol
from weakref import WeakKeyDictionary, WeakSet

from coordlib.api.base import Node
from coordlib.api.locks.spec import LockSpec
from coordlib.api.owners import Owner
from coordlib.operations.aio import asyncio, running_loop

__all__ = [
    "LockClaim",
    "count_enclosing",
    "explain_endless_wait",
    "explain_possible_deadlock",
    "is_excluded_by",
    "loop_acquisitions",
    "others_in_blocked_loop",
]


class LockClaim(Protocol):
    """The part of an `Acquisition` that these checks use."""

    spec: LockSpec
    name: str
    owner: Owner | None  # the thread or task that asked for the lock
    blocks_thread: bool  # the owner waits in a blocking call, so its event loop, if any, cannot run
    is_reentrant: bool

    @property
    def was_granted(self) -> bool: ...

    @property
    def is_holder(self) -> bool: ...

    @property
    def needs_owner(self) -> bool: ...

    def occupies(self, key: bytes, node: Node) -> bool:
        """Return True if it claims the lock `key` in the cluster of `node`, and could do so for ever."""


class _CallerHold(Protocol):
    """The part of a `Hold` that these checks use."""

    owner: Owner | None

    @property
    def acquisition(self) -> LockClaim: ...

    @property
    def needs_owner(self) -> bool: ...


# The acquisitions that each event loop has requested, through any cluster object. They show whether a blocking call in
# that loop would wait for one of the loop's own tasks. Only the loop's thread uses its set, so no mutex is needed.
loop_acquisitions: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet[LockClaim]]] = WeakKeyDictionary()


def explain_endless_wait(waiter: LockClaim, holds: Collection[_CallerHold]) -> str:
    """Return an error message if the lock cannot become free for as long as the caller waits, or "" otherwise."""
    # If `asyncio.run()` is called inside a `with` block, the waiter's owner is a task, but the hold's owner is the
    # thread. The block cannot end before the task does, so both count as the caller.
    callers = (waiter.owner, threading.current_thread())
    held_by_caller = {hold.acquisition for hold in holds if hold.owner in callers and hold.needs_owner}
    if is_excluded_by(waiter, held_by_caller):
        advice = _advise_on_nesting(waiter, held_by_caller)
        return f"waiting for lock {waiter.name!r} would never end, because the caller already holds it. {advice}"
    stuck_in_loop = {other for other in others_in_blocked_loop(waiter) if other.needs_owner}
    if is_excluded_by(waiter, held_by_caller | stuck_in_loop):
        return (
            f"waiting for lock {waiter.name!r} would block the event loop for ever, because one of its tasks "
            "holds the lock or is ahead in the queue. Use `async with`, or run this code in a thread"
        )
    return ""


def explain_possible_deadlock(waiter: LockClaim, holds: Collection[_CallerHold]) -> str:
    """Return a warning if a holder of the lock may be unable to continue while the caller waits, or else ""."""
    held_in_context = {hold.acquisition for hold in holds if hold.needs_owner}
    if is_excluded_by(waiter, held_in_context):
        return (
            "it is held by the block that started this task or thread. If that block waits for it, neither can "
            "finish. Take the lock in only one of them, or pass a timeout"
        )
    holders = [other for other in others_in_blocked_loop(waiter) if other.is_holder]
    for holder in holders:
        if any(holder.occupies(key, waiter.spec.node) for key in waiter.spec.keys):
            return (
                "this wait blocks the event loop of a task that holds the lock, so it may never end. Use "
                "`async with`, or run this code in a thread"
            )
    return ""


def count_enclosing(waiter: LockClaim, holds: Collection[_CallerHold]) -> int:
    """
    Return the number of grants of the waiter's lock that belong to blocks around it, or to the loop that it blocks.

    If a request ahead in the queue tolerates no more holders than that, neither it nor `waiter` can ever be granted.
    """
    enclosing = {hold.acquisition for hold in holds if hold.needs_owner}
    enclosing |= {other for other in others_in_blocked_loop(waiter) if other.is_holder and other.needs_owner}
    return sum(other.occupies(waiter.spec.keys[0], waiter.spec.node) for other in enclosing)


def _advise_on_nesting(waiter: LockClaim, held: set[LockClaim]) -> str:
    """Return advice for a caller that has asked for a lock that it already holds through one of `held`."""
    keys = set(waiter.spec.keys)
    overlapping = [other for other in held if keys.intersection(other.spec.keys)]
    involved = [waiter, *overlapping]
    if any(acquisition.is_reentrant for acquisition in involved):
        return (
            "It can be re-entered only if both acquisitions are reentrant, and come from the same thread or task "
            "and the same cluster object"
        )
    specs = [acquisition.spec for acquisition in involved]
    if all(spec.permits == 1 and len(spec.keys) == 1 for spec in specs):
        return "Release it first, or use cluster.rlock() in both places if its blocks are nested"
    return "Release it first"


def others_in_blocked_loop(waiter: LockClaim) -> list[LockClaim]:
    """Return the other acquisitions of the event loop that `waiter` blocks, if it blocks one."""
    if not waiter.blocks_thread:
        return []
    loop = running_loop()
    if loop is None:
        return []
    return [other for other in loop_acquisitions.get(loop, ()) if other is not waiter]


def is_excluded_by(waiter: LockClaim, others: set[LockClaim]) -> bool:
    """
    Return True if `others` leave no room for `waiter`.

    Each acquisition *permits* a number of simultaneous holders: 1 for a plain lock, and more for a semaphore or a
    reader. As in the cluster, the smallest of these numbers applies.
    """
    for key in waiter.spec.keys:
        permits = [other.spec.permits for other in others if other.occupies(key, waiter.spec.node)]
        if len(permits) >= min([waiter.spec.permits, *permits]):
            return True
    return False
