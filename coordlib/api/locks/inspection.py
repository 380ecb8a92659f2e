"""Operations on a lock that need no acquisition: seeing who holds it, and breaking it."""

from __future__ import annotations

from typing import Final, NamedTuple

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.locks.spec import LockSpec, wait_ms
from coordlib.errors import CommitTimeout, DefiniteError
from coordlib.machine.locks import Locks
from coordlib.ops.request import FOREVER_MS, OpGen, Pause
from coordlib.wire.messages import RequestKind

__all__ = ["Contender", "LockInfo", "break_gen", "contenders_gen", "info_gen", "locked_gen"]

BREAK_POLL_SECONDS: Final = 0.05


class LockInfo(NamedTuple):
    """
    The oldest holder of a lock, and the length of its queue.

    Attributes:
        owner: The name of the holder's process, or "" if the lock is free.
        token: The holder's fencing token, or 0 if the lock is free.
        waiters: The number of acquisitions that are waiting.
    """

    owner: str
    token: int
    waiters: int


class Contender(NamedTuple):
    """
    An acquisition that holds a lock or waits for it.

    Attributes:
        owner: The name of its process, or "" if that process has died.
        state: "holding" or "waiting"; "broken" if its process has not yet confirmed a break; "delayed" if its session has
            expired and its `delay` is running; "finishing" if it was released but its transaction has not finished yet.
        token: Its fencing token, or 0 for a waiter.
        held_seconds: The time since it was granted, or 0 for a waiter.
    """

    owner: str
    state: str
    token: int
    held_seconds: float


def info_gen(spec: LockSpec) -> OpGen[LockInfo]:
    return (yield from _read_info_gen(spec.node, spec.keys[0]))


def _read_info_gen(node: Node, key: bytes) -> OpGen[LockInfo]:
    holder, _, waiters = yield from ask_gen(node, RequestKind.QUERY, Locks.info.encode(key))
    _, owner, token, _ = holder or (0, "", 0, 0)
    return LockInfo(owner, token, waiters)


def locked_gen(spec: LockSpec) -> OpGen[bool]:
    query = Locks.is_taken.encode(spec.keys, spec.permits)
    (is_taken,) = yield from ask_gen(spec.node, RequestKind.QUERY, query)
    return bool(is_taken)


def contenders_gen(spec: LockSpec) -> OpGen[list[Contender]]:
    (rows,) = yield from ask_gen(spec.node, RequestKind.QUERY, Locks.contenders.encode(spec.keys[0]))
    return [Contender(owner, state, token, held_ms / 1000) for owner, state, token, held_ms in rows]


def break_gen(spec: LockSpec, timeout: float | None, force: bool) -> OpGen[bool]:
    """See `Lock.break_`."""
    node, command = spec.node, Locks.seize if force else Locks.revoke
    deadline_ms = FOREVER_MS if timeout is None else node.clock() + wait_ms(timeout)
    tokens = {}
    for key in spec.keys:
        *_, tokens[key] = yield from ask_gen(node, RequestKind.COMMAND, command.encode(key))
    for key, token in tokens.items():
        while token and not force and not (yield from _has_passed_gen(node, key, token)):
            if node.clock() >= deadline_ms:
                raise CommitTimeout(
                    f"lock {spec.name!r} is broken, but a holder has not confirmed it within {timeout:g} s. The lock "
                    "passes on when that holder confirms, or when its session and its delay have expired. Use force=True "
                    "to pass it on immediately",
                    lock=spec.name,
                )
            yield Pause(BREAK_POLL_SECONDS)
    return any(tokens.values())


def _has_passed_gen(node: Node, key: bytes, token: int) -> OpGen[bool]:
    """Return True if every holder up to `token` is known to have given up the lock."""
    try:
        info = yield from _read_info_gen(node, key)
    except DefiniteError:
        return False  # raising it would wrongly tell the caller that the break did not happen
    return not 0 < info.token <= token
