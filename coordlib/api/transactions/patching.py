"""Installing the patches of other libraries that transactions depend on. This runs before every transaction."""

from __future__ import annotations

from functools import cache

from coordlib import patches
from coordlib.api.context.lookup import innermost_scope
from coordlib.api.context.scope import Scope, current_context
from coordlib.patches.thread_pools import guard_thread_pools
from coordlib.system import triggers

__all__ = ["find_submitter", "install_patches"]


def install_patches() -> None:
    """
    Patch the libraries that have been imported by now, so that they cannot write outside the transaction unnoticed.

    For example, a job in a thread pool does not inherit the transaction that submitted it.

    Raises:
        ConfigError: A patch that safety depends on does not fit the installed version of its library. This is raised by
            every call, not only by the one that tried to install the patch.
    """
    _guard_thread_pools()
    triggers.TRANSACTION.fire()
    patches.check()


@cache
def _guard_thread_pools() -> None:
    """Patch the thread pools. The cache makes later calls do nothing."""
    guard_thread_pools(find_submitter)


def find_submitter() -> Scope | None:
    """Return the transaction of a caller that is submitting a job to a thread pool, or None."""
    block = current_context.get().block
    # `innermost_scope` raises if the application has dropped its transaction without ending it. That error should come
    # from the application's next use of the cluster, and not from the pool's `submit()`.
    if block is None or block.is_dropped:
        return None
    return innermost_scope()
