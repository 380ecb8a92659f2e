"""Which requests can find out whether a lock is held. The leader must not let them overtake its release."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from coordlib.machine import commands
from coordlib.machine.commands import Command, Guard, Query
from coordlib.machine.locks import Locks
from coordlib.machine.transactions import Transactions

__all__ = ["observed_by_command", "observed_by_query"]


def observed_by_command(command: Command[...], args: Sequence[Any], guard: Guard) -> Iterator[bytes]:
    """Yield the locks whose holders can affect the result of a command. A release only concerns its own grant."""
    if guard is not None:
        yield guard[0]
    if command in (Locks.acquire, Locks.seize, Locks.revoke):
        yield args[0]
    elif command is Locks.claim:
        yield from args[0]
    elif command is Transactions.pin:
        _gtid, _participants, guards = args
        yield from (lock for lock, _token in guards)
    elif command is Transactions.decide:
        _gtid, _deadline_ms, _participants, guards, conditions, *_writes = args
        yield from (lock for lock, _token in guards)
        yield from _tested_by(conditions)


def observed_by_query(query: Query[...], args: Sequence[Any], locks: Collection[bytes]) -> Iterator[bytes]:
    """Yield those of `locks` whose holders can affect the reply to a query."""
    if query is Transactions.read:
        yield from (lock for lock in _tested_by(args[0]) if lock in locks)
    if query in (Transactions.read, Transactions.changes) and args[-1] is not None:
        number, *embedded_args = args[-1]
        yield from observed_by_query(commands.QUERIES[number], embedded_args, locks)
    elif query in (Locks.acquisition, Locks.permits_ahead, Locks.info, Locks.contenders):
        if args[0] in locks:
            yield args[0]
    elif query is Locks.obstacle:
        yield from (lock for lock in args[0] if lock in locks)
    elif query is Locks.listing:
        yield from (lock for lock in locks if args[0] is None or lock > args[0])
    elif query is Locks.contended:
        yield from (lock for lock in locks if lock.startswith(args[0]))
    elif query.kind is Locks and query is not Locks.pinning:
        yield from locks


def _tested_by(conditions: Sequence[Sequence[Any]]) -> Iterator[bytes]:
    return (args[0] for number, *args in conditions if number == Locks.is_free.number)
