"""
The setting `COORDLIB_LOCKED_TABLES`, which makes Django lock rows before the application reads them by key.

That prevents lost updates in code that reads a row, changes it and saves it. It applies in a locking block. A read in
autocommit mode or from a replica cannot keep a lock. The block records it as an *unlocked read*, so that a write which
may depend on it can be refused.

`coordlib.databases.row_locks` implements those rules for any ORM, and this module connects it to Django:

* `lock_tables`, which `register_databases` calls, reads the tables' keys from the models' `_meta`.
* `_lock_and_execute` is an execute wrapper on each connection, which applies the rules to every statement.
* The signal handlers `_note_object` and `_check_object` refuse to save an object that an unlocked read has loaded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from coordlib.databases.django.internals import Connection
from coordlib.databases.locking_queries import check_isolation
from coordlib.databases.row_locks import LockedTables, Parent, current_block
from coordlib.errors import ConfigError, UsageError
from coordlib.frameworks import independent_aliases
from coordlib.sql.lexer import Dialect

# isort: split
from django import db
from django.apps import apps
from django.db.backends.signals import connection_created
from django.db.models.signals import post_init, pre_save

__all__ = ["lock_tables"]

# The locked tables by alias. Every alias has an entry, so that reads from a replica are noticed too.
_tables: dict[str, LockedTables] = {}
_lockable: set[str] = set()  # the aliases in which rows are locked; any other may be a replica


def lock_tables(names: object, aliases: Sequence[str]) -> None:
    """Lock the tables `names` in the databases `aliases` from now on. Raise `ConfigError` if that would not work."""
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise ConfigError(f'COORDLIB_LOCKED_TABLES must be a list of tables like ["shop_item"]; got {names!r}')
    if not names:
        _tables.clear()
        _lockable.clear()
        return
    metas = [_meta_of(name) for name in names]
    lockable = _lockable_aliases(aliases)

    tables = _describe_tables(metas)
    _lockable.update(lockable)
    for alias in db.connections.settings:
        _tables[alias] = tables  # the models are the same in every database
    connection_created.connect(_add_execute_wrapper)
    for alias in _tables:
        _add_execute_wrapper(Connection.peek(alias).wrapper)  # it may already be open
    for model in _all_models():
        if _tables_of(model) & tables.keys.keys():
            post_init.connect(_note_object, model)
            pre_save.connect(_check_object, model)


def _describe_tables(metas: list[Any]) -> LockedTables:
    """Collect the keys of the models with these `_meta` objects, and the tables that they inherit from."""
    keys = {_table_of(meta): _keys_of(meta) for meta in metas}
    ancestors: list[Any] = []
    for meta in metas:
        ancestors.extend(model._meta for model in meta.get_parent_list())
    parents = {_table_of(meta): _parents_of(meta) for meta in (*metas, *ancestors)}
    return LockedTables(keys, parents)


def _lockable_aliases(aliases: Sequence[str]) -> list[str]:
    """Return the aliases that have row locks. Raise `ConfigError` if none does, or an isolation level is unsuitable."""
    lockable = [alias for alias in aliases if Connection.peek(alias).wrapper.vendor in ("postgresql", "mysql")]
    if not lockable:
        raise ConfigError("COORDLIB_LOCKED_TABLES needs a registered database in PostgreSQL, MySQL or MariaDB")
    for alias in lockable:
        level = db.connections.settings[alias]["OPTIONS"].get("isolation_level")
        level_name = getattr(level, "name", level)  # it is an enum for PostgreSQL, and a string for MySQL
        # If the settings name no level, the server's default applies, and each locking query checks that instead.
        if isinstance(level_name, str):
            check_isolation(level_name)
    return lockable


def _all_models() -> list[Any]:
    # `get_models()` would leave out a model whose app_label is not an installed application.
    models: list[Any] = []
    for app_models in apps.all_models.values():
        models.extend(app_models.values())
    return models


def _tables_of(model: Any) -> set[str]:
    """Return the tables of `model` and of the models that it inherits from."""
    lineage = (model, *model._meta.get_parent_list())
    return {_table_of(each._meta) for each in lineage}


def _meta_of(table: str) -> Any:
    """Return the `_meta` of the model whose `db_table` is `table`. Raise `ConfigError` if there is none."""
    metas = [model._meta for model in _all_models() if not model._meta.proxy]
    for meta in metas:
        if meta.db_table == table:
            return meta
    message = f"COORDLIB_LOCKED_TABLES names {table!r}, which is not the db_table of any model"
    _, _, model_name = table.lower().rpartition(".")  # the setting may have a model's label, such as "shop.Item"
    similar = [meta.db_table for meta in metas if meta.model_name == model_name]
    if similar:
        message += f". Did you mean {similar[0]!r}?"
    raise ConfigError(message)


def _table_of(meta: Any) -> str:
    """Return the name of a model's table, without its schema and its quotes."""
    _, _, table = str(meta.db_table).rpartition(".")
    return table.strip('"')


