"""
The commits that a Django callee believes it has made.

In a plain request, the outermost `atomic()` or `cluster.transaction()` block commits when it ends, and a statement
outside any block commits at once. In a callee, all of that is part of one branch, so those commits are only
provisional. The application can notice the difference in two ways: its local settings would outlive their block, and a
replica lacks its rows.

Django has no signal for the end of a block, so that is noticed at the next statement. If none follows, the local
settings simply last until the vote, and the deferred triggers see them as they would in a plain request.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from coordlib.databases.django.internals import Connection
from coordlib.databases.postgresql.connection import TransactionStatus
from coordlib.databases.postgresql.local_settings import SettingChanges, current_values_sql, has_deferred_triggers_sql
from coordlib.sql.statements import Impact, Statement
from coordlib.txn.orms import CurrentTransaction

__all__ = ["ProvisionalCommits"]

_UNKNOWN_SETTINGS: Final = (
    "coordlib cannot tell which settings should apply after this atomic() block, because it has changed one under a "
    "computed name, or both with and without LOCAL. Pass set_config() its name and its scope as constants or parameters"
)


@dataclass
class _Block:
    """An outermost block of the application, and what it has changed."""

    is_open: Callable[[], bool]
    transaction_blocks: Collection[object] = ()  # the `cluster.transaction()` blocks that it stands for, if any
    changes: Impact = Impact.NONE
    settings: SettingChanges = field(default_factory=SettingChanges)


class ProvisionalCommits:
    """The record of one branch's provisional commits. It stays empty in an initiator, which makes none."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._block: _Block | None = None  # the latest block that has changed rows or settings, until it is settled
        self._changes = Impact.NONE  # what was committed before that block
        self._may_have_lost_settings = False  # whether rows were changed under local settings that have ended
        # The settled `cluster.transaction()` blocks that had local settings. A before-commit hook reopens its block.
        self._settled: dict[object, _Block] = {}

    @property
    def changes(self) -> Impact:
        """The `CHANGES` flags of the statements that the application believes to be committed."""
        block = self._block
        if block is None or block.is_open():
            return self._changes
        return self._changes | block.changes

    def before(self, statement: Statement, transaction: CurrentTransaction) -> None:
        """Settle a block that has ended, and record `statement`. Refuse it if it could run with the wrong settings."""
        if self._block is not None and not self._block.is_open():
            if Impact.UNDOES in statement.impact:  # Django is rolling the block back, together with its settings
                self._block = None
            elif not _is_release(statement):
                if self._block.settings.is_uncertain:
                    raise transaction.refuse("unsupported", _UNKNOWN_SETTINGS)
                self._commit(self._block)
        if self._block is None and self._settled:
            self._block = self._reopen(transaction.inner_blocks)
        if self._block is None and statement.impact & (Impact.CHANGES | Impact.SETS):
            self._block = self._find_block(transaction.inner_blocks)

        if self._block is None:
            self._changes |= statement.impact & Impact.CHANGES
            return
        self._block.changes |= statement.impact & Impact.CHANGES
        if Impact.UNDOES in statement.impact:
            self._block.settings.note_partial_rollback()
        if statement.settings and self._connection.wrapper.vendor == "postgresql":
            self._block.settings.note(statement, self._read_overwritten_values(statement))

    def values_after_block(self, names: Iterable[str]) -> dict[str, str | None]:
        """Return the values that will be restored for those of the settings in `names` that have a local one."""
        earlier = {} if self._block is None else self._block.settings.earlier_values
        local_names = [name for name in names if name in earlier]
        if not local_names:
            return {}
        return dict(zip(local_names, self._select(earlier[name] for name in local_names), strict=True))

    def has_unsafe_triggers(self, impact: Impact) -> bool:
        """At the vote, return True if statements with `impact` could have deferred triggers run as the wrong tenant."""
        block = self._block
        must_end_settings = block is not None and block.settings.can_affect_triggers and self._changes
        if not (must_end_settings or self._may_have_lost_settings):
            return False
        if self._connection.driver_connection.info.transaction_status != TransactionStatus.INTRANS:
            return False  # the branch cannot commit anyway
        if block is not None and must_end_settings:
            self._commit(block)  # the triggers of earlier statements must not run with the block's settings
        return self._may_have_lost_settings and self._select([has_deferred_triggers_sql(impact)]) == ["true"]

    def _find_block(self, transaction_blocks: Collection[object]) -> _Block | None:
        """Return a new record for the block that the application is in, or None if it is in none."""
        # In a plain request, `cluster.transaction()` takes the place of an enclosing block of ATOMIC_REQUESTS.
        if running := set(transaction_blocks):
            return _Block(lambda: any(block in transaction_blocks for block in running), running)
        if self._connection.atomic_depth > 1:  # the first block is the branch's own
            return _Block(self._connection.watch_outermost_block())
        return None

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
        if block.changes and block.settings.can_affect_triggers:
            self._may_have_lost_settings = True
        self._changes |= block.changes
        self._block = None

    def _read_overwritten_values(self, statement: Statement) -> list[str]:
        if Impact.SETS_LOCAL not in statement.impact:
            return ["NULL"] * len(statement.settings)  # a session setting is never restored
        return self._select(current_values_sql(statement))

    def _select(self, expressions: Iterable[str]) -> list[str]:
        with self._connection.wrapper.wrap_database_errors, self._connection.driver_connection.cursor() as cursor:
            cursor.execute(f"SELECT {', '.join(expressions)}")
            return list(cursor.fetchone())


def _is_release(statement: Statement) -> bool:
    """Return True for the RELEASE SAVEPOINT with which Django ends a block."""
    return statement.savepoint is not None and statement.savepoint[0] == "release"
