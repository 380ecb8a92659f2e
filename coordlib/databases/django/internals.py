"""
`Connection`, which lets a distributed transaction run on one of Django's connections. It uses Django's internals.

Django must neither commit a branch nor run a statement that coordlib has not seen. So `Connection` makes Django behave
as in an `atomic()` block while the branch lasts, and passes each statement to a *guard*, which is a function that may
refuse it. The module `lookup` decides what the guard allows, and when a branch begins.

The constants in `catalogue` are patches, each of which names a method of Django. A patch's `apply` or `wrap` replaces
that method on a single object, and `remove` restores it. If the installed Django's method is not as expected, `fits`
records the problem and returns False, and the method is not replaced.

Three objects could be called a connection here. `Connection` is ours, `wrapper` is Django's `DatabaseWrapper`, and the
*driver's connection* is the one that Django has opened, such as that of psycopg.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from copy import copy
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeVar

from coordlib.databases.base import missing_driver
from coordlib.databases.cursors import STATEMENT_METHODS, call_sql
from coordlib.databases.django import catalogue
from coordlib.sql.settings import Assignment
from coordlib.sql.statements import Dialect, Impact, Statement, describe, read_savepoint
from coordlib.txn.orms import Origin

try:
    from django import db
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver("coordlib.databases.django", "Django", "django") from exc
from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import BaseConnectionHandler

__all__ = ["AtomicState", "Connection", "Guard"]

T = TypeVar("T")
Guard = Callable[["Connection", object], AbstractContextManager[None]]
"""A function that is given a connection and a statement's SQL, and returns a context manager to run it in."""

_TimeLimit = Callable[[Any], AbstractContextManager[None]]
"""A function that is given a driver's connection, and returns a context manager that puts a timeout on its I/O."""


class AtomicState(NamedTuple):
    """A snapshot of the attributes in which a Django connection keeps its transaction state."""

    in_atomic_block: bool
    atomic_blocks: list[Any]
    savepoint_ids: list[str | None]
    run_on_commit: list[Any]
    commit_on_exit: bool = True
    needs_rollback: bool = False
    rollback_exc: Exception | None = None


_read_state: Final = attrgetter(*AtomicState._fields)


