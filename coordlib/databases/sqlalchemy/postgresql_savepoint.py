"""
Provisional commits on PostgreSQL. See `savepoints` for the idea and the interface.

The branch really commits only after its vote. Until then, the application's commit moves a savepoint forward, and its
rollback returns to that savepoint.

A real COMMIT also checks deferred constraints and ends *local* settings, such as those of SET LOCAL. A provisional
commit therefore checks the constraints too, and sets each local setting back (see `postgresql.local_settings`).

Settings matter because applications often use them to select a tenant. They do so with variables of their own, or with
the search path and the role, which together are the connection's *identity*.

Invariant: a statement runs with the identity that it would have had after real commits, or it is refused. Settings that
appear in the text of a statement, or as local ones in the source of a function, can be restored. If anything else
changes the identity, the server does not reveal whether the change is local, so no statement may follow the commit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Final

from coordlib.databases.flows import Rows
from coordlib.databases.postgresql.branch import PostgreSQLBranch
from coordlib.databases.postgresql.connection import TransactionStatus
from coordlib.databases.postgresql.deferred_triggers import explain_unsafe_triggers, has_deferred_triggers_sql
from coordlib.databases.postgresql.local_settings import (
    IDENTITY_SETTINGS,
    SettingChanges,
    current_values_sql,
)
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.postgresql.stored_functions import StoredFunctions
from coordlib.databases.postgresql.writes import HAS_FOREIGN_WRITES, TRANSACTION_NUMBER
from coordlib.databases.sqlalchemy.savepoints import ROLL_BACK_TO_SAVEPOINT, SET_SAVEPOINT
from coordlib.errors import TransactionRefused, UsageError
from coordlib.sql.routines import NO_CODE
from coordlib.sql.settings import UNKNOWN_SETTING, Assignment
from coordlib.sql.statements import Impact, Statement

__all__ = ["PostgreSQLSavepoint"]

_MOVE_SAVEPOINT: Final = f"RELEASE SAVEPOINT coordlib; {SET_SAVEPOINT}"
# Making the deferred constraints immediate checks them. The rollback to a second savepoint then makes each of them
# deferred again, which no SET CONSTRAINTS could do without knowing their names.
_CHECK_CONSTRAINTS: Final = "SAVEPOINT coordlib_check; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO coordlib_check"
_IDENTITY: Final = "concat_ws('/', current_setting('search_path'), current_user, session_user)"
# Drivers return only the rows of a message's last statement, so an earlier result has to be kept on the server.
_STORE_IDENTITY: Final = f"SELECT set_config('coordlib.identity', {_IDENTITY}, true)"
_STORED_IDENTITY: Final = "current_setting('coordlib.identity')"
# Whether anything has been written since the savepoint. The transaction holds a lock on its own id, and a savepoint
# gets a second id, with a second lock, when it first changes or locks a row. A write to a foreign table gets none, so
# it counts even if it came before the savepoint.
_HAS_NEW_WRITES: Final = (
    f"SELECT (CASE WHEN {HAS_FOREIGN_WRITES} THEN true WHEN pg_current_xact_id_if_assigned() IS NULL THEN false ELSE "
    "(SELECT count(*) > 1 FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid') END)::text"
)
# Selects the open transaction's id (NULL unless it has written), its isolation level, and whether it has an open
# cursor. asyncpg's cursors are ignored, because it leaves them open on the server even after their last row.
_EARLIER_WORK: Final = (
    f"SELECT {TRANSACTION_NUMBER}, current_setting('transaction_isolation'), "
    "(EXISTS (SELECT FROM pg_cursors WHERE name <> '' AND name !~ '^__asyncpg' AND NOT is_holdable))::text"
)
# Whether the search path or the role differs from the one that the connection started with.
_IS_CUSTOMIZED: Final = (
    "SELECT (setting <> reset_val OR current_user <> session_user)::text FROM pg_settings WHERE name = 'search_path'"
)

_NEEDS_PLAIN_BEGIN: Final = Impact.UNDOES | Impact.SETS_TRANSACTION | Impact.LOCKS_TABLE
"""The kinds of first statement for which BEGIN is sent without a query. See `PostgreSQLSavepoint.before`."""

# The impact of each of these statements when it is sent on its own. Every statement has the flag READS.
_BARE_SET_TRANSACTION: Final = Impact.READS | Impact.SETS_TRANSACTION
_BARE_LOCK_TABLE: Final = Impact.READS | Impact.LOCKS_TABLE

_UNKNOWN_SETTINGS: Final = (
    "coordlib cannot tell which settings should apply after this session's commit(), because {}. Use SET, SET LOCAL or "
    "set_config() inside the transaction, and give each setting a constant name and a single scope"
)
_ADOPTED: Final = (
    "a statement, such as SET LOCAL or a read of a locked table, changed some before the transaction began"
)
_CHANGED_IDENTITY: Final = "a stored function or a trigger has changed the search path or the role"


class PostgreSQLSavepoint:
    """
    The `Savepoint` of a PostgreSQL connection.

    To save round trips, the savepoint is normally set in the same message as BEGIN, and a commit is a single message.
    """

    EXCLUSIVE: ClassVar[Impact] = Impact.NONE
    """PostgreSQL adds nothing to the kinds of work that keep other sessions from sharing a connection."""

    def __init__(self, adapter: PostgreSQLBase, connection: Any) -> None:
        self._adapter = adapter
        self._dbapi_connection = connection
        self._connection = adapter.wrap(connection)

        self._branch: PostgreSQLBranch  # set by `begin`
        self._has_savepoint = False
        self._owes_rollback = False  # whether a rollback has been put off
        self._committed_impact = Impact.NONE  # of the statements that have been committed provisionally
        self._isolation: str | None = None  # None until `has_repeatable_reads` has read it

        # What a commit needs in order to restore the settings.
        self._prefetched_rows: Rows = []  # the settings as `begin` has read them, until `_record_settings` takes them
        self._expected_identity: str | None = None  # None if it has to be read again
        self._changed_settings: SettingChanges | None = None  # None until a statement may change a setting
        self._functions = StoredFunctions(self._select)

        # Settings that cannot be restored are harmless until a commit should have restored them. From then on,
        # `_doubt` gives the cause, and statements are refused.
        self._doubt = ""
        self._has_adopted_settings = False  # see `adopt`; these cannot be restored by a rollback either

        # Deferred triggers.
        self._switched_names: set[str] = set()  # the settings that may have had other values for committed changes
        self._hidden_values: dict[str, str] = {}  # the hidden local settings of the first commit that had changes
        self._has_triggers = False  # whether deferred triggers are pending; only known if one of the above has entries
        self._unsafe_triggers = ""  # the result of `explain_unsafe_triggers`

    @property
    def is_in_transaction(self) -> bool:
        return self._connection.status != TransactionStatus.IDLE

    @property
    def is_autocommit(self) -> bool:
        return self._connection.is_autocommit

    @property
    def is_in_driver_block(self) -> bool:
        return self._connection.is_in_block

    def read_tenant(self) -> object:
        """Return a value that identifies the connection's database, search path and role."""
        return self._run(f"SELECT current_database()::text, {_IDENTITY}")

    def inspect(self, impact: Impact) -> Impact:
        """Return the real impact of the connection's earlier use, given the one that the statements' text suggests."""
        # The text cannot prove a change or an open cursor, so replace those flags with what the server reports.
        actual = impact & ~(Impact.CHANGES | Impact.STREAMS)
        if impact & Impact.CHANGES and self._run(_IS_CUSTOMIZED) == ["true"]:
            actual |= Impact.SETS_SESSION
        if self.is_in_transaction:
            transaction_id, isolation, has_cursor = self._run(_EARLIER_WORK)
            if has_cursor == "true":
                actual |= Impact.STREAMS
            if transaction_id:
                actual |= Impact.WRITES
            if isolation != "read committed":
                actual |= Impact.SETS_TRANSACTION
        return actual

    def adopt(self, impact: Impact) -> None:
        """Take over an open database transaction. If it has changed settings, their earlier values are unknown."""
        self._has_adopted_settings = bool(impact & Impact.SETS) and self.is_in_transaction

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float], first: Statement) -> PostgreSQLBranch:
        """Begin the branch. If possible, the same message reads the settings for the `first` statement."""
        sql = "" if first.impact & _NEEDS_PLAIN_BEGIN else self._read_settings_sql(first)
        self._branch, self._prefetched_rows = self._adapter.enlist_managed(
            self._dbapi_connection, gtid, bqual, remaining_s, sql
        )
        return self._branch

    def _read_settings_sql(self, statement: Statement) -> str:
        """Return SQL that sets the savepoint if necessary, and reads the settings as they are before `statement`."""
        query = f"SELECT {', '.join([_IDENTITY, *current_values_sql(statement)])}"
        return query if self._has_savepoint else f"{SET_SAVEPOINT}; {query}"

    def before(self, statement: Statement) -> None:
        """Prepare for one of the application's statements, or refuse it if it could run with the wrong settings."""
        if self._doubt:
            raise TransactionRefused(_UNKNOWN_SETTINGS.format(self._doubt), reason="unsupported")
        if self._owes_rollback:
            self.rollback(is_urgent=True)
        # Three kinds of statement must not be preceded by a query for the settings. The first is a rollback to one of
        # the application's savepoints: the database transaction may have failed, and then accepts nothing else.
        if statement.impact & Impact.UNDOES:
            if self._changed_settings:
                self._changed_settings.note_partial_rollback()
            if statement.code == NO_CODE:
                return
        # The second is SET TRANSACTION on its own, because the isolation level cannot be changed inside a savepoint.
        if not self._has_savepoint and statement.impact == _BARE_SET_TRANSACTION:
            return
        # The third is LOCK TABLE on its own, because a query would take the snapshot before the lock is granted.
        if not self._has_savepoint and statement.impact == _BARE_LOCK_TABLE:
            self._run(SET_SAVEPOINT)
            self._has_savepoint = True
            return
        hidden = frozenset() if statement.code == NO_CODE else self._functions.settings_of(statement.code)
        if self._expected_identity is not None and not (statement.settings or hidden):
            return  # the usual case: the savepoint is set, the identity is known, and no setting will change
        self._record_settings(statement, hidden)

    def _record_settings(self, statement: Statement, hidden: frozenset[Assignment]) -> None:
        """Set the savepoint if necessary, and record the identity and the values that `statement` will overwrite."""
        if self._prefetched_rows:
            identity, *current_values = self._prefetched_rows.pop()
        else:
            identity, *current_values = self._run(self._read_settings_sql(statement))
        self._has_savepoint = True
        if statement.settings or hidden:
            self._changed_settings = self._changed_settings or SettingChanges()
            if self._was_changed_by_function(identity):
                self._changed_settings.doubt = _CHANGED_IDENTITY
            self._changed_settings.note(statement, current_values)
            self._changed_settings.note_hidden(statement, hidden, self._select)
        settings = [*statement.settings, *(setting for setting in hidden if setting.is_local)]
        will_change_identity = any(setting.name in IDENTITY_SETTINGS for setting in settings)
        self._expected_identity = None if will_change_identity else identity

    def _was_changed_by_function(self, identity: str) -> bool:
        """Return True if no statement's text explains the server's `identity`, so a stored function has changed it."""
        return self._expected_identity is not None and identity != self._expected_identity

    def has_new_writes(self) -> bool:
        """Return False if it is certain that nothing has been written since the savepoint."""
        return self._run(_HAS_NEW_WRITES) == ["true"]

    def has_hidden_settings(self) -> bool:
        """Return True if stored code may have selected a tenant locally since the latest commit."""
        changes = self._changed_settings
        return changes is not None and any(setting.is_local for setting in changes.hidden)

    def has_repeatable_reads(self) -> bool:
        if self._isolation is None:
            (self._isolation,) = self._run("SELECT current_setting('transaction_isolation')")
        return self._isolation in ("repeatable read", "serializable")

    def commit(self, impact: Impact, *, keeps_settings: bool) -> None:
        """
        Check the deferred constraints, end the local settings, and move the savepoint past the latest statements.

        Args:
            impact: The combined impact of those statements.
            keeps_settings: If true, local settings stay in effect until the next commit.
        """
        if self._has_adopted_settings:
            self._doubt = _ADOPTED
        if not self._has_savepoint:
            return
        changes = self._changed_settings or SettingChanges()
        hidden_doubt = "" if keeps_settings else changes.explain_hidden(self._select)
        hidden_values = changes.settle_hidden(self._select)
        committed_impact = self._committed_impact | impact | self._functions.impact
        # Deferred triggers for the rows changed so far may run under other settings at the real commit.
        switched_names = set(self._switched_names)
        if committed_impact & Impact.CHANGES:
            switched_names |= changes.tenant_names
        if self._committed_impact & Impact.CHANGES and impact & Impact.CHANGES:
            switched_names.update(name for name, _ in hidden_values.items() ^ self._hidden_values.items())
            switched_names.update(name for name, is_local in changes.hidden if not is_local or name == UNKNOWN_SETTING)
        restorations = "" if keeps_settings else ", ".join(changes.restorations())

        may_affect_triggers = switched_names or hidden_values or self._hidden_values
        triggers_column = has_deferred_triggers_sql(committed_impact) if may_affect_triggers else "NULL"
        sql = _commit_sql(impact, restorations, triggers_column)
        # Run `sql`. To save a round trip at the vote, the branch adds columns of its own, and removes them again.
        identity, has_triggers = self._branch.select_with_evidence(sql, savepoint="coordlib")

        # Record the commit only now, because `sql` fails if a deferred constraint is violated.
        if self._was_changed_by_function(identity):
            self._doubt = _CHANGED_IDENTITY
        self._doubt = hidden_doubt or changes.doubt or self._doubt
        if not self._committed_impact & Impact.CHANGES:
            self._hidden_values = hidden_values
        self._committed_impact = committed_impact
        self._switched_names = switched_names
        self._has_triggers = has_triggers == "true"
        self._unsafe_triggers = explain_unsafe_triggers(self._select, switched_names) if self._has_triggers else ""
        if not keeps_settings:
            self._forget_changes()

    def rollback(self, *, is_urgent: bool) -> None:
        """Return to the savepoint. Unless `is_urgent`, this is put off until the next statement or the vote."""
        if self._has_adopted_settings:
            self._doubt = _ADOPTED
        if not self._has_savepoint:
            return
        self._owes_rollback = not is_urgent
        if is_urgent:
            self._run(ROLL_BACK_TO_SAVEPOINT)
            self._forget_changes()

    def _forget_changes(self) -> None:
        """Start a new record of changed settings, after a commit or a rollback has ended the local ones."""
        if self._changed_settings and self._changed_settings.tenant_names:
            self._expected_identity = None
        self._changed_settings = None

    def before_vote(self) -> None:
        """Raise `UsageError` if the real commit could run deferred triggers under the wrong tenant."""
        statements = [ROLL_BACK_TO_SAVEPOINT] if self._owes_rollback else []
        if self._has_triggers:  # they need the hidden settings back
            statements += [f"SELECT set_config('{name}', {value}, true)" for name, value in self._hidden_values.items()]
        if statements:
            self._branch.defer("; ".join(statements))  # this is sent together with the vote
        if self._unsafe_triggers:
            raise UsageError(self._unsafe_triggers)

    def is_reusable(self, *, is_rolled_back: bool) -> bool:
        """Return True if the connection has the settings the application expects, now that the branch has ended."""
        # The real rollback has also undone session settings that the application believes it has committed.
        has_lost_settings = is_rolled_back and bool(self._committed_impact & Impact.SETS_SESSION)
        return not (has_lost_settings or self._has_adopted_settings or self._doubt)

    def _select(self, expressions: list[str]) -> list[str]:
        return self._run(f"SELECT {', '.join(expressions)}")

    def _run(self, sql: str) -> list[str]:
        """Run the statements in `sql`, and return the row that the last one selects."""
        rows = self._adapter.run(self._connection.execute(sql))
        return rows[0] if rows else []


def _commit_sql(impact: Impact, restorations: str, triggers_column: str) -> str:
    """
    Return the message for a provisional commit, which checks constraints, ends local settings and moves the savepoint.

    It selects two columns: the identity that the application's statements have left, and `triggers_column`.
    """
    statements = []
    if impact & Impact.CHANGES:
        statements.append(_CHECK_CONSTRAINTS)
    if restorations:
        # Restore the settings before the savepoint moves, or the next rollback would bring the local values back.
        # Columns are evaluated from left to right, so the identity is stored before the restorations change it.
        statements.append(f"{_STORE_IDENTITY}, {restorations}")
    identity_column = _STORED_IDENTITY if restorations else _IDENTITY
    statements += [_MOVE_SAVEPOINT, f"SELECT {identity_column}, {triggers_column}"]
    return "; ".join(statements)
