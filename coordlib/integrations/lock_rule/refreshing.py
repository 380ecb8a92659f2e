"""
Making a SQLAlchemy query under a lock return what the database has.

A session keeps one object for each row, and normally ignores the values of a row whose object it already has. Under a
lock, that would hide the previous holder's changes. An object is *old* if one of the caller's locks has been acquired
since it was loaded, or if it came from a stale read and the reads are now fresh. When a query meets an old object, we
expire its unchanged columns, and the row fills them in again. One further query fetches the columns that the rows lack.

Invariant: no column that was loaded is left expired, because an `AsyncSession` cannot load it when it is accessed.

The public means do not suffice. `populate_existing` discards changes and resets relationships, and no event reports
that a row or `get()` has met an existing object. Refreshing the whole session would make a loop over its objects, with
a lock for each, take quadratic time.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import Any, Final, NamedTuple

from coordlib.api.locks.holds import row_locks
from coordlib.api.locks.rows import stale_reads
from coordlib.databases.sqlalchemy.catalogue import SQLALCHEMY
from coordlib.errors import UsageError
from coordlib.integrations.lock_rule import connections, containers
from coordlib.patches import Function, PatchSet, When

# isort: split
from sqlalchemy import event, inspect, select, tuple_
from sqlalchemy.orm import InstanceState, Mapper, PassiveFlag, Session, lazyload, undefer, with_polymorphic
from sqlalchemy.orm.attributes import instance_state

__all__ = ["PATCHES", "install"]

PATCHES: Final = PatchSet(SQLALCHEMY, When.LOCKS)
_patch: Final = partial(PATCHES.wrapper, is_essential=False)

PARAMETERS_MAX: Final = 10_000
"""The maximum number of key values in one further query, which is below the limits of the drivers."""

_LOADED: Final = "coordlib_freshness"  # the attribute of an `InstanceState` that has the `_Freshness` of its last load


class _Freshness(NamedTuple):
    """The `granted_moment` of the newest lock around a read, and whether that read is stale."""

    moment: int
    is_stale: bool


def install() -> None:
    PATCHES.install()
    event.listen(Session, "after_flush", containers.note_flush)
    event.listen(Session, "pending_to_persistent", lambda _, state: setattr(state, _LOADED, _freshness()), raw=True)


def _freshness() -> _Freshness | None:
    """Return the freshness of what the caller reads now, or None outside locks."""
    locks = row_locks(with_read_locks=True)
    if not locks:
        return None
    is_stale = bool(stale_reads) and any(lock in stale_reads for lock in locks)
    return _Freshness(max(lock.granted_moment for lock in locks), is_stale)


def _is_old(state: InstanceState[Any], now: _Freshness | None) -> bool:
    loaded = getattr(state, _LOADED, None)
    return now is not None and (loaded is None or loaded.moment < now.moment or loaded.is_stale != now.is_stale)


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
        if names := containers.columns_of(mapper):
            process = partial(_process_and_copy, process, names)
        now = _freshness()
        if now is None:
            return process
        if state := options.get("refresh_state"):  # `refresh()`, or the access to an expired or deferred column
            if state.key is not None and not _columns_to_refresh(context.session, state):
                setattr(state, _LOADED, now)
            return process
        key_of = result._tuple_getter([adapter.columns[each] if adapter else each for each in mapper.primary_key])

        def process_and_refresh(row: Any) -> Any:
            key = mapper.identity_key_from_primary_key(key_of(row), identity_token=context.identity_token)
            existing = context.session.identity_map.get(key)
            if existing is not None and not context.populate_existing and _is_old(instance_state(existing), now):
                context.post_load_paths.setdefault(_Refresh, _Refresh(result.context)).expire(context.session, existing)
                setattr(instance_state(existing), _LOADED, now)  # first, as the row may contain this object again
            instance = process(row)
            if instance is not None and (existing is None or context.populate_existing):
                setattr(instance_state(instance), _LOADED, now)
            return instance

        return process_and_refresh

    return make_refreshing_processor


def _process_and_copy(process: Function, names: list[str], row: Any) -> Any:
    instance = process(row)
    if instance is not None:
        containers.note_load(instance_state(instance), names)
    return instance


class _Refresh:
    """The old objects that a query is refreshing. SQLAlchemy calls `invoke` before it returns the results."""

    def __init__(self, execution: Any) -> None:
        self._execution = execution
        self._expired: list[tuple[object, list[str], dict[str, containers.Container]]] = []

    def expire(self, session: Session, instance: object) -> None:
        state = instance_state(instance)
        if columns := _columns_to_refresh(session, state):
            self._expired.append((instance, columns, containers.find(state, columns)))
            session.expire(instance, columns)

    def invoke(self, context: Any, path: object) -> None:
        expired = self._expired
        self._expired = []
        incomplete: dict[Mapper[Any], dict[InstanceState[Any], list[str]]] = {}
        for instance, columns, _ in expired:
            state = instance_state(instance)
            if missing := [name for name in columns if name not in state.dict]:  # deferred, or in a subclass's table
                _refuse_during_stream(state, missing, self._execution)
                incomplete.setdefault(state.mapper.base_mapper, {})[state] = missing
        with context.session.no_autoflush:
            for base, missing_by_state in incomplete.items():
                _load_columns(context.session, base, missing_by_state)
        errors = [containers.merge(instance_state(instance), earlier) for instance, _, earlier in expired if earlier]
        for error in filter(None, errors):
            raise error


def _load_columns(session: Session, base: Mapper[Any], missing: dict[InstanceState[Any], list[str]]) -> None:
    """Load the missing columns of objects whose classes are derived from `base`."""
    if len(missing) > 1 and not any(state.mapper.concrete or state.identity_token for state in missing):
        entity = with_polymorphic(base, {state.class_ for state in missing})
        query = select(entity).options(lazyload("*"))
        for column in {state.mapper.attrs[name] for state, names in missing.items() for name in names}:
            parent = entity if column.parent is base else getattr(entity, column.parent.class_.__name__)
            query = query.options(undefer(getattr(parent, column.key)))
        for states in batched(missing, PARAMETERS_MAX // len(base.primary_key), strict=False):
            session.execute(query.where(tuple_(*base.primary_key).in_([state.identity for state in states]))).all()
    for state, names in missing.items():
        if not state.dict.keys() >= set(names):  # a global filter may have hidden the row from that query
            session.refresh(state.obj(), names)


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
        if instance is None or not _is_old(instance_state(instance), _freshness()):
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
        if state is None or not _is_old(state, _freshness()):
            return instance
        if state.async_session is not None and not connections.is_awaited():
            return instance
        # After the holder's commit, the query would need a new connection, and the lock's waiters may have them all.
        if not session.in_transaction() and not _is_old(options["lazy_loaded_from"], _freshness()):
            return instance
        return _select_again(session, state)

    return look_up_and_refresh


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
