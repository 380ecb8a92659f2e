"""
Ending PostgreSQL's *local* settings, such as those of SET LOCAL, at a provisional commit.

A real COMMIT ends them, whereas *session* settings, such as those of a plain SET, outlast it. A branch commits only
after its vote, so the ORMs' adapters record each local setting's earlier value, and set it back themselves.

A *hidden* setting is one that a stored function or a DO block may have changed. PostgreSQL cannot list an application's
variables, nor say whether a value is local, so we read the source of the functions that were called. A hidden local
setting has no recorded earlier value. If it may select a tenant, the adapters refuse any statement after its commit.

A *deferred trigger* is a constraint trigger that runs at the commit. The real commit runs it with the settings of that
moment, which may select a different tenant from the one under which the rows were written. The adapters refuse that.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Final

from coordlib.sql.routines import CONSTRAINTS, NO_CODE, Code, read_code
from coordlib.sql.settings import UNKNOWN_SETTING, Assignment
from coordlib.sql.statements import Impact, Statement

__all__ = [
    "IDENTITY_SETTINGS",
    "UNSAFE_TRIGGERS",
    "SettingChanges",
    "StoredFunctions",
    "affects_tenant",
    "current_value_sql",
    "current_values_sql",
    "has_deferred_triggers_sql",
]

Select = Callable[[list[str]], list[str]]
"""A function that selects one row of expressions on the branch's connection."""

IDENTITY_SETTINGS: Final = ("search_path", "role", "session_authorization")

_WRITTEN_TABLES: Final = "SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'"
UNSAFE_TRIGGERS: Final = (
    "the transaction has written to a table with deferred constraint triggers, which would run without the "
    "settings, such as the search path or role, that applied when the application committed. Make those triggers NOT "
    "DEFERRABLE"
)


# The bodies of the functions with a name, as a JSON array. Lower ids belong to PostgreSQL's own functions, and a body
# in standard SQL has no `prosrc`.
_SOURCES: Final = (
    "(SELECT coalesce(json_agg(CASE prosrc WHEN '' THEN pg_get_functiondef(p.oid) ELSE prosrc END), '[]')::text "
    "FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace "
    "WHERE p.oid >= 16384 AND proname = {name}::name AND ({schema} IN ('', 'pg_temp') OR nspname = {schema}::name))"
)
_COLUMNS_MAX: Final = 1000  # PostgreSQL allows 1,664 in a query


def has_deferred_triggers_sql(impact: Impact) -> str:
    """
    Return an expression that is 'true' if statements with `impact` wrote to a table with deferred triggers.

    It is NULL if the database has no such triggers at all.
    """
    column = "condeferrable" if Impact.SETS_CONSTRAINTS in impact else "condeferred"
    triggers = f"SELECT FROM pg_constraint WHERE contype = 't' AND {column}"
    # CASE usually avoids reading pg_locks.
    return f"CASE WHEN EXISTS ({triggers}) THEN (EXISTS ({triggers} AND conrelid IN ({_WRITTEN_TABLES})))::text END"


def current_values_sql(statement: Statement) -> list[str]:
    """Return an expression for each setting that `statement` changes, which selects its value as an SQL literal."""
    return [current_value_sql(setting.name) for setting in statement.settings]


class StoredFunctions:
    """
    The stored functions that one branch has called. Each is read from the server once.

    A name without a schema stands for the functions of that name in every schema, because the search path may have
    changed since the call.

    Attributes:
        settings: All settings that the code given to `settings_of` may have changed.
    """

    def __init__(self, select: Select) -> None:
        self.settings: set[Assignment] = set()
        self._select = select
        self._code: dict[str, Code] = {}

    @property
    def impact(self) -> Impact:
        """`SETS_CONSTRAINTS` if that code may have deferred a trigger."""
        return Impact.SETS_CONSTRAINTS if CONSTRAINTS in self.settings else Impact.NONE

    def settings_of(self, code: Code) -> frozenset[Assignment]:
        """Return the settings that `code` may change, directly or through any number of calls. This may run queries."""
        visited: set[str] = set()
        while names := sorted(code.calls - visited)[:_COLUMNS_MAX]:
            self._read([name for name in names if name not in self._code])
            visited.update(names)
            for name in names:
                code = code.union(self._code[name])
        self.settings |= code.settings
        return code.settings

    def _read(self, names: list[str]) -> None:
        if not names:
            return
        for name, sources in zip(names, self._select([_sources_sql(name) for name in names]), strict=True):
            code = NO_CODE
            for source in json.loads(sources):
                code = code.union(read_code(source))
            self._code[name] = code