def _schema_of(meta: Any) -> str:
    schema, _, _ = str(meta.db_table).rpartition(".")
    return schema


def _parents_of(meta: Any) -> list[Parent]:
    """Return the other tables in the same schema that a model directly inherits from."""
    return [
        Parent(_table_of(model._meta), {link.target_field.column: link.column})
        for model, link in meta.parents.items()
        if model._meta.db_table != meta.db_table and _schema_of(model._meta) == _schema_of(meta)
    ]


def _keys_of(meta: Any) -> list[tuple[str, ...]]:
    """Return the columns of a model's primary key, and then those of its other unique keys."""
    keys = [
        [field.name for field in meta.pk_fields],  # a CompositePrimaryKey has several
        *([field.name] for field in meta.local_concrete_fields if field.unique and not field.primary_key),
        *meta.unique_together,
        *(constraint.fields for constraint in meta.total_unique_constraints),
    ]
    return [tuple(meta.get_field(name).column for name in key) for key in keys]


def _add_execute_wrapper(connection: Any, **_: object) -> None:
    if _lock_and_execute not in connection.execute_wrappers:
        # Insert at the front, because Django's `execute_wrapper()` block removes the last wrapper when it ends.
        connection.execute_wrappers.insert(0, _lock_and_execute)


def _lock_and_execute(execute: Callable[..., Any], sql: object, parameters: Any, many: bool, context: Any) -> Any:
    """Execute a statement. In a locking block, first lock the rows that it reads by key, or refuse an unsafe write."""
    block = current_block.get()
    django_connection = context["connection"]
    alias = django_connection.alias
    tables = None if alias in independent_aliases else _tables.get(alias)
    if block is not None and tables is not None and isinstance(sql, str):
        if many and isinstance(parameters, Iterator):
            parameters = list(parameters)  # both the locks and the statement may need them
        connection = _OrmConnection(Connection.of(django_connection))
        tables.before_statement(block, connection, sql, parameters, is_many=many)
    return execute(sql, parameters, many, context)


def _note_object(sender: Any, instance: Any, **_: object) -> None:
    """Remember a model instance for `_check_object` if the latest statement was an unlocked read of its table."""
    block = current_block.get()
    if block is not None and block.last_unlocked_tables and block.last_unlocked_tables & _tables_of(sender):
        block.unlocked_objects[id(instance)] = instance


def _check_object(sender: Any, instance: Any, using: str, **_: object) -> None:
    """
    Refuse to save an object that an unlocked read has loaded, as happens in a view without `atomic()`.

    Checking the statements is not enough, because a model's own `save()` may open a transaction and read the row again
    to validate it. Those statements look like a correct update, although the object keeps its old values::

        item = Item.objects.get(pk=7)   # adds the table to `unlocked_tables`, and the object to `unlocked_objects`
        with atomic():
            Item.objects.get(pk=7)      # takes the lock, and removes the table from `unlocked_tables`
            item.save()                 # refused here, because the object is still in `unlocked_objects`
    """
    block = current_block.get()
    if block is None or not block.is_locking or id(instance) not in block.unlocked_objects:
        return
    if instance._state.adding or instance.pk is None:
        del block.unlocked_objects[id(instance)]  # saving it inserts a new row, which erases nothing
        return
    if block.unlocked_tables & _tables_of(sender):
        return  # the table has not been read again with a lock, so `_lock_and_execute` will refuse the UPDATE itself
    if db.connections.settings[using]["ATOMIC_REQUESTS"]:
        # A middleware may have loaded the object, and the view must be able to refresh it and save it. We cannot tell
        # whether it has, so this lets a stale object through if the view has read the table again in another way.
        return
    raise UsageError(
        f"this {sender.__name__} was read in autocommit mode or from a replica, where a row cannot stay locked, so "
        "saving it could erase another request's change. Load it in the atomic() block or the transaction that "
        "saves it, with get() rather than refresh_from_db(). This is required for locked tables"
    )


class _OrmConnection(NamedTuple):
    """The implementation of `coordlib.databases.locking_queries.OrmConnection` for Django."""

    connection: Connection  # its `wrapper` is Django's own connection, a `DatabaseWrapper`
    has_numbered_parameters: bool = False

    @property
    def dialect(self) -> Dialect:
        return Dialect.named(self.connection.wrapper.vendor)

    @property
    def is_mariadb(self) -> bool:
        return bool(self.connection.wrapper.mysql_is_mariadb)

    @property
    def transaction(self) -> object | None:
        """The current database transaction, or None where no lock can be kept: in autocommit mode, or on a replica."""
        return self.connection.transaction if self.connection.wrapper.alias in _lockable else None

    @property
    def is_distributed(self) -> bool:
        return self.connection.owner is not None

    def lock(self, table: str, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        with self.connection.wrapper.cursor() as cursor:
            cursor.execute(sql, parameters)
            if not self.is_distributed:
                # These locks keep a later distributed transaction from using the connection. Remember the table, so
                # that the error from `explain_earlier_lock` can name it.
                self.connection.locked_table = table
            return list(cursor.fetchall())
