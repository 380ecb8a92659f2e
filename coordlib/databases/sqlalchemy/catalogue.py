"""
The declarations of the patches for SQLAlchemy, which the other modules of this package apply.

A patch's declaration gives the module, the target, the time at which it is applied (`when`), and the reason, which
appears in docs/reference/patches.md. `needs` lists further private names that coordlib relies on, and `argument_count`
is the number of arguments that the target must take. If an essential patch does not match the installed version,
coordlib raises `ConfigError`. See `coordlib.patches`.

The *owner* of a session is the transaction, if any, of the code that used the session last.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from coordlib.patches import Library, Patch, When

SQLALCHEMY: Final = Library("SQLAlchemy", "2.0 to 2.1")

# `_ConnectionFairy` is SQLAlchemy's proxy for a pooled connection. `unregistered` patches it.
_on_connection: Final = partial(Patch, SQLALCHEMY, "sqlalchemy.pool.base", when=When.TRANSACTION)
SQLALCHEMY_CURSOR: Final = _on_connection(
    "_ConnectionFairy.cursor", reason="Refuses a transaction's writes through an engine that is not registered."
)
SQLALCHEMY_SHORTCUTS: Final = _on_connection(
    "_ConnectionFairy.__getattr__",
    reason="Does the same for `execute()` and `commit()` on a raw connection.",
    argument_count=1,
)
SQLALCHEMY_DRIVER: Final = _on_connection(
    "_ConnectionFairy.driver_connection", reason="Keeps the driver's connection of such an engine from a transaction."
)
SQLALCHEMY_OLD_DRIVER: Final = _on_connection(
    "_ConnectionFairy.connection", reason="Does the same for its deprecated name.", is_essential=False
)

# The pool of a registered engine.
_on_pool: Final = partial(Patch, SQLALCHEMY, "sqlalchemy.pool.base", when=When.REGISTRATION)
SQLALCHEMY_CHECKOUT: Final = _on_pool(
    "Pool.connect", reason="Lends the connection of the current transaction.", argument_count=0
)
SQLALCHEMY_RECREATE: Final = _on_pool(
    "Pool.recreate",
    reason="Patches the new pool after `dispose()`. Listening for that event would slow down every query.",
)
SQLALCHEMY_CREATOR: Final = _on_pool(
    "Pool._creator", reason="Applies `connect_timeout` to the application's own `creator`.", needs=("_invoke_creator",)
)

# The dialect of a registered engine.
_on_dialect: Final = partial(Patch, SQLALCHEMY, "sqlalchemy.engine.default", when=When.REGISTRATION)
SQLALCHEMY_DIAL: Final = _on_dialect("DefaultDialect.connect", reason="Applies `connect_timeout` to the driver.")
SQLALCHEMY_PING: Final = _on_dialect("DefaultDialect.do_ping", reason="Applies `connect_timeout` to `pool_pre_ping`.")
SQLALCHEMY_OPTIONS: Final = _on_dialect(
    "DefaultDialect._set_connection_characteristics",
    reason="Keeps one session from changing the isolation level of a shared connection.",
    argument_count=2,
)
SQLALCHEMY_TWOPHASE: Final = _on_dialect(
    "DefaultDialect.do_begin_twophase",
    reason="Refuses `twophase=True`. Listening for that event would slow down every query.",
)

# Sessions, and the objects that they hold.
_on_session: Final = partial(Patch, SQLALCHEMY, "sqlalchemy.orm", when=When.REGISTRATION)
SESSION_BEGIN: Final = _on_session(
    "Session._autobegin_t", reason="Checks the session's owner before it adds, deletes or flushes an object."
)
SESSION_REMOVE: Final = Patch(
    SQLALCHEMY,
    "sqlalchemy.util",
    "ScopedRegistry.clear",
    When.CALLEE,
    "Lets a background task of Starlette find the scoped session that its request has removed.",
)
SESSION_CONNECTION: Final = _on_session(
    "Session.connection", reason="Checks the session's owner before it hands out its connection."
)
SESSION_EXECUTE: Final = _on_session(
    "Session._execute_internal",
    reason="Checks the session's owner before a query, and expires stale objects. `do_orm_execute` is much slower.",
)
SESSION_GET: Final = _on_session("Session._get_impl", reason="Does the same before `get()` returns a cached object.")
SESSION_MERGE: Final = _on_session("Session._merge", reason="Does the same before `merge()`.")
SESSION_DELETE: Final = _on_session(
    "Session.delete", reason="Records a deletion as the session's write, which a rollback would lose. It has no event."
)
SESSION_ROLLBACK: Final = _on_session(
    "Session.rollback", reason="Keeps one request from discarding the work of another."
)
SESSION_CLOSE: Final = _on_session(
    "Session._close_impl",
    reason="Does the same for `close()`, and leaves the session to its next user.",
    needs=("_expunge_states", "_update_impl"),
)
SESSION_CHANGE: Final = _on_session(
    "InstanceState._modified_event",
    reason="Checks the session's owner before one of its objects is changed.",
    needs=("_expire", "_deleted"),
)
