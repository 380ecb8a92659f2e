"""
The list of held locks, most contended first, for `cluster.admin`, `coordlib locks list` and the status page.

`summaries_gen` builds the list for one shard from several queries. Like every function whose name ends in `_gen`, it is
a generator that yields its requests, so that both threads and asyncio tasks can run it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import nsmallest
from itertools import count
from typing import Any, Final, Literal, NamedTuple

from coordlib.machine.lock_replies import ContenderRow, LockRow
from coordlib.machine.locks import Locks
from coordlib.operations.request import OpGen

__all__ = ["LockSummary", "contention_order", "name_before", "summaries_gen"]

PAGE_LOCKS: Final = 1000
"""The number of locks that one query lists."""

GRANTS_TRIED_MAX: Final = 10
"""The maximum number of locks that `_now_gen` queries in search of one whose holder has not changed."""


class LockSummary(NamedTuple):
    """
    A lock that is held, as listed by `Admin.locks`. If it has several holders, the oldest one is described.

    Attributes:
        name: The name of the lock.
        owner: The name of the holder's process, or "" if that process has died.
        state: The holder's `Contender.state`.
        token: The holder's fencing token.
        waiters: The number of acquisitions that are waiting.
        held_seconds: The time since the holder was granted the lock.
    """

    name: str
    owner: str
    state: Literal["holding", "broken", "delayed", "finishing"]
    token: int
    waiters: int
    held_seconds: float


def contention_order(lock: LockSummary) -> tuple[float, ...]:
    """Return a sort key that puts the locks with the most waiters first, and among those the longest held."""
    return -lock.waiters, -lock.held_seconds, lock.token


def name_before(prefix: bytes) -> bytes | None:
    """
    Return the name after which a listing must start in order to begin with the names that have `prefix`.

    For example, the result for b"job" is b"joa" followed by the byte 255. None means the start of all names.
    """
    prefix = prefix.rstrip(b"\0")  # a zero byte cannot be lowered, so start at the shorter prefix
    if not prefix:
        return None
    # Lower the last byte by one and append 255. No name sorts between that and the prefix, as UTF-8 has no byte 255.
    return prefix[:-1] + bytes((prefix[-1] - 1, 255))


def summaries_gen(
    ask_gen: Callable[[bytes], OpGen[Any]], prefix: bytes, pages_max: int | None = None
) -> OpGen[dict[bytes, LockSummary]]:
    """
    Return the held locks of one shard whose names begin with `prefix`, by encoded name and in `contention_order`.

    Args:
        ask_gen: Sends a query to the shard, and returns the fields of the reply.
        pages_max: The number of pages of `PAGE_LOCKS` locks to read in order of name. Beyond these, only the locks
            with the most waiters are included. None reads all pages.
    """
    rows = yield from _rows_gen(ask_gen, prefix, pages_max)
    rows = [row for row in rows if row.name.startswith(prefix)]
    now_ms = yield from _now_gen(ask_gen, rows)
    locks = {}
    for row in rows:
        name = row.name.decode("utf-8", "backslashreplace")
        held_seconds = max(0, now_ms - row.since_ms) / 1000
        locks[row.name] = LockSummary(name, row.owner, row.state, row.token, row.waiters, held_seconds)
    return dict(sorted(locks.items(), key=lambda item: contention_order(item[1])))


def _rows_gen(ask_gen: Callable[[bytes], OpGen[Any]], prefix: bytes, pages_max: int | None) -> OpGen[list[LockRow]]:
    """Read the rows for `summaries_gen`. The result may repeat a lock, and may include names without the prefix."""
    rows: list[LockRow] = []
    after = name_before(prefix)
    for pages in count(1):
        page, is_more = yield from ask_gen(Locks.listing.encode(after, PAGE_LOCKS))
        rows += [LockRow(*row) for row in page]
        if not is_more:
            break
        after = rows[-1].name
        if after[: len(prefix)] > prefix:  # all later names are beyond the prefix
            break
        if pages == pages_max:
            (contended,) = yield from ask_gen(Locks.contended.encode(prefix))
            rows += [LockRow(*row) for row in contended]
            break
    return rows


def _now_gen(ask_gen: Callable[[bytes], OpGen[Any]], locks: Sequence[LockRow]) -> OpGen[int]:
    """
    Return the current time on the cluster's clock, which is the clock of each `LockRow.since_ms`.

    No query reports that time, but `Locks.contenders` reports how long a holder has had its lock, and the time of the
    grant plus that duration is the current time. The oldest grants are tried, as the likeliest to still be held. If
    those have all been released since the listing, return the time of the newest grant as an approximation.
    """
    oldest = nsmallest(GRANTS_TRIED_MAX, locks, key=lambda lock: (lock.since_ms, lock.name, lock.token))
    for lock in oldest:
        (rows,) = yield from ask_gen(Locks.contenders.encode(lock.name))
        for row in rows:
            contender = ContenderRow(*row)
            if contender.token == lock.token:
                return lock.since_ms + contender.held_ms
    return max((lock.since_ms for lock in locks), default=0)
