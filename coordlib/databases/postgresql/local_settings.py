"""
Ending PostgreSQL's *local* settings, such as those of SET LOCAL, at a provisional commit.

A real COMMIT ends them, whereas *session* settings, such as those of a plain SET, outlast it. A branch commits only
after its vote, so the ORMs' adapters record each local setting's earlier value, and set it back themselves.

A *hidden* setting is one that a stored function or a DO block may change. PostgreSQL cannot list an application's
variables, nor say whether a value is local, so we read the source of each function before it is called. A hidden local
setting is then restored like any other. The adapters refuse a statement after the commit if its name is computed, or if
it has changed and the code may also have set it for the session.

Only the search path, the role, the time zone and custom variables are restored, so a hidden `work_mem` lasts until the
end of the transaction.

The source is read before a function's first call in a transaction, which costs one query for each level of nested
calls. A function name without a schema matches the functions of that name in every schema. If the code may change a
setting, reading the value before and after costs up to three more queries for each block.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from coordlib.sql.settings import UNKNOWN_SETTING, Assignment
from coordlib.sql.statements import Statement

__all__ = [
    "IDENTITY_SETTINGS",
    "Select",
    "SettingChanges",
    "affects_tenant",
    "current_value_sql",
    "current_values_sql",
    "read_changed",
]

Select = Callable[[list[str]], list[str]]
"""A function that selects one row of expressions on the branch's connection."""

IDENTITY_SETTINGS: Final = ("search_path", "role", "session_authorization")

_ADMINISTRATIVE_MODULES: Final = ("auto_explain.", "pg_stat_statements.", "pgaudit.", "plpgsql.")
"""Their settings select no tenant, and an ordinary role could not restore them after a privileged function."""


def read_changed(select: Select, values: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Given pairs of a setting's name and an SQL literal, return the present values of those that differ from it."""
    pairs = list(values)
    if not pairs:
        return {}
    current_values = select([current_value_sql(name) for name, _ in pairs])
    return {
        name: current
        for (name, value), current in zip(pairs, current_values, strict=True)
        if current != value and {current, value} != {"NULL", "''"}  # a variable is empty after its reset
    }


def current_values_sql(statement: Statement) -> list[str]:
    """Return an expression for each setting that `statement` changes, which selects its value as an SQL literal."""
    return [current_value_sql(setting.name) for setting in statement.settings]


class SettingChanges:
    """
    The PostgreSQL settings that have been changed since the latest provisional commit.

    Attributes:
        doubt: Why it is unknown which values a real commit would leave, or "".
        earlier_values: For each setting whose latest change may be local, the value to restore, as an SQL literal.
        hidden: The hidden settings that matter to `affects_tenant`.
    """

    def __init__(self) -> None:
        self.doubt = ""
        self.earlier_values: dict[str, str] = {}
        self.hidden: set[Assignment] = set()
        self._local_names: set[str] = set()  # these two sets leave out the hidden settings
        self._session_names: set[str] = set()
        # The code that has left each of these names, which may include UNKNOWN_SETTING, with a value of unknown scope.
        self._culprits: dict[str, str] = {}

    @property
    def tenant_names(self) -> set[str]:
        """Those of the search path, the role and the application's variables that have been changed visibly."""
        return set(filter(_may_select_tenant, self._local_names | self._session_names))

    @property
    def local_tenant_names(self) -> set[str]:
        """The settings for `affects_tenant` that have or may have a local value."""
        return set(filter(affects_tenant, [*self.earlier_values, *self._culprits]))

    def note(self, statement: Statement, current_values: list[str]) -> None:
        """Record the settings that `statement` is about to change, given their current values as SQL literals."""
        ends_local = dict(statement.settings)  # the last assignment wins
        for (name, is_local), value in zip(statement.settings, current_values, strict=True):
            if name == UNKNOWN_SETTING:
                self.doubt = "a statement has computed the name or the scope of a setting"
            elif is_local:
                self._local_names.add(name)
                self.earlier_values.setdefault(name, value)
            else:
                self._session_names.add(name)
                self.earlier_values.pop(name, None)  # the new value outlasts the commit
                self._culprits.pop(name, None)
                if ends_local[name]:
                    self.doubt = f"one statement has set {name} for the session and then locally"

    def note_hidden(self, statement: Statement, hidden: frozenset[Assignment], select: Select) -> None:
        """After `note`, record the result of `settings_of` for the statement's code. This may run a query."""
        self.hidden |= hidden
        functions = " or ".join(f"{name}()" for name in sorted(statement.code.calls))
        culprit = "a DO block or set_config()" if statement.code.settings else functions
        local_names = {name for name, is_local in hidden if is_local}
        if UNKNOWN_SETTING in local_names:
            self._culprits[UNKNOWN_SETTING] = culprit
        if names := sorted(local_names - {UNKNOWN_SETTING, *self.earlier_values}):
            self.earlier_values.update(zip(names, select([current_value_sql(name) for name in names]), strict=True))
        # A restoration would undo a value that was set for the session.
        session_names = {name for name, is_local in hidden if not is_local}
        session_names.update(name for name, is_local in statement.settings if not is_local and name in local_names)
        for name in filter(affects_tenant, self.earlier_values):
            if name in session_names or UNKNOWN_SETTING in session_names:
                self._culprits[name] = culprit

    def note_partial_rollback(self) -> None:
        """Record a rollback to one of the application's own savepoints, which may undo any of the changes."""
        # If a setting was changed both locally and for the session, we cannot tell which of the changes remain.
        session_names = self._session_names | {name for name, is_local in self.hidden if not is_local}
        for name in self._local_names | {name for name, is_local in self.hidden if is_local}:
            if name in session_names or (UNKNOWN_SETTING in session_names and affects_tenant(name)):
                self.doubt = f"a savepoint was rolled back after {name} was set both locally and for the session"

    def explain_hidden(self, select: Select, names: Collection[str] | None = None) -> str:
        """Say why hidden changes keep us from knowing what a commit would leave of `names` or of all, or return ""."""
        if culprit := self._culprits.get(UNKNOWN_SETTING):
            return f"{culprit} may have made a local setting under a computed name"
        values = [(name, self.earlier_values[name]) for name in self._culprits if names is None or name in names]
        for name in read_changed(select, values):
            return f"{name} has changed, and {self._culprits[name]} may have set it for the session or left it local"
        return ""

    def settle_hidden(self, select: Select) -> dict[str, str]:
        """Before a commit, forget the hidden settings that have not changed, and return the values of the others."""
        names = [name for name in self.earlier_values if name not in self._local_names]
        changed = read_changed(select, ((name, self.earlier_values[name]) for name in names))
        for name in set(names) - set(changed):
            del self.earlier_values[name]
            self._culprits.pop(name, None)
        return changed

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


def _may_select_tenant(name: str) -> bool:
    # PostgreSQL requires a dot in the name of an application's variable, as in `app.tenant`.
    return name in IDENTITY_SETTINGS or ("." in name and not name.startswith(_ADMINISTRATIVE_MODULES))
