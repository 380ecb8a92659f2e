"""
Operations that inspect or break a lock without acquiring it.

`Lock` and `AsyncLock` run these generators for `info`, `locked`, `contenders` and `break_`, and run `explain_gen` to
tell the application why a `with` statement timed out.

To *break* a lock is to take it away from its holders. A *contender* is a holder or a waiter, and the *obstacle* is the
contender that would block a new request. A fencing token is always positive. `spec.keys` has the encoded names of the
lock, of which only a multilock has more than one.
"""

from __future__ import annotations

from typing import Any, Final, Literal, NamedTuple

from coordlib.api.base import Node, ask_gen, mention_outage
from coordlib.api.locks.acquisition import acquisitions_of
from coordlib.api.locks.spec import LockSpec, wait_ms
from coordlib.errors import CommitTimeout, CoordError, DefiniteError, LockTimeout
from coordlib.machine import commands
from coordlib.machine.lock_replies import ContenderRow, LockObstacle, LockReport
from coordlib.machine.locks import Locks
from coordlib.operations.request import FOREVER_MS, OpGen, Pause
from coordlib.operations.special_requests import OptionalQuery
from coordlib.wire.messages import RequestKind

__all__ = [
    "Contender",
    "ContenderState",
    "LockInfo",
    "LockInfoState",
    "break_gen",
    "contenders_gen",
    "describe_holder",
    "explain_gen",
    "info_gen",
    "locked_gen",
]

BREAK_POLL_SECONDS: Final = 0.05
EXPLAIN_TIMEOUT_MS: Final = 1000

# Why a lock is not available, by the state of the acquisition that blocks it.
_EXPLANATIONS: Final = {
    "holding": "is held by {}",
    "waiting": "is reserved for {}, which was in the queue first",
    "broken": "was broken, and passes on when {} has confirmed that",
    "delayed": "was held by {}, and passes on when its delay is over",
    "finishing": "was held by {} in a transaction that is still finishing: see `coordlib tx in-doubt`",
}
# Why a broken lock has not passed on, by the state of its holder.
_BREAK_DELAYS: Final = {
    "broken": "its holder has not confirmed the break and that holder's session has not expired",
    "delayed": "the session of its holder has expired and its delay is running",
    "finishing": "the transaction of its last holder is still finishing",
}

ContenderState = Literal["holding", "waiting", "broken", "delayed", "finishing"]
"""The values of `Contender.state`."""

LockInfoState = Literal["free", "holding", "broken", "delayed", "finishing"]
"""The values of `LockInfo.state`."""


class LockInfo(NamedTuple):
    """
    The oldest holder of a lock, and the length of its queue.

    Attributes:
        owner: The name of the holder's process, or "" if the lock is free or that process has died.
        token: The holder's fencing token, or 0 if the lock is free.
        waiters: The number of acquisitions that are waiting.
        state: "free", or the holder's `Contender.state`. Only "holding" means that the owner is using the lock.
    """

    owner: str
    token: int
    waiters: int
    state: LockInfoState


class Contender(NamedTuple):
    """
    An acquisition that holds a lock or waits for it.

    Attributes:
        owner: The name of its process, or "" if that process has died.
        state: "holding" or "waiting"; "broken" if its process has not yet confirmed a break; "delayed" if its session
            has expired and its `delay` is running; "finishing" if it was released but its transaction has not finished
            yet.
        token: Its fencing token, or 0 for a waiter.
        held_seconds: The time since it was granted, or 0 for a waiter.
    """

    owner: str
    state: ContenderState
    token: int
    held_seconds: float


def info_gen(spec: LockSpec) -> OpGen[LockInfo]:
    return (yield from _read_info_gen(spec.node, spec.keys[0]))


def _read_info_gen(node: Node, key: bytes) -> OpGen[LockInfo]:
    fields = yield from ask_gen(node, RequestKind.QUERY, Locks.info.encode(key))
    report = LockReport.from_fields(fields)
    holder = report.holder
    if holder is None:
        return LockInfo(owner="", token=0, waiters=report.waiters, state="free")
    return LockInfo(holder.owner, holder.token, report.waiters, holder.state)


def locked_gen(spec: LockSpec) -> OpGen[bool]:
    (obstacle,) = yield from ask_gen(spec.node, RequestKind.QUERY, Locks.obstacle.encode(spec.keys, spec.permits))
    return obstacle is not None


def explain_gen(spec: LockSpec, error: LockTimeout) -> OpGen[None]:
    """
    Extend the message of a `LockTimeout` with what is blocking the lock, how long it has been held, and its waiters.

    Whatever the cluster does not report within `EXPLAIN_TIMEOUT_MS` is omitted.
    """
    node = spec.node
    deadline_ms = node.clock() + EXPLAIN_TIMEOUT_MS

    def query_gen(body: bytes) -> OpGen[list[Any]]:
        reply = yield OptionalQuery(RequestKind.QUERY, body, deadline_ms)
        return commands.decode_reply(reply)

    try:
        (obstacle_fields,) = yield from query_gen(Locks.obstacle.encode(spec.keys, spec.permits))
        if obstacle_fields is None:
            error.extend_message("It has been released since")
            return
        obstacle = LockObstacle(*obstacle_fields)
        error.extend_message(_describe_obstacle(spec, obstacle))

        report_fields = yield from query_gen(Locks.info.encode(obstacle.name))
        report = LockReport.from_fields(report_fields)
        (rows,) = yield from query_gen(Locks.contenders.encode(obstacle.name))
        contenders = [ContenderRow(*row) for row in rows]
        error.extend_message(_describe_contention(node, obstacle, report, contenders))
    except CoordError:
        mention_outage(node, error)


