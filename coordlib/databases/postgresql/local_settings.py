"""
Ending PostgreSQL's *local* settings, such as those of SET LOCAL, at a provisional commit.

A real COMMIT ends them, whereas *session* settings, such as those of a plain SET, outlast it. A branch commits only
after its vote, so the ORMs' adapters record each local setting's earlier value, and set it back themselves.

A *deferred trigger* is a constraint trigger that runs at the commit. The real commit runs it with the settings of that
moment, which may select a different tenant from the one under which the rows were written. The adapters refuse that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.sql.settings import UNKNOWN_SETTING
from coordlib.sql.statements import Impact, Statement

__all__ = ["IDENTITY_SETTINGS", "UNSAFE_TRIGGERS", "SettingChanges", "current_values_sql", "has_deferred_triggers_sql"]

IDENTITY_SETTINGS: Final = ("search_path", "role", "session_authorization")

_WRITTEN_TABLES: Final = "SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'"
UNSAFE_TRIGGERS: Final = (
    "the transaction has written to a table with deferred constraint triggers, which would run without the "
    "settings, such as the search path or role, that applied when the application committed. Make those triggers NOT "
    "DEFERRABLE"
)


def has_deferred_triggers_sql(impact: Impact) -> str:
    """Return an expression that is 'true' if statements with `impact` wrote to a table with deferred triggers."""
    column = "condeferrable" if Impact.SETS_CONSTRAINTS in impact else "condeferred"
    triggers = f"SELECT FROM pg_constraint WHERE contype = 't' AND {column}"
    # CASE usually avoids reading pg_locks.
    return f"CASE WHEN EXISTS ({triggers}) THEN (EXISTS ({triggers} AND conrelid IN ({_WRITTEN_TABLES})))::text END"


def current_values_sql(statement: Statement) -> list[str]:
    """Return an expression for each setting that `statement` changes, which selects its value as an SQL literal."""
    return [_current_value_sql(setting.name) for setting in statement.settings]


class SettingChanges:
    """
    The PostgreSQL settings that have been changed since the latest provisional commit.

    Attributes:
        is_uncertain: Whether it is unknown which values a real commit would leave.
        earlier_values: For each setting whose latest change is local, the value to restore, as an SQL literal.
    """

    def __init__(self) -> None:
        self.is_uncertain = False
        self.earlier_values: dict[str, str] = {}
        self._local_names: set[str] = set()
        self._session_names: set[str] = set()

    @property
    def may_select_tenant(self) -> bool:
        """Whether the search path, the role or one of the application's own variables has been changed."""
        return any(map(_may_select_tenant, self._local_names | self._session_names))

    @property
    def can_affect_triggers(self) -> bool:
        """Whether one of those, or the time zone, has a local value, which a deferred trigger must still see."""
        return any(_may_select_tenant(name) or name == "timezone" for name in self.earlier_values)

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

    def swap(self, select: Callable[[list[str]], list[str]]) -> None:
        """End the local settings with one query, and remember their values. A second call brings them back."""
        names = list(reversed(self.earlier_values))
        columns = []
        for name, restoration in zip(names, self.restorations(), strict=True):
            columns += [_current_value_sql(name), restoration]
        if columns:
            self.earlier_values = dict(zip(names, select(columns)[::2], strict=True))


def _current_value_sql(name: str) -> str:
    return f"quote_nullable(current_setting('{name}', true))"


def _may_select_tenant(name: str) -> bool:
    # PostgreSQL requires a dot in the name of an application's variable, as in `app.tenant`.
    return name in IDENTITY_SETTINGS or "." in name
