"""
Forks: the only module that has fork hooks or compares process ids.

gunicorn, Celery and multiprocessing fork. A child inherits descriptors, locks and keys, but no threads. So state that
belongs to one process is either made anew in the child (`PerProcess`), or is released there (`register`).

Some servers (uWSGI) fork in C and call no hooks. `process` notices such a fork at the child's first call, and runs the hooks
then.
"""

from __future__ import annotations

# First, because a fork calls the hooks in reverse order, and that of logging takes a lock. A module that is being imported may
# need this lock, and our hook waits for the import.
import logging  # noqa: F401
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Generic, Protocol, TypeVar

from coordlib.errors import ConfigError

__all__ = [
    "PerProcess",
    "Process",
    "importing",
    "importing_extra",
    "keep",
    "process",
    "register",
    "starting",
    "unregister",
]

T = TypeVar("T")


class Process:
    """
    Identifies one process. Compare it with `is`: unlike a process id, it is never used again.

    Attributes:
        starts_program: The thread that held `starting` has forked it, so it is about to execute a program. `subprocess`
            calls no hooks in such a child, but its replacement by gevent does.
    """

    __slots__ = ("pid", "starts_program")

    def __init__(self, pid: int, *, starts_program: bool = False) -> None:
        self.pid = pid
        self.starts_program = starts_program


class _Inherited(Protocol):
    def after_fork_in_child(self) -> None:
        """
        Close inherited descriptors and forget keys, without disturbing the parent. Must not wait or raise.

        The hooks of different owners run in any order.
        """


# Process-wide on purpose: a fork copies the process, whoever holds the handles.
_current = Process(os.getpid())
_registered: weakref.WeakSet[_Inherited] = weakref.WeakSet()
_kept: weakref.WeakSet[object] = weakref.WeakSet()
_entering: dict[int, threading.RLock] = {}  # by process id: a lock of the parent may be held for ever

starting = threading.RLock()
"""
Held while a thread starts a program. A fork waits for that: the child would inherit a pipe, and the thread would wait until
the child has ended.
"""

importing = threading.RLock()
"""
Held during the few imports that coordlib defers: extras, database drivers and the code of a member. A fork waits for them,
because a child that inherits a half-imported module hangs as soon as it needs that module.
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
        # The values of ancestors stay: their finalisers would close what the ancestors still use.
        self._values: dict[Process, T] = {}

    def get(self) -> T:
        here = process()
        try:
            return self._values[here]
        except KeyError:
            return self._values.setdefault(here, self._make())  # one step: of two threads, the first wins


def register(owner: _Inherited, *, is_kept: bool = True) -> None:
    """
    Call `owner.after_fork_in_child` once in each child that is forked from now on. `owner` is not kept alive here.

    Args:
        is_kept: Also `keep` it. False if its finalisers do no harm in a child.
    """
    process()
    _registered.add(owner)
    if is_kept:
        keep(owner)


def keep(owner: object) -> None:
    """
    Never finalise `owner` in a forked child, not even at the exit of the interpreter. It is not kept alive here.

    Closing inherited ZeroMQ objects would wait for threads that the child does not have. SQLite would delete the parent's
    write-ahead log.
    """
    process()
    _kept.add(owner)


def unregister(owner: Any) -> None:
    """Undo `register` and `keep`. Idempotent."""
    _registered.discard(owner)
    _kept.discard(owner)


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


def _enter_child(*, starts_program: bool = False) -> None:
    """Run the hooks. Other threads of a child without hooks wait here until that is done."""
    global _current
    pid = os.getpid()
    with _entering.setdefault(pid, threading.RLock()):
        if abs(_current.pid) == pid:
            return  # another thread has run them, or a hook is calling
        _current = Process(-pid, starts_program=starts_program)
        with ExitStack() as hooks:  # an error of one hook does not skip the others
            hooks.callback(setattr, _current, "pid", pid)
            for owner in _take_all(_registered):
                hooks.callback(owner.after_fork_in_child)
            for kept in _take_all(_kept):
                import ctypes  # a process that does not fork does not load it

                ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))


def _take_all(owners: weakref.WeakSet[T]) -> list[T]:
    taken = list(owners)
    owners.clear()
    return taken


def _before_fork() -> None:
    starting.acquire()
    importing.acquire()


def _after_fork() -> None:
    importing.release()
    starting.release()


def _after_fork_in_child() -> None:
    _after_fork()
    _current.pid = 0  # in a new pid namespace, the child may have the id of its parent
    _enter_child(starts_program=starting._is_owned())  # type: ignore[attr-defined]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
