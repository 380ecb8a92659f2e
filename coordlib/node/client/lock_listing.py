"""The list of held locks, most contended first, for `cluster.admin`, `coordlib locks list` and the status page."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from heapq import nsmallest
from itertools import count
from typing import Any, Final, Literal, NamedTuple

from coordlib.errors import RemoteProtocolError
from coordlib.machine.locks import Locks
from coordlib.operations.request import OpGen

__all__ = ["LockSummary", "contention_order", "name_before", "summaries_gen"]

PAGE_LOCKS: Final = 1000
GRANTS_TRIED_MAX: Final = 10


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

    .. versionadded:: 0.5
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
    """Return the name after which a listing must start in order to begin with the names that have `prefix`."""
    prefix = prefix.rstrip(b"\0")
    # No name sorts between the result and the prefix, because UTF-8 has no byte 255.
    return prefix[:-1] + bytes((prefix[-1] - 1, 255)) if prefix else None


def summaries_gen(
    ask_gen: Callable[[bytes], OpGen[Any]], prefix: bytes, pages_max: int | None = None
) -> OpGen[dict[bytes, LockSummary]]:
    """
    Return the held locks of one shard whose names begin with `prefix`, by encoded name and in `contention_order`.

    Args:
        ask_gen: Sends a query to the shard, and returns the fields of the reply.
        pages_max: The number of pages of `PAGE_LOCKS` locks to read in order of name. Beyond these, only the locks
            with the most waiters are included. A member of version 0.4 cannot find those, so all its pages are read.
    """
    rows = []
    after = name_before(prefix)
    for pages in count(1):
        page, is_more = yield from ask_gen(Locks.listing.encode(after, PAGE_LOCKS))
        rows += page
        if not is_more or page[-1][0][: len(prefix)] > prefix:
            break
        if pages == pages_max:
            with suppress(RemoteProtocolError):
                (contended,) = yield from ask_gen(Locks.contended.encode(prefix))
                rows += contended
                break
        after = page[-1][0]
    rows = [row for row in rows if row[0].startswith(prefix)]
    now_ms = yield from _now_gen(ask_gen, rows)
    locks = {}
    for key, _, owner, token, since_ms, state, waiters in rows:
        name = key.decode("utf-8", "backslashreplace")
        locks[key] = LockSummary(name, owner, state, token, waiters, max(0, now_ms - since_ms) / 1000)
    return dict(sorted(locks.items(), key=lambda item: contention_order(item[1])))


def _now_gen(ask_gen: Callable[[bytes], OpGen[Any]], rows: Sequence[Any]) -> OpGen[int]:
    """
    Return the current time on the clock that dates the grants in `rows`.

    No query reports that clock, so it is derived from the age of one of the oldest grants. If those have all been
    released since, return the time of the newest grant.
    """
    grants = [(since_ms, key, token) for key, _, _, token, since_ms, _, _ in rows]
    for since_ms, key, token in nsmallest(GRANTS_TRIED_MAX, grants):
        (contenders,) = yield from ask_gen(Locks.contenders.encode(key))
        for _, _, present_token, held_ms in contenders:
            if present_token == token:
                return int(since_ms + held_ms)
    return max((since_ms for since_ms, _, _ in grants), default=0)
