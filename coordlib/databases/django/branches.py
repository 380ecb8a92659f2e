"""
A transaction's branch in one of Django's databases.

While a branch lasts, it is the `owner` of its connection, and is shown each statement before it runs. `DjangoBranch`
takes part in two-phase commit. `SavepointBranch` takes its place in Django's `TestCase`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from coordlib.databases.django.internals import Connection
from coordlib.databases.django.provisional import ProvisionalCommits
from coordlib.databases.django.registered import AliasResource, watching_driver
from coordlib.databases.django.tenants import SettingsRecorder
from coordlib.databases.orm import Ending, OrmBranch, connect_within
from coordlib.errors import TransactionAborted, UsageError
from coordlib.operations.request import Do
from coordlib.sql.statements import PLAIN_READ, Impact, Statement
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import BranchFailed, Vote
from coordlib.txn.effects import Effect
from coordlib.txn.orms import CurrentTransaction, DatabaseName, FrameworkBranch, Origin
from coordlib.txn.refusals import as_refusal

# isort: split
from asgiref.sync import sync_to_async
from django import conf, db

__all__ = ["DECORATOR_ADVICE", "DjangoBranch", "SavepointBranch", "allows_durable_block"]

DECORATOR_ADVICE: Final = (
    "With Django REST framework, put @cluster.transactional below @api_view or on the view's method, so that an "
    "exception ends the transaction before it becomes a response"
)


class DjangoBranch(OrmBranch[AliasResource]):
    """
    A transaction branch that runs on one of Django's database connections.

    `OrmBranch` prepares, commits and rolls back through `_branch`, the database driver's own branch, which is None
    until the database transaction has begun. This class keeps Django in step: to Django, the whole branch looks like an
    outermost `atomic()` block.

    Attributes:
        connection: The object that `connections[alias]` returns inside the transaction.
        commits: The commits that a callee believes it has made.
        settings: Records PostgreSQL settings such as the search path, so that each `on_commit` hook can run with those
            that applied when it was registered.
    """

    def __init__(
        self,
        resource: AliasResource,
        connection: Connection,
        transaction: CurrentTransaction,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> None:
        super().__init__(resource, connection.wrapper, transaction.gtid, bqual, remaining_s)
        self._connection = connection
        self._transaction_at_begin = transaction
        self._thread = threading.current_thread()
        self._was_autocommit = connection.is_autocommit
        self._impact = Impact.NONE
        self._latest_statement = PLAIN_READ
        # A hosted service's method only ever runs in a transaction, so it expects a local setting to last.
        is_autocommit = self._was_autocommit and not transaction.is_service
        self.commits = ProvisionalCommits(connection, lambda: self._transaction, is_autocommit=is_autocommit)
        self._hook_effects: dict[Origin | None, Effect] = {}
        self.settings = SettingsRecorder(connection, self.commits, is_callee=transaction.is_callee)
        connection.enter_branch_block(self._ensure_begun_in_database, self._capture_origin)
        connection.owner = self
        if transaction.is_callee and connection.wrapper.vendor == "postgresql":
            connection.before_final_sql = self._before_final_sql
        try:
            # The database transaction normally begins when Django first needs the connection. But if that is already
            # open, the application could use the driver's connection without Django noticing, so begin now.
            if connection.driver_connection is not None:
                self._begin_in_database()
        except BaseException:
            self.abandon()
            raise

    @property
    def _transaction(self) -> CurrentTransaction:
        """
        The object that represents the transaction in the call that is running.

        One branch of a hosted service may serve several calls, and each of them has its own such object.
        """
        if self._transaction_at_begin.is_service:
            current = self.resource.find_transaction()
            if current is not None and current.find_branch(self.resource) is self:
                return current
        return self._transaction_at_begin

    def _capture_origin(self) -> Origin:
        """Record the context of a hook that is being registered with Django, which knows only its own savepoints."""
        origin = self._transaction.capture_origin()
        self._hook_effects[origin] = self._transaction.savepoints.note_kept_elsewhere()
        return origin

    def before_statement(self, statement: Statement) -> None:
        """Record the impact of a statement that is about to run in the branch."""
        if self._branch is not None:
            self._branch.has_statements = True
        if statement is not PLAIN_READ:
            self._note_impact(statement)
        if self._transaction_at_begin.is_callee:
            self._latest_statement = statement
            self.commits.before(statement)

    def _before_final_sql(self, sql: object) -> None:
        """Record a statement again if an `execute_wrapper` has altered what it does to the settings."""
        final = self._connection.describe(sql)
        latest = self._latest_statement
        has_other_settings = (final.settings, final.code) != (latest.settings, latest.code)
        if has_other_settings or Impact.SETS_CONSTRAINTS in final.impact & ~latest.impact:
            self.before_statement(final._replace(impact=final.impact & ~Impact.ANY_ADVISORY))

    def _note_impact(self, statement: Statement) -> None:
        if statement.impact & Impact.ENDS_TRANSACTION:
            raise self._transaction.refuse(
                "unsupported",
                "a statement such as COMMIT, ROLLBACK or RESET ALL would take the connection out of its distributed "
                "transaction. Use atomic() instead",
            )
        self.settings.before(statement)
        self._impact |= statement.impact
        if statement.impact & Impact.CHANGES:
            self._transaction.written_databases[self.resource.alias] = None  # the database's address is not known
        if statement.impact & Impact.ANY_ADVISORY:
            self._transaction.before_lock_statement(statement, self.connection)

    def has_committed_writes(self, database: DatabaseName) -> bool:
        changes = self.commits.changes
        if self._branch is None or not database.stands_for(self._branch.database) or not changes:
            return False
        # Only the server knows whether a stored function has written, and only the connection's thread may ask it.
        return Impact.WRITES in changes or threading.current_thread() is not self._thread or self.has_written()

    def check_durable_block(self) -> None:
        """Raise `UsageError` unless the application accepts that its durable blocks commit with the transaction."""
        if not getattr(conf.settings, "COORDLIB_ALLOW_DURABLE", False):
            raise self._transaction.refuse(
                "configuration",
                "atomic(durable=True) promises a commit at the end of its block, but inside a distributed transaction "
                "the block can still be rolled back later. To accept that, set COORDLIB_ALLOW_DURABLE = True",
            )

    # -- beginning

    def _ensure_begun_in_database(self) -> None:
        if self._branch is not None:
            return
        try:
            self._begin_in_database()
        except UsageError as error:
            # `refuse` prevents the commit even if the application catches the error. We cannot leave that to Django,
            # which marks the connection for rollback after some failed statements, but not after others.
            self._transaction.refuse("cannot-join", str(error))
            raise as_refusal("cannot-join", error) from error.__cause__

    def _begin_in_database(self) -> None:
        """Connect if necessary, and begin the database transaction. Discard the connection if either fails."""
        connection = self._connection
        adapter = self.resource.adapter
        began = time.monotonic()
        with connection.internal_use():
            try:
                connection.open_without_autocommit(
                    partial(connect_within, None, self.resource.driver), partial(watching_driver, adapter)
                )
                self._transaction.note_connected(f"a connection to {self.resource.name!r}", time.monotonic() - began)
                self._branch = adapter.enlist(connection.driver_connection, self.gtid, self.bqual, self._remaining_s)
            except TransactionAborted:
                raise  # the connection is healthy, and `_give_back` restores it
            except BaseException:
                connection.discard()
                raise

    # -- committing and rolling back

    @property
    def has_failed(self) -> bool:
        return self._connection.needs_rollback

    def flush_step(self) -> Do | None:
        """Return a step that collects the hooks and their settings before the commit, if there are any."""
        has_work = self._connection.has_hooks or self.settings.is_pending
        return Do(self._move_hooks) if has_work and not self._is_released else None

    def _move_hooks(self) -> None:
        """
        Move Django's `on_commit` hooks to the coordlib transaction, and complete the record of their settings.

        An asynchronous transaction will run each hook through `sync_to_async`, and so on the thread that owns the
        connection.
        """
        for hook, origin, is_robust in self._connection.take_hooks():
            effect = self._hook_effects.pop(origin, None)
            if effect is None or not effect.is_undone:
                self._transaction.on_commit(hook, lambda call: sync_to_async(call)(), origin, is_robust=is_robust)
        self.settings.finish()

    def keep_advisory_locks(self) -> bool:
        """Hold the connection's advisory locks until the branch has finished. Return False if that is impossible."""
        if self._connection.needs_rollback and self._branch is not None:
            self._branch.abandon()  # Django will refuse to run the unlock, so free the locks by disconnecting
            return False
        return super().keep_advisory_locks()

    def abandon(self) -> None:
        """Give the connection back to Django without committing. Recovery finishes a branch that has prepared."""
        self._release(Ending.ROLLED_BACK)

    @property
    def _history(self) -> Impact:
        """The combined impact of all statements so far."""
        return self._impact

    def _check(self) -> None:
        """Raise `BranchFailed` if Django does not allow a commit, or if the commit would be unsafe."""
        # The branch's own block counts as one, so any other depth means that the application's blocks are unbalanced.
        if self._connection.needs_rollback or self._connection.atomic_depth != 1:
            cause = self._connection.rollback_cause
            why = f"set_rollback(True) or close() was called, or an atomic() block has not ended. {DECORATOR_ADVICE}"
            if cause is not None:
                why = text_of_error(cause)
            raise BranchFailed(f"the branch in {self.resource.name!r} was rolled back: {why}") from cause
        if why := self.commits.explain_unsafe_triggers():
            raise BranchFailed(f"the branch in {self.resource.name!r} was rolled back: {why}")
        # A callee's branch is finished on one of the resource's own connections.
        if self.is_callee and self._impact & (Impact.CHANGES | Impact.LOCKS_ROWS):
            why = self.resource.explain_unreachable(self._connection.driver_connection)
            if why:
                raise BranchFailed(f"the branch in {self.resource.name!r} was rolled back, because {why}")

    def _integrity_error(self, cause: BaseException) -> Exception:
        error: Exception = db.IntegrityError(*cause.args)
        return error

    def _give_back(self, ending: Ending, *, is_usable: bool) -> None:
        """Return the connection to Django in its original autocommit mode, or discard it if it cannot be reused."""
        connection = self._connection
        # The connection of a hosted service, or of a thread that has exited, would never be used again.
        will_be_reused = self._thread.is_alive() and not self._transaction_at_begin.is_service
        try:
            if not (is_usable and will_be_reused):
                connection.discard()
            elif connection.driver_connection is not None:
                with connection.internal_use(), watching_driver(self.resource.adapter, connection.driver_connection):
                    if ending is Ending.ROLLED_BACK:
                        # A backend such as that of django-tenants must learn that its SET statements are undone.
                        connection.wrapper.rollback()
                    connection.wrapper.set_autocommit(self._was_autocommit)
        except BaseException:
            connection.discard()
            raise
        finally:
            connection.leave_branch_block()
            connection.owner = None