class SettingChanges:
    """
    The PostgreSQL settings that have been changed since the latest provisional commit.

    Attributes:
        is_uncertain: Whether it is unknown which values a real commit would leave.
        earlier_values: For each setting whose latest change is local, the value to restore, as an SQL literal.
        hidden: The hidden settings that `find_hidden` has found, if they matter to `affects_tenant`.
    """

    def __init__(self) -> None:
        self.is_uncertain = False
        self.earlier_values: dict[str, str] = {}
        self.hidden: set[Assignment] = set()
        self._unread_code = NO_CODE
        self._local_names: set[str] = set()
        self._session_names: set[str] = set()

    @property
    def may_select_tenant(self) -> bool:
        """Whether the search path, the role or one of the application's own variables has been changed."""
        return any(map(_may_select_tenant, self._local_names | self._session_names))

    @property
    def can_affect_triggers(self) -> bool:
        """Whether one of those, or the time zone, has a local value, which a deferred trigger must still see."""
        return any(map(affects_tenant, self.earlier_values))

    @property
    def hidden_local_names(self) -> set[str]:
        """The names of those `hidden` settings that a real commit would end."""
        return {name for name, is_local in self.hidden if is_local}

    def note_code(self, statement: Statement) -> None:
        """Record the stored code that `statement` is about to run, for `find_hidden`."""
        self._unread_code = self._unread_code.union(statement.code)

    def find_hidden(self, functions: StoredFunctions) -> None:
        """Bring `hidden` up to date. This runs a query only if a function was called for the first time."""
        if self._unread_code != NO_CODE:
            settings = functions.settings_of(self._unread_code)
            self.hidden.update(setting for setting in settings if affects_tenant(setting.name))
            self._unread_code = NO_CODE
        # A restoration would undo a value that the code has set for the session.
        for name, is_local in self.hidden:
            if not is_local and (name in self.earlier_values or (name == UNKNOWN_SETTING and self.can_affect_triggers)):
                self.is_uncertain = True

    def note(self, statement: Statement, current_values: list[str]) -> None:
        """Record the settings that `statement` is about to change, given their current values as SQL literals."""
        for (name, is_local), value in zip(statement.settings, current_values, strict=True):
            is_both_local_and_session = (name, not is_local) in statement.settings
            if name == UNKNOWN_SETTING or is_both_local_and_session:
                self.is_uncertain = True
            if is_local:
                self._local_names.add(name)
                self.earlier_values.setdefault(name, value)
            else:
                self._session_names.add(name)
                self.earlier_values.pop(name, None)  # the new value outlasts the commit

    def note_partial_rollback(self) -> None:
        """Record a rollback to one of the application's own savepoints, which may undo any of the changes."""
        # If a setting was changed both locally and for the session, we cannot tell which of the changes remain.
        if not self._local_names.isdisjoint(self._session_names):
            self.is_uncertain = True

    def restorations(self) -> list[str]:
        """Return the function calls that end the local settings."""
        return [f"set_config('{name}', {value}, true)" for name, value in reversed(self.earlier_values.items())]

    def swap(self, select: Select) -> None:
        """End the local settings with one query, and remember their values. A second call brings them back."""
        names = list(reversed(self.earlier_values))
        columns = []
        for name, restoration in zip(names, self.restorations(), strict=True):
            columns += [current_value_sql(name), restoration]
        if columns:
            self.earlier_values = dict(zip(names, select(columns)[::2], strict=True))


def current_value_sql(name: str) -> str:
    return f"quote_nullable(current_setting('{name}', true))"


def affects_tenant(name: str) -> bool:
    """Return True if a setting may select a tenant or is the time zone, or if its name is not known."""
    return _may_select_tenant(name) or name in ("timezone", UNKNOWN_SETTING)


def _sources_sql(qualified_name: str) -> str:
    qualifiers, _, name = qualified_name.rpartition(".")
    _, _, schema = qualifiers.rpartition(".")  # the name of the database may come first
    return _SOURCES.format(name=_literal(name), schema=_literal(schema))


def _literal(text: str) -> str:
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def _may_select_tenant(name: str) -> bool:
    # PostgreSQL requires a dot in the name of an application's variable, as in `app.tenant`.
    return name in IDENTITY_SETTINGS or "." in name
