"""The public functions that know about other libraries: `coordlib.defer_until_commit` and `coordlib.independent`."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from importlib import import_module
from typing import Literal, TypeVar, overload

from coordlib import patches
from coordlib.api.context.independence import IndependentBlock
from coordlib.errors import ConfigError, UsageError
from coordlib.frameworks import independent_aliases
from coordlib.integrations import ADAPTERS
from coordlib.integrations.deferral import queues
from coordlib.patches.thread_pools import independent_executors
from coordlib.system import fork

__all__ = ["defer_until_commit", "independent"]

T = TypeVar("T")
LibraryName = Literal["celery", "rq", "dramatiq", "huey", "django-mail"]


def defer_until_commit(library: LibraryName, /, *others: LibraryName) -> None:
    """
    Hold back the tasks or the mail that a transaction sends until it has committed, and drop them if it aborts.

    Call this once at start-up, for example in Django's `settings.py`::

        coordlib.defer_until_commit("celery", "django-mail")

    This is for the transactions that this process begins. A callee's tasks and mail always wait for the commit.

    It applies to all of a library's applications, queues and backends in this process, whenever they were created,
    except for what you mark with `coordlib.independent`. Nothing changes outside a transaction.

    A message is serialised at once, so the sender still gets its id and any serialisation error. It then waits in
    memory, and is lost if the process is killed. While the broker is down, it is retried for up to an hour, with pauses
    of 0.5 to 30 seconds. It may therefore arrive twice or out of order, although one transaction's tasks for one
    library keep their order. A message that is given up is logged as an error, and does not undo the commit. The metric
    `coordlib_operation_errors_total{operation="transactions.publish"}` counts failed first attempts.

    Waiting for a task's result inside its transaction raises `UsageError` at once, and a loop that polls for it gets
    that error at the transaction's deadline. Apart from that loop, these refusals and those below also apply to eager
    tasks, stub brokers and test mail backends, so that your tests show them.

    This function is experimental: it may change in any minor release.

    Revoking a task also waits for the commit, so a worker may start it in the meantime. Queue listings and
    `is_revoked()` show deferred changes only after the commit. Other changes to a queue, such as emptying it, take
    effect at once. Eager tasks, and the signals and middleware around publishing, still run inside the transaction.
    Queues that write through a registered database are left alone, because they commit with its rows. These notes apply
    to callees too:

    * Celery: A task's `retry()` is sent at once, and `revoke(wait=True)` is refused. So is `replace()`, in any
      transaction, unless the task is eager. `Retry`, `Reject` and `Ignore` roll a transaction back like any exception,
      so raise them after the block to keep its work. The error from `get(timeout=...)` is also Celery's `TimeoutError`,
      and does not abort the transaction if you catch it.
    * Unique tasks: An abort would not release their lock, so send them from `Cluster.on_commit`. Those of celery-once
      and celery-singleton are refused. Any other override of `apply_async()` or `delay()`, or Dramatiq middleware with
      `before_enqueue()`, is logged once as `transaction.undeferred-step`, so that you can review it. RQ's `unique=True`
      and huey's `lock_task()` are safe.
    * RQ: Queueing with `pipeline=` or in a `Group` is refused, and so is cancelling or removing a job that is already
      in Redis. Saving such a job takes effect at once. django-rq is covered, but the package rq-scheduler is not.
    * Dramatiq: A `delay` counts from the commit.
    * Django's mail: Reports from `AdminEmailHandler` are sent at once. The request cannot see the server's reply. After
      an outage, the SMTP backend repeats only the unsent mails of a batch, whereas other backends repeat all of it.

    Args:
        library: One of "celery", "rq", "dramatiq", "huey" and "django-mail".
        others: Any further libraries.

    Raises:
        UsageError: A name is unknown. The call has no effect.
        ConfigError: A library cannot be imported, in which case the call has no effect. It is also raised if a
            library's version cannot be patched, and every transaction of the process then fails.
    """
    # Import all the adapters before installing any, so that a wrong name or a missing library changes nothing.
    adapters = {}
    for name in (library, *others):
        if name not in ADAPTERS:
            raise UsageError(f"defer_until_commit() takes any of {', '.join(map(repr, ADAPTERS))}; got {name!r}")
        try:
            with fork.importing:
                adapters[name] = import_module(f"coordlib.integrations.{ADAPTERS[name]}")
        except ImportError as error:
            raise ConfigError(f"cannot defer {name!r}: {error}. Install that library, or leave it out") from error
    for name, adapter in adapters.items():
        adapter.DEFERRAL.install()
        queues.defer_in_initiators(name)
    patches.check()  # raises ConfigError if a necessary patch does not fit the installed library


@overload
def independent() -> AbstractContextManager[None]: ...
@overload
def independent(target: T, /) -> T: ...
def independent(target: object = ..., /) -> object:
    """
    Mark work as independent of the current transaction, so that an abort does not undo it.

    Without an argument, return a context manager whose block runs as if there were no transaction::

        with cluster.transaction():
            with coordlib.independent(), Session(engine) as session, session.begin():
                session.add(LoginAttempt(user=name))

    This covers databases, maps, locks, calls and hooks, as well as the tasks and jobs that the block starts. The block
    cannot see the transaction's writes, and must not change the same rows, or it waits until the transaction times out.
    Use a plain `with` in asynchronous code too.

    With an argument, mark it for the rest of the process's life, and return it::

        audit_engine = coordlib.independent(create_engine(url))

    Args:
        target: A SQLAlchemy `Engine` or `AsyncEngine`, the alias of a database in Django, or a `ThreadPoolExecutor`.
            An alias is left out of transactions even if the middleware has registered it. A job to which you pass the
            context, as `asyncio.to_thread` does, remains in the transaction. It may also be a Celery application, an RQ
            queue, a Dramatiq broker, a huey instance or one of their classes, whose tasks are then sent at once.

    Raises:
        UsageError: `target` is none of these, or is an engine that is registered as a resource.
    """
    if target is ...:  # no argument was given
        return IndependentBlock()
    if isinstance(target, ThreadPoolExecutor):
        independent_executors.add(target)
    elif isinstance(target, str) and _may_be_alias(target):
        independent_aliases.add(target)
    elif not _mark_queue_or_engine(target):
        raise UsageError(
            "independent() takes a SQLAlchemy engine, a key of Django's DATABASES, a task queue or a "
            f"ThreadPoolExecutor; got this {type(target).__name__}, which is none of them. For other work, write "
            "`with coordlib.independent():`"
        )
    return target


def _may_be_alias(name: str) -> bool:
    """Return True if `name` is a key of Django's `DATABASES`, or if it is too early to tell."""
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:
        return True
    return name in conf.settings.DATABASES


def _mark_queue_or_engine(target: object) -> bool:
    """Mark a task queue or a SQLAlchemy engine as independent. Return False if `target` is neither."""
    if queues.mark_as_independent(target):
        return True
    if "sqlalchemy" not in sys.modules:
        return False
    with fork.importing:
        from coordlib.databases.sqlalchemy.unregistered import mark_as_independent

    return mark_as_independent(target)