class Connection:
    """
    A wrapper around one of Django's connections that holds coordlib's state for it.

    To get one, use `of_thread` for an alias, or `of` for a wrapper that you already have. Both route the connection's
    statements through the guard from then on. Use `peek` if you only need to read its state.

    Three operations temporarily replace Django's record of its `atomic()` blocks:

    * `enter_branch_block` and `leave_branch_block` add a pretended block for as long as a branch lasts.
    * `internal_use` hides all blocks while coordlib runs statements of its own.
    * `suspending_request` hides the block of `ATOMIC_REQUESTS` while the application's code runs in autocommit mode.

    Attributes:
        wrapper: Django's own object, as returned by `connections[alias]`.
        owner: The branch that is using the connection, if any.
        guard: Returns a context manager for each of the application's statements. It is given the statement's SQL, or
            None if that is not available.
        before_final_sql: If this is set, it is also given each statement's SQL as the application's `execute_wrappers`
            have left it, provided that there are any.
        is_internal: Whether the connection is in an `internal_use` block, in which statements bypass the guard.
        is_in_atomic_request: Whether the outermost `atomic()` block was opened by `ATOMIC_REQUESTS`.
        request_has_changes: Whether the block of `ATOMIC_REQUESTS` may have done anything other than read.
        locked_table: A table whose rows coordlib has locked in that block for `COORDLIB_LOCKED_TABLES`, or "" if none.
        parameters: The parameters of the statement that is being executed, if any.
        is_executing_many: Whether they are the rows of `executemany`.
    """

    def __init__(self, wrapper: BaseDatabaseWrapper) -> None:
        self.wrapper = wrapper
        self.owner: object = None
        self.guard: Guard | None = None
        self.before_final_sql: Callable[[object], None] | None = None
        self.is_internal = False
        self.is_in_atomic_request = False
        self.request_has_changes = False
        self.locked_table = ""
        self.parameters: Any = None
        self.is_executing_many = False
        self._state_before_branch: AtomicState | None = None
        # The context, such as the tenant, in which each `on_commit` hook was registered. Django stores a hook as the
        # tuple (set of savepoint ids, function, robust). The same function can be registered twice, and Django rebuilds
        # the tuples after a rollback to a savepoint, so the key is the `id()` of the set.
        self._origins: dict[int, Origin] = {}

    @classmethod
    def of(cls, wrapper: BaseDatabaseWrapper) -> Connection:
        """Return the `Connection` of `wrapper`. On first use, create it and route its statements through the guard."""
        return vars(wrapper).get("coordlib") or cls(wrapper)._install_guard()

    @classmethod
    def peek(cls, alias: str) -> Connection:
        """Return the current thread's connection for reading its state, without patching it."""
        wrapper = BaseConnectionHandler.__getitem__(db.connections, alias)
        return vars(wrapper).get("coordlib") or cls(wrapper)

    @classmethod
    def of_thread(cls, alias: str) -> Connection:
        """Return the current thread's connection, without enlisting it as `connections[alias]` would."""
        return cls.of(BaseConnectionHandler.__getitem__(db.connections, alias))

    @property
    def driver_connection(self) -> Any:
        """The driver's connection, or None if it is not open."""
        return self.wrapper.connection

    @property
    def is_autocommit(self) -> bool:
        """True if the connection is in autocommit mode. Unlike Django's `get_autocommit()`, this does not connect."""
        if self.wrapper.connection is None:
            return bool(self.wrapper.settings_dict["AUTOCOMMIT"])
        return bool(self.wrapper.autocommit)

    # -- guarding statements

    def describe(self, sql: object) -> Statement:
        """Describe the statement that is being executed, given its SQL."""
        dialect = Dialect.named(self.wrapper.vendor)
        statement = describe(sql, dialect, self.parameters)
        rows = self.parameters
        if not (statement.settings and self.is_executing_many and isinstance(rows, list | tuple) and rows):
            return statement
        # Each row of parameters may give `set_config` another name.
        impact = Impact.NONE
        settings: list[Assignment] = []
        for row in rows:
            statement = describe(sql, dialect, row)
            impact |= statement.impact
            settings += statement.settings
        last_first = dict.fromkeys(reversed(settings))  # of equal assignments, the last one matters
        return statement._replace(impact=impact, settings=tuple(reversed(last_first)))

    def _install_guard(self) -> Connection:
        """Route the statements of Django's connection through the guard, and return `self`."""
        wrapper = self.wrapper
        wrapper.coordlib = self
        if catalogue.DJANGO_CURSOR.fits(wrapper):
            # Insert at the front, because Django's `execute_wrapper()` block removes the last wrapper when it ends.
            wrapper.execute_wrappers.insert(0, self._execute_guarded)
            catalogue.DJANGO_CURSOR.apply(wrapper, partial(self._prepare_cursor, wrapper._prepare_cursor))
        return self

    def _execute_guarded(self, execute: Callable[..., T], sql: object, parameters: object, *arguments: object) -> T:
        self.parameters = parameters
        self.is_executing_many = bool(arguments and arguments[0])  # Django passes `many` and a context
        try:
            with self._guarding(sql):
                if self.before_final_sql is not None and arguments and not self.is_internal:
                    execute = self._watching_wrappers(execute, sql, *arguments)
                return execute(sql, parameters, *arguments)
        finally:
            self.parameters = None

    def _watching_wrappers(self, execute: Callable[..., T], sql: object, many: Any, context: Any) -> Callable[..., T]:
        """Rebuild `execute`, which is the chain of the wrappers after ours, with `before_final_sql` at its end."""
        wrappers = self.wrapper.execute_wrappers
        if wrappers[-1] == self._execute_guarded:
            return execute
        cursor = context["cursor"]
        send: Callable[..., T] = cursor._executemany if many else cursor._execute
        # In a plain request, the outermost block has no savepoint. A wrapper's SET LOCAL in front of that statement
        # could only be ended inside the savepoint, and a rollback would bring it back.
        if self.atomic_depth == 1 and isinstance(sql, str) and read_savepoint(sql, Dialect.POSTGRESQL):
            return send
        execute = partial(self._send_final, send)
        for wrapper in reversed(wrappers[wrappers.index(self._execute_guarded) + 1 :]):
            execute = partial(wrapper, execute)
        return execute

    def _send_final(self, send: Callable[..., T], sql: object, parameters: object, *arguments: object) -> T:
        self.parameters = parameters
        self.is_executing_many = bool(arguments and arguments[0])
        if self.before_final_sql is not None:
            self.before_final_sql(sql)
        return send(sql, parameters, *arguments)

    def _guarding(self, sql: object) -> AbstractContextManager[None]:
        if self.guard is None or self.is_internal:
            return nullcontext()
        return self.guard(self, sql)

    def _prepare_cursor(self, wrap: Callable[..., T], driver_cursor: object, *arguments: Any, **options: Any) -> T:
        """Wrap a driver's cursor as Django does, and also guard the methods that bypass `execute_wrappers`."""
        # The guarded methods are stored on `cursor`, and call `unguarded`. Calling methods of `cursor` itself would
        # create a reference cycle, which would keep the cursor alive until the next garbage collection.
        cursor = wrap(driver_cursor, *arguments, **options)
        unguarded = wrap(driver_cursor, *arguments, **options)
        vars(cursor)["callproc"] = partial(self._call_procedure, unguarded)
        for name in ("copy", "stream", "copy_expert", "copy_from", "copy_to", "executescript"):
            if hasattr(driver_cursor, name):
                setattr(cursor, name, partial(self._call_guarded, unguarded, name))
        return cursor

    def _call_procedure(self, cursor: Any, procname: str, *arguments: Any, **options: Any) -> Any:
        parameters = arguments[0] if arguments else options.get("params")
        return self._execute_guarded(
            lambda *_: cursor.callproc(procname, *arguments, **options), call_sql(procname, parameters), parameters
        )

    def _call_guarded(self, cursor: object, name: str, /, *arguments: object, **options: object) -> Any:
        sql = arguments[0] if arguments and name in STATEMENT_METHODS else None
        with self._guarding(sql):
            return getattr(cursor, name)(*arguments, **options)

    # -- the state of Django's transaction

    @property
    def is_in_test_case(self) -> bool:
        return any(block._from_testcase for block in self.wrapper.atomic_blocks)

    @property
    def atomic_depth(self) -> int:
        """The number of open `atomic()` blocks, not counting those of `TestCase`."""
        return sum(not block._from_testcase for block in self.wrapper.atomic_blocks)

    def watch_block(self, depth: int) -> Callable[[], bool]:
        """Return a function that tells whether an `atomic()` block is still open. The branch's own has depth 1."""
        # A decorator enters the same object at each call, so give this entry an identity of its own.
        blocks = self.wrapper.atomic_blocks
        watched = copy(blocks[depth - 1])
        blocks[depth - 1] = watched
        return lambda: watched in blocks

    @property
    def transaction(self) -> object | None:
        """An object that identifies the current database transaction, or None if the application has none."""
        for block in self.wrapper.atomic_blocks:
            if not block._from_testcase:
                outermost: object = block
                return outermost
        if owner := self.owner:
            return owner  # a branch in a `TestCase` is a savepoint, and has no block of its own
        if self.is_autocommit or self.is_in_test_case:
            return None
        return self  # the application has turned autocommit off

    @property
    def needs_rollback(self) -> bool:
        return bool(self.wrapper.needs_rollback)

    def mark_for_rollback(self, cause: Exception) -> None:
        self.wrapper.set_rollback(True)
        self.wrapper.rollback_exc = cause

    @property
    def rollback_cause(self) -> Exception | None:
        cause: Exception | None = self.wrapper.rollback_exc
        return cause

    @property
    def has_hooks(self) -> bool:
        return bool(self.wrapper.run_on_commit)

    def take_hooks(self) -> list[tuple[Callable[[], object], Origin | None, bool]]:
        """
        Remove and return the pending `on_commit` hooks, each with the context of its registration and its `robust`.

        Django has already discarded any hooks that were registered in a savepoint that was rolled back.
        """
        entries, self.wrapper.run_on_commit = self.wrapper.run_on_commit, []
        return [(hook, self._origins.pop(id(savepoint_ids), None), robust) for savepoint_ids, hook, robust in entries]

    # -- replacing that state

    def enter_branch_block(self, before_use: Callable[[], None], capture_origin: Callable[[], Origin]) -> None:
        """
        Make Django behave as if a new outermost `atomic()` block had begun, without connecting to the database.

        Django then turns inner blocks into savepoints, refuses commits, and collects `on_commit` hooks.

        Args:
            before_use: Called whenever Django needs the connection to be open.
            capture_origin: Called when a hook is registered. `take_hooks` returns its result along with the hook.
        """
        wrapper = self.wrapper

        def ensure_connection(*arguments: Any, **options: Any) -> None:
            if not self.is_internal:
                before_use()
            type(wrapper).ensure_connection(wrapper, *arguments, **options)

        def on_commit(*arguments: Any, **options: Any) -> None:
            # Store the hook itself, and keep its origin separately. Applications search Django's list for a hook to
            # avoid adding it twice, and would not recognise a wrapped one.
            type(wrapper).on_commit(wrapper, *arguments, **options)
            if wrapper.run_on_commit:
                origin = capture_origin()
                savepoint_ids, *_ = wrapper.run_on_commit[-1]
                self._origins[id(savepoint_ids)] = origin

        block = transaction.atomic(wrapper.alias)
        in_block = AtomicState(in_atomic_block=True, atomic_blocks=[block], savepoint_ids=[], run_on_commit=[])
        self._state_before_branch = self._swap_state(in_block)
        catalogue.DJANGO_ENSURE_CONNECTION.apply(wrapper, ensure_connection)
        # Django's own `temporary_connection` closes a connection that it had to open, which would end the branch.
        catalogue.DJANGO_TEMPORARY_CONNECTION.apply(wrapper, wrapper.cursor)
        catalogue.DJANGO_ON_COMMIT.apply(wrapper, on_commit)
        wrapper.inc_thread_sharing()  # another thread may commit or roll back the branch

    def leave_branch_block(self) -> None:
        """Undo `enter_branch_block`. An enclosing block continues, unless the connection was discarded."""
        wrapper = self.wrapper
        assert self._state_before_branch is not None
        self._swap_state(self._state_before_branch)
        if wrapper.in_atomic_block and wrapper.connection is None:
            # Leave the state that Django's own `close()` leaves inside a block, so that the enclosing block fails.
            wrapper.closed_in_transaction = True
            wrapper.needs_rollback = True
        catalogue.DJANGO_ENSURE_CONNECTION.remove(wrapper)
        catalogue.DJANGO_TEMPORARY_CONNECTION.remove(wrapper)
        catalogue.DJANGO_ON_COMMIT.remove(wrapper)
        self.before_final_sql = None
        self._origins.clear()
        wrapper.dec_thread_sharing()

    @contextmanager
    def internal_use(self) -> Iterator[None]:
        """
        Hide all open `atomic()` blocks from Django while coordlib itself uses the connection.

        Otherwise Django's `connect()` would discard the blocks, and `set_autocommit()` would fail.
        """
        no_blocks = AtomicState(in_atomic_block=False, atomic_blocks=[], savepoint_ids=[], run_on_commit=[])
        hidden_state = self._swap_state(no_blocks)
        self.is_internal = True
        try:
            with self.wrapper.wrap_database_errors:
                yield
        finally:
            self.is_internal = False
            self._swap_state(hidden_state)

    @contextmanager
    def suspending_request(self) -> Iterator[None]:
        """
        Temporarily switch to autocommit mode inside a view that uses `ATOMIC_REQUESTS`.

        The caller must have ended the request's database transaction first.
        """
        wrapper = self.wrapper
        no_blocks = AtomicState(in_atomic_block=False, atomic_blocks=[], savepoint_ids=[], run_on_commit=[])
        request_state = self._swap_state(no_blocks)
        self.is_in_atomic_request = False
        try:
            wrapper.set_autocommit(True)
            yield
        finally:
            try:
                wrapper.set_autocommit(False)
            except BaseException:
                # The remaining statements of the view must not be committed one by one.
                request_state = request_state._replace(needs_rollback=True)
                raise
            finally:
                self.is_in_atomic_request = True
                self._swap_state(request_state)

    def _swap_state(self, new: AtomicState) -> AtomicState:
        """Replace the transaction state of Django's connection, and return the old one."""
        old = AtomicState(*_read_state(self.wrapper))
        vars(self.wrapper).update(zip(new._fields, new, strict=True))
        return old

    def begin_savepoint(self) -> Callable[[bool], None]:
        """
        Create a savepoint, and return a function that ends it.

        Call the function from any thread. False rolls the changes back. True sends nothing, and so leaves the changes
        in the enclosing database transaction.
        """
        wrapper = self.wrapper
        hook_count = len(self.wrapper.run_on_commit)
        wrapper.validate_no_broken_transaction()
        with self.internal_use():
            savepoint = wrapper.savepoint()
        wrapper.inc_thread_sharing()

        def end(is_kept: bool) -> None:
            if not is_kept:
                wrapper.needs_rollback = False
                del wrapper.run_on_commit[hook_count:]
                with self.internal_use():
                    wrapper.savepoint_rollback(savepoint)
            wrapper.dec_thread_sharing()

        return end

    # -- opening and closing

    def open_without_autocommit(self, connect: Callable[..., Any], watch: _TimeLimit) -> None:
        """
        Open the connection if necessary, and turn autocommit off, without hanging on a frozen server.

        Django's `set_autocommit` does both jobs. The rest of this method puts a timeout on each step that could hang.

        Args:
            connect: Calls the given function with the given keyword arguments, under a timeout for connecting.
            watch: Adds the timeout for the pool's health check, and for the statements that set a connection up.
        """
        wrapper = self.wrapper
        set_up_timeouts = ExitStack()  # keeps the timeout on a newly opened connection until this method returns

        def get_new_connection(conn_params: dict[str, Any], *arguments: Any, **options: Any) -> Any:
            def open_connection(**parameters: Any) -> Any:
                opened = type(wrapper).get_new_connection(wrapper, parameters, *arguments, **options)
                set_up_timeouts.enter_context(watch(opened))  # Django is about to run its own set-up statements
                return opened

            return connect(open_connection, **conn_params)

        def add_timeout(check: Callable[[Any], None] | None) -> _CheckWithTimeout | None:
            if check is None or isinstance(check, _CheckWithTimeout):  # the pool keeps the wrapper of an earlier call
                return check
            return _CheckWithTimeout(check, watch)

        if (pool := getattr(wrapper, "pool", None)) is not None:
            catalogue.DJANGO_POOL_CHECK.wrap(pool, add_timeout)
        catalogue.DJANGO_NEW_CONNECTION.apply(wrapper, get_new_connection)
        try:
            with set_up_timeouts, watch(wrapper.connection):
                wrapper.set_autocommit(False)
        finally:
            catalogue.DJANGO_NEW_CONNECTION.remove(wrapper)

    def discard(self) -> None:
        """Close the connection or return it to Django's pool. Unlike `close()`, this also works in an event loop."""
        wrapper = self.wrapper
        if not wrapper.closed_in_transaction:
            with suppress(db.Error):
                wrapper._close()
        wrapper.connection = None


class _CheckWithTimeout:
    """A wrapper that adds a timeout to Django's pool health check, which would otherwise hang on a frozen server."""

    def __init__(self, check: Callable[[Any], None], time_limit: _TimeLimit) -> None:
        self._check = check
        self._time_limit = time_limit

    def __call__(self, connection: Any) -> None:
        with self._time_limit(connection):
            self._check(connection)
