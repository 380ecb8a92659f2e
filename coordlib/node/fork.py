"""What happens to running nodes when the host forks: the child keeps none of them.

gunicorn, Celery and multiprocessing fork. The threads do not come along, the descriptors do: a child that
kept them would hold the parent's port and directory lock after the parent's death, and its peers would
never see the parent die.
"""

from __future__ import annotations

# First, because a fork calls the hooks in reverse order, and that of logging takes a lock. A module that is being imported may
# need this lock, and our hook waits for the import.
import logging  # noqa: F401
import os
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from coordlib.errors import ConfigError

__all__ = ["importing", "importing_extra", "is_worker", "register", "starting", "unregister"]


class _Forkable(Protocol):
    def after_fork_in_child(self) -> None: ...


# Process-wide on purpose: a fork copies the process, whoever holds the handles.
_live: weakref.WeakSet[_Forkable] = weakref.WeakSet()
_FIRST_PID = os.getpid()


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
    return os.getpid() != _FIRST_PID or any(module.current_process()._parent_pid for module in modules)


def register(node: _Forkable) -> None:
    _live.add(node)


def unregister(node: _Forkable) -> None:
    _live.discard(node)


def _before_fork() -> None:
    starting.acquire()
    importing.acquire()


def _after_fork() -> None:
    importing.release()
    starting.release()


def _after_fork_in_child() -> None:
    _after_fork()
    import ctypes  # a process that does not fork does not load it

    for node in list(_live):
        # Never finalised, not even at the exit of the interpreter. Closing inherited ZeroMQ objects would wait for threads
        # that are not here, and SQLite would delete the parent's write-ahead log.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(node))
        node.after_fork_in_child()
    _live.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
