"""
Forks: the only module that has fork hooks or compares process ids.

gunicorn, Celery and multiprocessing fork. Threads do not come along, but descriptors, locks and keys do. So state that
belongs to one process is either made anew in the child (`PerProcess`), or is let go there (`register`).

Some servers (uWSGI) fork in C and call no hooks. `process` notices such a fork at the child's first call, and runs the hooks
then.
"""

from __future__ import annotations

# First, because a fork calls the hooks in reverse order, and that of logging takes a lock. A module that is being imported may
# need this lock, and our hook waits for the import.
import logging  # noqa: F401
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, Protocol, TypeVar

from coordlib.errors import ConfigError

__all__ = [
    "PerProcess",
    "Process",
    "importing",
    "importing_extra",
    "is_worker",
    "process",
    "register",
    "starting",
    "unregister",
]

T = TypeVar("T")


class Process:
    """Identifies one process. Compare it with `is`: unlike a process id, it is never used again."""

    __slots__ = ("pid",)

    def __init__(self) -> None:
        self.pid = os.getpid()


class _Inherited(Protocol):
    def after_fork_in_child(self) -> None:
        """Close inherited descriptors and forget keys, without disturbing the parent. Must not wait or raise."""


# Process-wide on purpose: a fork copies the process, whoever holds the handles.
_first = _current = Process()
_registered: weakref.WeakSet[_Inherited] = weakref.WeakSet()

starting = threading.RLock()
"""
Held while a thread starts a program. A fork waits for that: the child would inherit a pipe, and the thread would wait until
the child has ended.
"""

importing = threading.RLock()
"""
Held while an application's thread imports a module at its first use. A fork waits for that: the child would wait for ever when
it needs the module, with the locks that it holds.
"""


def process() -> Process:
    """The calling process."""
    if _current.pid != os.getpid():
        _enter_child()
    return _current


class PerProcess(Generic[T]):
    """A value of which each process has its own. A forked child makes it at its first `get`."""

    __slots__ = ("_make", "_values")

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[
            Process, T
        ] = {}  # those of ancestors stay: finalisers would close what they still use

    def get(self) -> T:
        here = process()
        try:
            return self._values[here]
        except KeyError:
            return self._values.setdefault(here, self._make())  # one step: of two threads, the first wins


def register(owner: _Inherited) -> None:
    """Call `owner.after_fork_in_child` once in each child that is forked from now on. `owner` is not kept alive."""
    process()
    _registered.add(owner)


def unregister(owner: _Inherited) -> None:
    _registered.discard(owner)


@contextmanager
def importing_extra(extra: str) -> Iterator[None]:
    """
    `importing`, for modules that need an extra of coordlib.

    Raises:
        ConfigError: The extra is not installed.
    """
    try:
        with importing:
            yield
    except ModuleNotFoundError as error:
        raise ConfigError(f"{error.name} is not installed: pip install 'coordlib[{extra}]'") from error


def is_worker() -> bool:
    """
    Whether this process is a forked child, or a child of multiprocessing or of Celery's billiard.

    Such a process often ends by `os._exit` or by a signal, right after its last task.
    """
    modules = filter(None, map(sys.modules.get, ("multiprocessing.process", "billiard.process")))
    return process() is not _first or any(module.current_process()._parent_pid for module in modules)


def _enter_child() -> None:
    global _current
    _current = Process()
    inherited = list(_registered)
    _registered.clear()
    if inherited:
        import ctypes  # a process that does not fork does not load it

    for owner in inherited:
        # Never finalised, not even at the exit of the interpreter. Closing inherited ZeroMQ objects would wait for threads
        # that are not here, and SQLite would delete the parent's write-ahead log.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(owner))
        owner.after_fork_in_child()


def _before_fork() -> None:
    starting.acquire()
    importing.acquire()


def _after_fork() -> None:
    importing.release()
    starting.release()


def _after_fork_in_child() -> None:
    _after_fork()
    process()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
