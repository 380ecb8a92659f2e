"""
The rules for starting threads under uWSGI, which embeds Python and forks its workers from C.

By default, uWSGI's *master* process loads the application, releases the interpreter lock and forks the *workers*, which
serve the requests. If another thread holds that lock at the time, the worker waits for it for ever. So coordlib starts
no thread in such a master. A call that need not wait, such as `start(wait=False)`, is postponed until the fork by
`defer_to_workers`. Any other call that needs a thread is refused by `check_threads_are_safe`.

Source: `uwsgi_python_master_fixup` in plugins/python/python_plugin.c of uWSGI 2.0.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any, Final

from coordlib.errors import ConfigError
from coordlib.system import fork

__all__ = ["check_threads_are_safe", "defer_to_workers", "is_running", "warn_of_abrupt_stop"]

log = logging.getLogger("coordlib")

# The functions that each worker calls after the fork. The dict serves as an ordered set, and the workers inherit it.
_deferred: Final[dict[Callable[[], object], None]] = {}


def is_running() -> bool:
    """Return True if this process belongs to uWSGI, which creates its module before it loads the application."""
    return hasattr(sys.modules.get("uwsgi"), "masterpid")


def check_threads_are_safe() -> None:
    """Raise `ConfigError` if uWSGI would not run a new thread of this process, or if it could freeze a worker."""
    uwsgi = _api()
    if uwsgi is None or not _is_master(uwsgi):
        return
    # With this option, uWSGI forks as `os.fork` does, so threads in the master are safe.
    if not _is_enabled(uwsgi.opt.get("py-call-uwsgi-fork-hooks")):
        raise ConfigError(
            "the cluster cannot be used before uWSGI forks, because its threads could freeze the workers. Run uWSGI "
            "with --lazy-apps or --py-call-uwsgi-fork-hooks, or move this call to a @uwsgidecorators.postfork "
            "function. start(wait=False) and host_services(wait=False) are safe to call here"
        )


def defer_to_workers(function: Callable[[], object]) -> bool:
    """
    In uWSGI's master, arrange for each future worker to call `function` once, and return True. Elsewhere, return False.

    Raises:
        ConfigError: uWSGI does not run threads.
    """
    uwsgi = _api()
    if uwsgi is None or not _is_master(uwsgi):
        return False
    if not _deferred:
        _install_hook(uwsgi)
    _deferred[function] = None
    return True


@cache
def warn_of_abrupt_stop() -> None:
    """Log a warning, once, if SIGTERM would make a busy worker skip its exit handlers."""
    options = sys.modules["uwsgi"].opt if is_running() else {}
    if _is_enabled(options.get("die-on-term")) and "gracefully_kill_them_all" not in str(options):
        log.warning(
            "with die-on-term, SIGTERM stops a busy worker before it has finished the transactions that it voted for, "
            "and their hooks are lost. Add `hook-master-start = unix_signal:15 gracefully_kill_them_all` to uWSGI's "
            "options",
            extra={"event": "server.abrupt-stop"},
        )


def _api() -> Any:
    """Return the `uwsgi` module, or None under any other program. Raise `ConfigError` if threads are disabled."""
    if not is_running():
        return None
    uwsgi = sys.modules["uwsgi"]
    if not uwsgi.has_threads:
        raise ConfigError("uWSGI would suspend coordlib's threads between requests: run it with --enable-threads")
    return uwsgi


def _is_master(uwsgi: Any) -> bool:
    """Return True if this is the process that forks the workers."""
    if master_pid := uwsgi.masterpid():  # this is 0 without --master
        return bool(master_pid == fork.process().pid)
    # Without --master, the first process forks the other workers, and then becomes a worker itself. Its worker
    # id is 0 until then.
    return bool(uwsgi.worker_id() == 0 and uwsgi.numproc > 1)


def _is_enabled(flag: bool | bytes | list[Any] | None) -> bool:
    """Return True if `flag`, a value in `uwsgi.opt`, turns its option on."""
    if isinstance(flag, list):  # the option was given several times
        return _is_enabled(flag[-1])
    if isinstance(flag, bytes):
        return flag.lower() not in (b"false", b"off", b"no", b"0")
    return bool(flag)


def _install_hook(uwsgi: Any) -> None:
    """Make each worker call the deferred functions after the fork, once the existing post-fork hooks have run."""
    # uWSGI has only one post-fork hook, the attribute `post_fork_hook`. Importing uwsgidecorators overwrites it, so our
    # hook would be lost if the application imported that module later. We therefore import it now, and our hook calls
    # both the one that the application may have set before, and the one that uwsgidecorators sets.
    attributes_before = vars(uwsgi).copy()
    if uwsgi.masterpid():  # uwsgidecorators needs a master
        with suppress(ImportError):
            import_module("uwsgidecorators")
    hook_before = attributes_before.get("post_fork_hook")
    hook_after = vars(uwsgi).get("post_fork_hook")
    hooks = dict.fromkeys((hook_before, hook_after))  # they may be the same, and either may be None
    vars(uwsgi).update(attributes_before)  # the import may also have overwritten other hooks of the application

    def after_fork() -> None:
        try:
            for hook in filter(None, hooks):
                hook()
        finally:
            if uwsgi.worker_id():  # the id is 0 in uWSGI's helper processes (mules and spoolers)
                for function in _deferred:
                    function()

    uwsgi.post_fork_hook = after_fork