def describe_holder(info: LockInfo) -> str:
    """Return a phrase such as "is held by 'web-1'" for a lock that has waiters."""
    if info.state == "free":  # a multilock at the head of the queue is waiting for another of its names
        return _EXPLANATIONS["waiting"].format("another waiter")
    return _EXPLANATIONS[info.state].format(_describe_process(info.owner))


def _describe_obstacle(spec: LockSpec, obstacle: LockObstacle) -> str:
    """Return a sentence that says who is blocking the lock, and why."""
    subject = "It" if len(spec.keys) == 1 else f"Lock {obstacle.name.decode()!r}"
    blocker = _describe_owner(spec.node, obstacle.session, obstacle.owner, obstacle.token)
    return f"{subject} {_EXPLANATIONS[obstacle.state].format(blocker)}"


def _describe_contention(node: Node, obstacle: LockObstacle, report: LockReport, contenders: list[ContenderRow]) -> str:
    """Return a sentence that says how long the lock has been held, and how many waiters it has."""
    if report.waiters == 0:
        queue = "no other waiters"
    elif report.waiters == 1:
        queue = "1 waiter"
    else:
        queue = f"{report.waiters} waiters"
    holder = report.holder
    if holder is None:
        return f"It has no holder and {queue}"
    held_ms = {contender.token: contender.held_ms for contender in contenders}
    if holder.token not in held_ms:  # the contenders were fetched after the report
        return f"It has been released since, and had {queue}"
    by_whom = ""
    if holder.token != obstacle.token:  # otherwise the previous sentence has named the holder
        by_whom = f" by {_describe_owner(node, holder.session, holder.owner, holder.token)}"
    return f"It has been held{by_whom} for {held_ms[holder.token] / 1000:.1f} s, and has {queue}"


def _describe_process(owner: str) -> str:
    return repr(owner) if owner else "a process whose session has ended"


def _describe_owner(node: Node, session: int, owner: str, token: int) -> str:
    """Name the process that has a lock. If it is this one, also name the thread or task."""
    view = node.driver.view  # this process's session
    if session != view.session_id:
        return _describe_process(owner)
    holds = []  # one for each `with` block or call of `acquire()` that is using this grant
    for acquisition in acquisitions_of(view):
        if acquisition.token == token:
            holds += acquisition.holds
    return holds[-1].describe() if holds else "this process"


def contenders_gen(spec: LockSpec) -> OpGen[list[Contender]]:
    (rows,) = yield from ask_gen(spec.node, RequestKind.QUERY, Locks.contenders.encode(spec.keys[0]))
    contenders = [ContenderRow(*row) for row in rows]
    return [Contender(row.owner, row.state, row.token, row.held_ms / 1000) for row in contenders]


def break_gen(spec: LockSpec, timeout: float | None, force: bool) -> OpGen[bool]:
    """Break a lock and wait for its holders to confirm. Return True if it had any holders. See `Lock.break_`."""
    node = spec.node
    deadline_ms = FOREVER_MS if timeout is None else node.clock() + wait_ms(timeout)
    if force:
        return (yield from _seize_gen(spec))
    newest_tokens = yield from _revoke_gen(spec)
    for key, token in newest_tokens.items():
        remaining_state = yield from _wait_for_broken_holders_gen(node, key, token, deadline_ms)
        if remaining_state is not None:
            raise CommitTimeout(
                f"lock {spec.name!r} is broken, but has not passed on within {timeout:g} s, because "
                f"{_BREAK_DELAYS[remaining_state]}. Use force=True to pass it on immediately",
                lock=spec.name,
            )
    return bool(newest_tokens)


def _seize_gen(spec: LockSpec) -> OpGen[bool]:
    """Take the lock away from its holders without waiting for them. Return True if it had any."""
    was_held = False
    for key in spec.keys:
        had_holder, _oldest_token = yield from ask_gen(spec.node, RequestKind.COMMAND, Locks.seize.encode(key))
        if had_holder:
            was_held = True
    return was_held


def _revoke_gen(spec: LockSpec) -> OpGen[dict[bytes, int]]:
    """Ask the holders to release the lock. Return the token of the newest holder of each name that has a holder."""
    newest_tokens: dict[bytes, int] = {}
    for key in spec.keys:
        (token,) = yield from ask_gen(spec.node, RequestKind.COMMAND, Locks.revoke.encode(key))
        if token:  # 0 means that there is no holder
            newest_tokens[key] = token
    return newest_tokens


def _wait_for_broken_holders_gen(node: Node, key: bytes, newest_token: int, deadline_ms: int) -> OpGen[str | None]:
    """
    Wait until all holders with tokens up to `newest_token` are gone, and return None.

    If the deadline passes first, return the state of the oldest holder that remains.
    """
    state: str
    while True:
        try:
            info = yield from _read_info_gen(node, key)
        except DefiniteError:
            # Raising this error would wrongly tell the caller that the break did not happen. Assume instead that the
            # holder has not confirmed the break yet.
            state = "broken"
        else:
            is_free = info.token == 0
            has_new_holder = info.token > newest_token
            if is_free or has_new_holder:
                return None
            state = info.state
        if node.clock() >= deadline_ms:
            return state
        yield Pause(BREAK_POLL_SECONDS)
