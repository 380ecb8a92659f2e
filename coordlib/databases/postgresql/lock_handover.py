"""
The advisory locks that keep a lock's next holder from reading before the previous holder's COMMIT has finished.

A one-phase commit leaves no record in the cluster, so the cluster passes the lock on as soon as its holder dies, even
if that holder's COMMIT is still on its way. The database closes this gap:

* Before a branch commits in one phase, it takes an advisory lock for each of its transaction's locks, its *claims*.
  These are shared, and last until the commit has finished. The holder then checks that it still has its locks.
* Before a branch reads under a lock, it waits until there is no claim on that lock, and keeps nothing.

Invariant: a COMMIT is only sent if its claims were taken while the locks were still held. Every later holder therefore
either finds the claims or sees the rows.

Nothing is held while the application works, so transactions cannot block each other there, and the application's own
advisory locks and savepoints are unaffected. All releases of coordlib must derive the same keys.

Committing in two phases under every lock would rule out NOTIFY, temporary tables and the server's default settings. The
next holder waits in a separate database transaction, so that its real transaction does not take a snapshot before the
wait is over.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from enum import Enum, auto
from itertools import batched
from typing import Final

from coordlib.txn.branches import RowLock

__all__ = ["ADVISORY_ACCESS_COLUMN", "AdvisoryAccess", "claim_sql", "wait_sql"]

_KEYS_MAX: Final = 32
"""
The most advisory locks that a branch has at once, which is half of the default of max_locks_per_transaction.

A transaction with more locks claims `_EVERY_LOCK` instead.
"""

_EVERY_LOCK: Final = int.from_bytes(b"coordlib")
"""A key that every wait includes. It is claimed exclusively and awaited in shared mode, so that waits do not queue."""

_EXCLUSIVE: Final = "pg_advisory_xact_lock"
_SHARED: Final = "pg_advisory_xact_lock_shared"


class AdvisoryAccess(Enum):
    """Which roles may take advisory locks. A branch's role can change at any time, as with SET ROLE."""

    ALL_ROLES = auto()
    SOME_ROLES = auto()  # the calls go in a PL/pgSQL block, which ignores a refusal
    UNUSABLE = auto()  # the same, but not every role may run such a block


ADVISORY_ACCESS_COLUMN: Final = (
    f"CASE WHEN has_function_privilege('public', '{_EXCLUSIVE}(int8)', 'EXECUTE') "
    f"AND has_function_privilege('public', '{_SHARED}(int8)', 'EXECUTE') THEN 'ALL_ROLES' "
    "WHEN EXISTS (SELECT FROM pg_language WHERE lanname = 'plpgsql' "
    "AND has_language_privilege('public', oid, 'USAGE')) THEN 'SOME_ROLES' ELSE 'UNUSABLE' END"
)
"""An SQL expression for the name of the database's `AdvisoryAccess`."""


def claim_sql(locks: Collection[RowLock], access: AdvisoryAccess) -> str:
    """Return a statement that claims `locks` until the transaction ends."""
    if len(locks) > _KEYS_MAX:
        return _call_sql([f"{_EXCLUSIVE}({_EVERY_LOCK})"], access)
    keys = {_key_of(lock, is_shared=lock.is_shared) for lock in locks}
    return _call_sql([f"{_SHARED}({key})" for key in sorted(keys)], access)


def wait_sql(locks: Collection[RowLock], access: AdvisoryAccess, timeout_ms: int) -> str:
    """
    Return statements that wait for the claims that conflict with `locks`, or fail with `query_canceled`.

    They need an open transaction, in which they leave nothing behind except its snapshot.
    """
    keys = {_key_of(lock, is_shared=False) for lock in locks}
    keys |= {_key_of(lock, is_shared=True) for lock in locks if not lock.is_shared}  # only writers wait for readers
    # Claims and waits take their keys in the same order, so that they cannot deadlock.
    calls = [*(f"{_EXCLUSIVE}({key})" for key in sorted(keys)), f"{_SHARED}({_EVERY_LOCK})"]
    waits = "; ".join(
        f"SET LOCAL statement_timeout = {timeout_ms}; SET LOCAL lock_timeout = 0; {_call_sql(batch, access)}; "
        "ROLLBACK TO coordlib_wait"
        for batch in batched(calls, _KEYS_MAX, strict=False)
    )
    return f"SAVEPOINT coordlib_wait; {waits}; RELEASE coordlib_wait"


def _key_of(lock: RowLock, *, is_shared: bool) -> int:
    """Return the key that a lock's readers or writers claim: a 63-bit hash, which an application will not choose."""
    digest = hashlib.sha256(b"coordlib %d %b %b" % (is_shared, lock.cluster, lock.name)).digest()
    return int.from_bytes(digest[:8]) >> 1


def _call_sql(calls: Collection[str], access: AdvisoryAccess) -> str:
    columns = ", ".join(calls)
    if access is AdvisoryAccess.ALL_ROLES:
        return f"SELECT {columns}"
    return f"DO 'BEGIN PERFORM {columns}; EXCEPTION WHEN insufficient_privilege THEN END'"
