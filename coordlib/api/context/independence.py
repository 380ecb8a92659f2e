"""The block of `with coordlib.independent():`, whose work takes effect whether or not a transaction commits."""

from __future__ import annotations

from coordlib.api.context.ranks import rank_in_context
from coordlib.api.context.scope import changed_context
from coordlib.patches.thread_pools import current_job
from coordlib.txn.view_batches import current_batch

__all__ = ["IndependentBlock"]


class IndependentBlock:
    """A context manager that hides the caller's transactions, joined request, pool job and projection batch."""

    # This is a class because `@contextmanager` would also allow its use as a decorator, which would silently have no
    # effect on an `async def`.

    def __enter__(self) -> None:
        self._change = changed_context(block=None, request=None, rank_min=rank_in_context())
        self._change.__enter__()
        self._job_token = current_job.set(None)  # not in `RequestContext`, because the layers below `api` need it
        self._batch_token = current_batch.set(None)

    def __exit__(self, *_: object) -> None:
        self._change.__exit__(None, None, None)
        current_job.reset(self._job_token)
        current_batch.reset(self._batch_token)
