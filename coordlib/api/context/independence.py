"""
The block of `with coordlib.independent():`, whose work takes effect whether or not a transaction commits.

Code finds out from context variables which transaction it works for. The block clears those variables, and restores
them at its end, so that the code inside behaves as if there were no transaction.

`independent()` and `independent_calls()` are context managers, so that they work with libraries that hide their HTTP
client. An `independent_calls()` declaration covers only the calls within one block. Otherwise, a block that creates
some records followed by a block that confirms them would pass the check, although the second depends on the first.
"""

from __future__ import annotations

from coordlib.api.context.ranks import rank_in_context
from coordlib.api.context.scope import changed_context
from coordlib.databases.view_batches import current_batch
from coordlib.patches.thread_pools import current_job

__all__ = ["IndependentBlock"]


class IndependentBlock:
    """
    A context manager that hides everything that ties the caller to a transaction:

    * `block`: the `with cluster.transaction()` blocks that the caller is in.
    * `request`: the HTTP request that the caller serves, if that request has joined another process's transaction.
    * `current_job`: the job that a transaction has submitted to a thread pool, if the caller is that job.
    * `current_batch`: the database transaction in which a projection applies events, if the caller is its handler.
    """

    # This is a class because `@contextmanager` would also allow its use as a decorator, which would silently have no
    # effect on an `async def`.

    def __enter__(self) -> None:
        # The hidden transaction keeps its database connections while it waits for this block. To avoid a deadlock, a
        # transaction that begins in the block must still take precedence for connections, which `rank_min` ensures.
        self._change = changed_context(block=None, request=None, rank_min=rank_in_context())
        self._change.__enter__()
        self._job_token = current_job.set(None)  # not in `RequestContext`, because the layers below `api` need it
        self._batch_token = current_batch.set(None)

    def __exit__(self, *_: object) -> None:
        self._change.__exit__(None, None, None)
        current_job.reset(self._job_token)
        current_batch.reset(self._batch_token)