class SavepointBranch(FrameworkBranch):
    """
    A branch for use inside Django's `TestCase`.

    It is implemented as a savepoint, because the test case rolls everything back at the end anyway.
    """

    resource: AliasResource

    def __init__(self, resource: AliasResource, connection: Connection, bqual: bytes) -> None:
        super().__init__(resource, bqual, connection.wrapper)
        self._connection = connection
        self._end_savepoint: Callable[[bool], None] | None = connection.begin_savepoint()
        self._may_have_written = False
        connection.owner = self

    def before_statement(self, statement: Statement) -> None:
        """Judge a statement by its text, because the server cannot tell this branch's writes from the test's."""
        # A query that only applies an unknown function to a table's rows rarely writes, so it counts as a read.
        if statement.impact & Impact.CHANGES and not statement.is_table_query:
            self._may_have_written = True

    def prepare(self) -> Vote:
        if self._connection.needs_rollback:
            self.rollback()
            raise BranchFailed(f"the branch in {self.resource.name!r} was marked for rollback")
        if self.has_only_undone_writes or not self._may_have_written:
            self.commit()
            return Vote.READ_ONLY
        self._connection.owner = None
        return Vote.YES

    def commit_one_phase(self) -> None:
        self.prepare()
        self.commit()

    def commit(self) -> None:
        self._end_once(commit=True)

    def rollback(self) -> None:
        self._end_once(commit=False)

    def _end_once(self, *, commit: bool) -> None:
        end, self._end_savepoint = self._end_savepoint, None
        if end is not None:
            self._connection.owner = None
            end(commit)


def allows_durable_block(connection: Connection) -> bool:
    """Return True if a durable block may begin although a branch surrounds it, and False if Django should decide."""
    # At a depth of 1, the only open block is the branch's own.
    if not isinstance(connection.owner, DjangoBranch) or connection.atomic_depth != 1:
        return False
    connection.owner.check_durable_block()
    return True
