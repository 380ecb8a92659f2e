"""
The commits that a Django callee believes it has made.

In a plain request, the outermost `atomic()` or `cluster.transaction()` block commits when it ends, and a statement
outside any block commits at once. In a callee, all of that is part of one branch, so those commits are only
provisional. The application can notice the difference in three ways: its local settings would outlive their block, its
deferred triggers run with the settings of the vote, and a replica lacks its rows.

Django has no signal for the end of a block, so that is noticed at the next statement. If none follows, the local
settings simply last until the vote, and the deferred triggers see them as they would in a plain request.

Invariant: a statement, a hook, deferred mail or a deferred trigger runs as the tenant that it would have in a plain
request, or the transaction is refused. See `postgresql.local_settings` for the terms.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from coordlib.databases.django.internals import Connection
from coordlib.databases.postgresql.connection import TransactionStatus
from coordlib.databases.postgresql.deferred_triggers import explain_unsafe_triggers, has_deferred_triggers_sql
from coordlib.databases.postgresql.local_settings import (
    SettingChanges,
    affects_tenant,
    current_value_sql,
    current_values_sql,
    read_changed,
)
from coordlib.databases.postgresql.stored_functions import StoredFunctions
from coordlib.sql.routines import NO_CODE
from coordlib.sql.settings import UNKNOWN_SETTING, Assignment
from coordlib.sql.statements import Impact, Statement
from coordlib.txn.orms import CurrentTransaction

__all__ = ["ProvisionalCommits"]

_UNKNOWN_SETTINGS: Final = (
    "coordlib cannot tell which settings should apply after this atomic() block or statement, because {}. Give each "
    "setting a constant name and a single scope"
)
_ENCLOSED_TRANSACTION: Final = (
    "a cluster.transaction() block has changed a local setting inside an atomic() block, so coordlib cannot tell with "
    "which of them the setting should end. Begin the transaction first, or remove one of the blocks"
)


def _never() -> bool:
    return False


@dataclass
class _Block:
    """An outermost block of the application, or a statement in autocommit mode, and what it has changed."""

    is_open: Callable[[], bool] = _never
    transaction_blocks: Collection[object] = ()  # the `cluster.transaction()` blocks that it stands for, if any
    is_enclosed: Callable[[], bool] = _never  # after their end, whether they were inside the application's `atomic()`
    changes: Impact = Impact.NONE
    settings: SettingChanges = field(default_factory=SettingChanges)


class ProvisionalCommits:
    """
    The record of one branch's provisional commits. It stays empty in an initiator, which makes none.

    Args:
        transaction: Returns the object that represents the transaction in the call that is running.
        is_autocommit: Whether the application expects a statement outside any block to end its own local settings.
    """

    def __init__(
        self, connection: Connection, transaction: Callable[[], CurrentTransaction], *, is_autocommit: bool
    ) -> None:
        self._connection = connection
        self._transaction = transaction
        self._is_autocommit = is_autocommit
        self._functions = StoredFunctions(self._select)
        self._block: _Block | None = None  # the latest block that has changed rows or settings, until it is settled
        self._changes = Impact.NONE  # what was committed before that block
        # The settled `cluster.transaction()` blocks that had local settings. A before-commit hook reopens its block.
        self._settled: dict[object, _Block] = {}

        # Deferred triggers.
        self._constraints = Impact.NONE  # SETS_CONSTRAINTS, once a statement has had it
        self._lost_names: set[str] = set()  # the settings that have ended since rows were changed under them
        self._may_have_triggers = True  # False once the database is known to have no deferrable triggers
        # The (name, value) of each session setting that was overwritten while triggers were pending.
        self._trigger_values: set[tuple[str, str]] = set()

    @property
    def changes(self) -> Impact:
        """The `CHANGES` flags of the statements that the application believes to be committed."""
        block = self._block
        if block is None or block.is_open():
            return self._changes
        return self._changes | block.changes

    def before(self, statement: Statement) -> None:
        """Settle a block that has ended, and record `statement`. Refuse it if it could run with the wrong settings."""
        if self._block is not None:
            self._settle(self._block, statement)
        if self._block is None and self._settled:
            self._block = self._reopen(self._transaction().inner_blocks)
        if self._block is None and statement.impact & (Impact.CHANGES | Impact.SETS):
            self._block = self._find_block(statement)
        if Impact.SETS_CONSTRAINTS in statement.impact:
            self._constraints = Impact.SETS_CONSTRAINTS
        is_postgresql = self._connection.wrapper.vendor == "postgresql"
        has_settings = is_postgresql and bool(statement.settings)
        has_code = is_postgresql and statement.code != NO_CODE
        hidden = self._functions.settings_of(statement.code) if has_code else frozenset()
        if (has_settings or hidden) and self._changes:
            self._record_trigger_values({*statement.settings, *hidden})

        block = self._block
        if block is None:
            self._changes |= statement.impact & Impact.CHANGES
            return
        block.changes |= statement.impact & Impact.CHANGES
        if has_settings:
            block.settings.note(statement, self._read_overwritten_values(block, statement))
        if hidden:
            block.settings.note_hidden(statement, hidden, self._select)
        if Impact.UNDOES in statement.impact:
            block.settings.note_partial_rollback()

    # -- hooks and mail

    def values_after_block(self, names: Iterable[str]) -> dict[str, str | None]:
        """Return the values that will be restored for those of the settings in `names` that have a local one."""
        earlier = {} if self._block is None else self._block.settings.earlier_values
        local_names = [name for name in names if name in earlier]
        if not local_names:
            return {}
        return dict(zip(local_names, self._select(earlier[name] for name in local_names), strict=True))

    def hidden_session_names(self) -> set[str]:
        """Return the names of the settings that stored code may have changed for the rest of the session."""
        return {name for name, is_local in self._functions.settings if not is_local}

    def check_hook(self, names: Collection[str]) -> None:
        """Refuse a hook that is given the settings in `names`, if the value of one after the block is not known."""
        if self._block is not None and (why := self._block.settings.explain_hidden(self._select, names)):
            raise self._transaction().refuse("unsupported", _UNKNOWN_SETTINGS.format(why))

    def local_tenant_names(self) -> set[str]:
        """Return the settings for `affects_tenant` that may be local in the open block. Refuse if one is not known."""
        block = self._block
        if block is None or not (block.is_open() and self._can_query()):
            return set()
        self.check_hook(names=())
        return block.settings.local_tenant_names

    # -- deferred triggers

    def explain_unsafe_triggers(self) -> str:
        """At the vote, say why deferred triggers could run as the wrong tenant, or return ""."""
        if not (self._changes and self._can_query()):
            return ""  # without changes from before the last block, the triggers have the settings of their block
        block = self._block
        if block is not None and block.settings.local_tenant_names:
            block.settings.settle_hidden(self._select)
            self._commit(block)  # the triggers of earlier statements must not run with the block's settings
        names = set(read_changed(self._select, self._trigger_values))
        if self._lost_names and self._select([self._has_triggers_sql()]) == ["true"]:
            names |= self._lost_names
        return explain_unsafe_triggers(self._select, names)

    def _record_trigger_values(self, settings: set[Assignment]) -> None:
        """
        Record the session settings that a statement may overwrite, if committed rows have deferred triggers.

        The vote compares values, because django-tenants sets the same search path again for every cursor.
        """
        names = [name for name, is_local in settings if not is_local and affects_tenant(name)]
        if UNKNOWN_SETTING in names:
            self._lost_names.add(UNKNOWN_SETTING)
        elif names and self._may_have_triggers:
            earlier = {} if self._block is None else self._block.settings.earlier_values
            columns = [f"quote_nullable({earlier[n]})" if n in earlier else current_value_sql(n) for n in names]
            columns += [self._has_triggers_sql(), has_deferred_triggers_sql(Impact.SETS_CONSTRAINTS)]
            *values, has_triggers, has_deferrable_triggers = self._select(columns)
            self._may_have_triggers = has_deferrable_triggers is not None
            if has_triggers == "true":
                self._trigger_values.update(zip(names, values, strict=True))

    def _has_triggers_sql(self) -> str:
        return has_deferred_triggers_sql(self._constraints | self._functions.impact)

    # -- blocks

    def _find_block(self, statement: Statement) -> _Block | None:
        """Return a new record for the block that `statement` is in, or None if it needs none."""
        connection = self._connection
        transaction_blocks = self._transaction().inner_blocks
        # In a plain request, `cluster.transaction()` takes the place of an enclosing block of ATOMIC_REQUESTS.
        if running := set(transaction_blocks):
            depth = 3 if connection.is_in_atomic_request else 2  # of the first block that the application has opened
            is_enclosed = connection.watch_block(depth) if connection.atomic_depth >= depth else _never
            return _Block(lambda: any(block in transaction_blocks for block in running), running, is_enclosed)
        if connection.atomic_depth > 1:  # the first block is the branch's own
            return _Block(connection.watch_block(2))
        may_set_locally = Impact.SETS_LOCAL in statement.impact or statement.code != NO_CODE
        if not (self._is_autocommit and may_set_locally):
            return None
        block = _Block()
        # A wrapper that runs before our guard has put a setting in front of this rollback, and so probably in front of
        # its savepoint too. The rollback brings that earlier value back.
        if Impact.UNDOES in statement.impact:
            block.settings.doubt = "an execute_wrapper has added a setting to the rollback of a savepoint"
        return block

    def _settle(self, block: _Block, statement: Statement) -> None:
        """Commit or forget `block` if it has ended before `statement`."""
        if block.is_open():
            if not self._is_replaced(block, statement):
                return
        elif Impact.UNDOES in statement.impact:  # Django is rolling the block back, together with its settings
            self._block = None
            return
        elif _is_release(statement):
            return
        if why := block.settings.explain_hidden(self._select) or block.settings.doubt:
            raise self._transaction().refuse("unsupported", _UNKNOWN_SETTINGS.format(why))
        block.settings.settle_hidden(self._select)
        if block.is_enclosed() and block.settings.local_tenant_names:
            raise self._transaction().refuse("unsupported", _ENCLOSED_TRANSACTION)
        self._commit(block)

    def _is_replaced(self, block: _Block, statement: Statement) -> bool:
        """Return True if `block` is that of ATOMIC_REQUESTS, and a plain request would have committed it early."""
        is_request = self._connection.is_in_atomic_request and not block.transaction_blocks
        if not (is_request and self._transaction().inner_blocks) or Impact.UNDOES in statement.impact:
            return False
        has_work = Impact.WRITES in block.changes or block.settings.earlier_values or block.settings.doubt
        return not (has_work or block.settings.local_tenant_names)

    def _reopen(self, transaction_blocks: Collection[object]) -> _Block | None:
        """Bring back the local settings of the block whose before-commit hook is running, and return that block."""
        for transaction_block in set(transaction_blocks):
            if block := self._settled.get(transaction_block):
                block.settings.swap(self._select)
                return block
        return None

    def _commit(self, block: _Block) -> None:
        block.settings.swap(self._select)
        if block.settings.earlier_values:
            self._settled.update(dict.fromkeys(block.transaction_blocks, block))
        if block.changes or UNKNOWN_SETTING in block.settings.local_tenant_names:
            self._lost_names |= block.settings.local_tenant_names
        self._changes |= block.changes
        self._block = None

    # -- queries

    def _read_overwritten_values(self, block: _Block, statement: Statement) -> list[str]:
        # A session setting is never restored, and a local one gets the value from before its first change.
        if all(name in block.settings.earlier_values for name, is_local in statement.settings if is_local):
            return ["NULL"] * len(statement.settings)
        return self._select(current_values_sql(statement))

    def _can_query(self) -> bool:
        """Return True if the branch has a database transaction in PostgreSQL that has not failed."""
        driver = self._connection.driver_connection
        if self._connection.wrapper.vendor != "postgresql" or driver is None:
            return False
        return bool(driver.info.transaction_status == TransactionStatus.INTRANS)

    def _select(self, expressions: Iterable[str]) -> list[str]:
        with self._connection.wrapper.wrap_database_errors, self._connection.driver_connection.cursor() as cursor:
            cursor.execute(f"SELECT {', '.join(expressions)}")
            return list(cursor.fetchone())


def _is_release(statement: Statement) -> bool:
    """Return True for the RELEASE SAVEPOINT with which Django ends a block."""
    return statement.savepoint is not None and statement.savepoint[0] == "release"
