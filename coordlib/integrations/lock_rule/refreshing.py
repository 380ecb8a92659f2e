"""
Making a SQLAlchemy query under a lock return what the database has.

A session keeps one object for each row, and normally ignores the values of a row whose object it already has. Under a
lock, that would hide the previous holder's changes. An object is *old* if one of the caller's locks has been acquired
since it was loaded, or if it came from a stale read and the reads are now fresh. When a query meets an old object, we
expire its unchanged columns, and the row fills them in again.

Invariant: no column that was loaded is left expired, because an `AsyncSession` cannot load it when it is accessed.

The public means do not suffice. `populate_existing` discards changes and resets relationships, and no event reports
that a row or `get()` has met an existing object. Refreshing the whole session would make a loop over its objects, with
a lock for each, take quadratic time.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.holds import row_locks
from coordlib.api.locks.rows import stale_reads
from coordlib.databases.sqlalchemy.catalogue import SQLALCHEMY
from coordlib.errors import UsageError
from coordlib.patches import Function, PatchSet, When

# isort: split
from sqlalchemy import event, inspect, select
from sqlalchemy.orm import InstanceState, PassiveFlag, Session
from sqlalchemy.orm.attributes import instance_state

__all__ = ["PATCHES", "install"]

PATCHES: Final = PatchSet(SQLALCHEMY, When.LOCKS)
_patch: Final = partial(PATCHES.wrapper, is_essential=False)

# The objects that were loaded under each lock, and whether that read was stale.
_loaded_under: Final[WeakKeyDictionary[Acquisition, WeakKeyDictionary[InstanceState[Any], bool]]] = WeakKeyDictionary()


def install() -> None:
    PATCHES.install()
    event.listen(Session, "pending_to_persistent", lambda _, state: _note_load(state, _locks()), raw=True)


def _locks() -> list[Acquisition]:
    return row_locks(with_read_locks=True)


def _note_load(state: InstanceState[Any], locks: list[Acquisition]) -> None:
    for lock in locks:
        if lock not in _loaded_under:
            _loaded_under[lock] = WeakKeyDictionary()
        _loaded_under[lock][state] = lock in stale_reads


def _is_old(state: InstanceState[Any], locks: list[Acquisition]) -> bool:
    return any(lock not in _loaded_under or _loaded_under[lock].get(state) != (lock in stale_reads) for lock in locks)


def _columns_to_refresh(session: Session, state: InstanceState[Any]) -> list[str]:
    """Return the names of the loaded columns that the application has not changed."""
    mapper = state.mapper
    kept = list(mapper.primary_key)
    if mapper.version_id_col is not None and (state.modified or state.obj() in session.deleted):
        kept.append(mapper.version_id_col)  # the flush must check the version on which the change was based
    names = state.unmodified_intersection(state.dict) - {mapper.get_property_by_column(each).key for each in kept}
    return [
        column.key
        for column in mapper.column_attrs
        # Only the query that had `with_expression()` can compute a `query_expression()`.
        if column.key in names and ("query_expression", True) not in column.strategy_key
    ]


# -- rows


@_patch(
    "sqlalchemy.orm.loading", "_instance_processor", reason="Refreshes the old objects that a query meets under a lock."
)
def _wrap_processor(make_processor: Function) -> Function:
    """Wrap the function that each query calls for each entity, whose result turns a row into an object."""

    def make_refreshing_processor(
        entity: Any, mapper: Any, context: Any, result: Any, path: Any, adapter: Any, *arguments: Any, **options: Any
    ) -> Any:
        process = make_processor(entity, mapper, context, result, path, adapter, *arguments, **options)
        locks = _locks()
        if not locks:
            return process
        if state := options.get("refresh_state"):  # `refresh()`, or the access to an expired or deferred column
            if state.key is not None and not _columns_to_refresh(context.session, state):
                _note_load(state, locks)
            return process
        key_of = result._tuple_getter([adapter.columns[each] if adapter else each for each in mapper.primary_key])

        def process_and_refresh(row: Any) -> Any:
            key = mapper.identity_key_from_primary_key(key_of(row), identity_token=context.identity_token)
            existing = context.session.identity_map.get(key)
            if existing is not None and not context.populate_existing and _is_old(instance_state(existing), locks):
                return _refresh(existing, partial(process, row), context, result, locks)
            instance = process(row)
            if instance is not None and (existing is None or context.populate_existing):
                _note_load(instance_state(instance), locks)
            return instance

        return process_and_refresh

    return make_refreshing_processor


def _refresh(old: object, process_row: Callable[[], Any], context: Any, result: Any, locks: list[Acquisition]) -> Any:
    """Give an old object the values of its row, and return the result of `process_row`."""
    session = context.session
    state = instance_state(old)
    columns = _columns_to_refresh(session, state)
    mutables = {name: state.dict[name] for name in columns if not isinstance(state.dict[name], Hashable)}
    if columns:
        session.expire(old, columns)
    _note_load(state, locks)  # now, because the row may contain this object again, as a parent of its child
    instance = process_row()
    missing = [name for name in columns if name not in state.dict]  # deferred, or in the table of a subclass
    if missing:
        _refuse_during_stream(state, missing, result.context)
        with session.no_autoflush:
            session.refresh(old, missing)
    for name, value in mutables.items():
        with suppress(Exception):  # an array cannot be compared like this
            if value == state.dict[name]:
                state.dict[name] = value  # the application may have a reference to it, and change it in place
    return instance


def _refuse_during_stream(state: InstanceState[Any], missing: list[str], execution: Any) -> None:
    """Refuse a second query on a connection that is streaming rows from MySQL, whose driver would drop the rest."""
    if execution.dialect.name in ("mysql", "mariadb") and execution.execution_options.get("stream_results"):
        raise UsageError(
            f"this streaming query cannot refresh {state.class_.__name__}.{missing[0]}, which was loaded before the "
            "lock was acquired. Select that column too, or call session.expire_all() before the query"
        )


# -- objects that the session would return without a query


@_patch("sqlalchemy.orm", "Session._get_impl", reason="Makes `get()` under a lock query the row of an old object.")
def _wrap_get(get: Function) -> Function:
    def get_and_refresh(session: Session, /, *arguments: Any, **options: Any) -> Any:
        instance = get(session, *arguments, **options)
        locks = _locks()
        if instance is None or not locks or not _is_old(instance_state(instance), locks):
            return instance
        return _select_again(session, instance_state(instance), **options)

    return get_and_refresh


@_patch("sqlalchemy.orm", "Session._identity_lookup", reason="Does the same for the lazy load of a many-to-one.")
def _wrap_lookup(look_up: Function) -> Function:
    def look_up_and_refresh(session: Session, /, *arguments: Any, **options: Any) -> Any:
        instance = look_up(session, *arguments, **options)
        may_query = PassiveFlag.SQL_OK | PassiveFlag.RELATED_OBJECT_OK  # not so in a flush, or for a backref
        if options.get("lazy_loaded_from") is None or options.get("passive", 0) & may_query != may_query:
            return instance
        state = inspect(instance, raiseerr=False)  # the result may also be None or a status
        if state is None or not _is_old(state, _locks()) or not _can_query(state):
            return instance
        # After the holder's commit, the query would need a new connection, and the lock's waiters may have them all.
        if not session.in_transaction() and not _is_old(options["lazy_loaded_from"], _locks()):
            return instance
        return _select_again(session, state)

    return look_up_and_refresh


def _can_query(state: InstanceState[Any]) -> bool:
    """Return False in an attribute access that is not awaited, if the object belongs to an `AsyncSession`."""
    if state.async_session is None:
        return True
    return type(sys.modules["greenlet"].getcurrent()).__module__.startswith("sqlalchemy.")


def _select_again(
    session: Session,
    state: InstanceState[Any],
    *,
    options: Sequence[Any] | None = None,
    execution_options: Any = None,
    bind_arguments: Any = None,
    **_: object,
) -> Any:
    """Refresh an old object, and return it, or None if its row is gone. Like the lookup, this does not flush."""
    mapper = state.mapper
    conditions = [column == value for column, value in zip(mapper.primary_key, state.identity or (), strict=True)]
    query = select(mapper).where(*conditions).options(*options or ())
    execution_options = {**(execution_options or {}), "identity_token": state.identity_token}
    with session.no_autoflush:
        rows = session.scalars(query, execution_options=execution_options, bind_arguments=bind_arguments)
        return rows.unique().one_or_none()
