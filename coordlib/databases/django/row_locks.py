"""The setting `COORDLIB_LOCKED_TABLES`, and its execute wrapper. The rules are in `coordlib.databases.row_locks`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from coordlib.databases.django.internals import Connection
from coordlib.databases.row_locks import LockedTables, Parent, check_isolation, current_block
from coordlib.errors import ConfigError, UsageError
from coordlib.frameworks import independent_aliases
from coordlib.sql.lexer import Dialect

# isort: split
from django import db
from django.apps import apps
from django.db.backends.signals import connection_created
from django.db.models.signals import post_init, pre_save

__all__ = ["lock_tables"]

_tables: dict[str, LockedTables] = {}  # by alias
_lockable: set[str] = set()  # any other alias may be a replica


def lock_tables(names: object, aliases: Sequence[str]) -> None:
    """Lock the tables `names` in the databases `aliases` from now on. Raise `ConfigError` if that would not work."""
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise ConfigError(f'COORDLIB_LOCKED_TABLES must be a list of tables like ["shop_item"]; got {names!r}')
    if not names:
        _tables.clear()
        _lockable.clear()
        return
    metas = [_meta_of(name) for name in names]
    keys = {_table_of(meta): _keys_of(meta) for meta in metas}
    ancestors = [model._meta for meta in metas for model in meta.get_parent_list()]
    parents = {_table_of(meta): _parents_of(meta) for meta in (*metas, *ancestors)}
    lockable = [each for each in aliases if Connection.peek(each).wrapper.vendor in ("postgresql", "mysql")]
    if not lockable:
        raise ConfigError("COORDLIB_LOCKED_TABLES needs a registered database in PostgreSQL, MySQL or MariaDB")
    for alias in lockable:
        level = db.connections.settings[alias]["OPTIONS"].get("isolation_level")
        if isinstance(name := getattr(level, "name", level), str):  # otherwise the first lock asks the server
            check_isolation(name)
    _lockable.update(lockable)
    _tables.update(dict.fromkeys(db.connections.settings, LockedTables(keys, parents)))
    connection_created.connect(_add_wrapper)
    for alias in _tables:
        _add_wrapper(Connection.peek(alias).wrapper)  # it may already be open
    for model in _all_models():
        if _tables_of(model) & keys.keys():
            post_init.connect(_note_object, model)
            pre_save.connect(_check_object, model)


def _all_models() -> list[Any]:
    # `get_models()` would leave out a model whose app_label is not an installed application.
    return [model for app in apps.all_models.values() for model in app.values()]


def _tables_of(model: Any) -> set[str]:
    return {_table_of(each._meta) for each in (model, *model._meta.get_parent_list())}


def _meta_of(table: str) -> Any:
    models = [each._meta for each in _all_models() if not each._meta.proxy]
    if (meta := next((each for each in models if each.db_table == table), None)) is None:
        similar = [each.db_table for each in models if table.lower().rpartition(".")[2] == each.model_name]
        raise ConfigError(
            f"COORDLIB_LOCKED_TABLES names {table!r}, which is not the db_table of any model"
            + "".join(f". Did you mean {each!r}?" for each in similar[:1])
        )
    return meta


def _table_of(meta: Any) -> str:
    return str(meta.db_table).rpartition(".")[2].strip('"')


def _parents_of(meta: Any) -> list[Parent]:
    schema = meta.db_table.rpartition(".")[0]
    return [
        Parent(_table_of(model._meta), {link.target_field.column: link.column})
        for model, link in meta.parents.items()
        if model._meta.db_table != meta.db_table and model._meta.db_table.rpartition(".")[0] == schema
    ]


def _keys_of(meta: Any) -> list[tuple[str, ...]]:
    keys = [
        [field.name for field in getattr(meta.pk, "fields", [meta.pk])],  # a CompositePrimaryKey has several
        *([field.name] for field in meta.local_concrete_fields if field.unique and not field.primary_key),
        *meta.unique_together,
        *(constraint.fields for constraint in meta.total_unique_constraints),
    ]
    return [tuple(meta.get_field(name).column for name in key) for key in keys]


def _add_wrapper(connection: Any, **_: object) -> None:
    if _lock_and_execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _lock_and_execute)  # the application removes its own from the end


def _lock_and_execute(execute: Callable[..., Any], sql: object, parameters: Any, many: bool, context: Any) -> Any:
    block = current_block.get()
    wrapper = context["connection"]
    tables = None if wrapper.alias in independent_aliases else _tables.get(wrapper.alias)
    if block is not None and tables is not None and isinstance(sql, str):
        if many and isinstance(parameters, Iterator):
            parameters = list(parameters)  # both the locks and the statement may need them
        tables.before(block, _OrmConnection(Connection.of(wrapper)), sql, parameters, is_many=many)
    return execute(sql, parameters, many, context)


def _note_object(sender: Any, instance: Any, **_: object) -> None:
    block = current_block.get()
    if block is not None and block.last_unlocked and block.last_unlocked & _tables_of(sender):
        block.unlocked_objects[id(instance)] = instance


def _check_object(sender: Any, instance: Any, using: str, **_: object) -> None:
    """
    Refuse to save an object that a view without `atomic()` has loaded.

    The check of statements is not enough, because a model's own `save()` may open a transaction and read the row again
    to validate it. Those statements look like a correct update, although the object keeps its old values.
    """
    block = current_block.get()
    if block is None or not block.is_locking or id(instance) not in block.unlocked_objects:
        return
    if instance._state.adding or instance.pk is None:
        del block.unlocked_objects[id(instance)]
    elif block.unlocked.isdisjoint(_tables_of(sender)) and not db.connections.settings[using]["ATOMIC_REQUESTS"]:
        raise UsageError(
            f"this {sender.__name__} was read in autocommit mode or from a replica, where a row cannot stay locked, so "
            "saving it could erase another request's change. Load it in the atomic() block or the transaction that "
            "saves it, with get() rather than refresh_from_db(). This is required for locked tables"
        )


class _OrmConnection(NamedTuple):
    connection: Connection
    has_numbered_parameters: bool = False

    @property
    def dialect(self) -> Dialect:
        return Dialect.named(self.connection.wrapper.vendor)

    @property
    def is_mariadb(self) -> bool:
        return bool(self.connection.wrapper.mysql_is_mariadb)

    @property
    def transaction(self) -> object | None:
        return self.connection.transaction if self.connection.wrapper.alias in _lockable else None

    @property
    def is_distributed(self) -> bool:
        return self.connection.owner is not None

    def lock(self, table: str, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        with self.connection.wrapper.cursor() as cursor:
            cursor.execute(sql, parameters)
            if not self.is_distributed:
                self.connection.locked_table = table
            return list(cursor.fetchall())
