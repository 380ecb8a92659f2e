"""
The guard on the code of a joined request that runs after its vote, such as a streamed body.

That code is no longer in the transaction, so its writes would take effect even if the transaction aborted. It is in the
same position as a job in a thread pool, and so it runs as a kind of `PoolJob`, which every path to a write checks for.
Unlike other jobs, it cannot wait for the outcome, because the caller may read the whole body before it commits.

Invariant: such code may read, and its hooks and messages follow the outcome. Its writes are refused, even once the
transaction has committed, so that the result does not depend on which process is faster.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager

from coordlib.api.context.lookup import request_scope
from coordlib.api.context.scope import TransactionBlock, changed_context, current_context
from coordlib.patches.thread_pools import PoolJob, current_job

__all__ = ["AfterVote", "ResponseBody"]


class AfterVote(PoolJob):
    """The part of a joined request that follows its vote."""

    is_after_vote = True

    def run(self, function: Callable[..., object], /, *arguments: object, **options: object) -> object:
        with ResponseBody(self).running():
            return function(*arguments, **options)

    def check(self, action: str, *, may_write: bool = True) -> None:
        if may_write:
            raise self.refuse(action)

    def refuse(self, action: str) -> Exception:
        return self.submitter.refuse(
            "wrong-context",
            f"{action} came after the response had started, so it could not be part of the caller's transaction. Do "
            "this before responding, or in cluster.on_commit(). If it should take effect even after an abort, use "
            "`with coordlib.independent():`",
        )


class ResponseBody:
    """The production and closing of a response's body, which the server drives after the middleware has returned."""

    def __init__(self, job: AfterVote) -> None:
        # The context in which the body continues. A generator can change it for several chunks, by yielding inside
        # `with independent():`. It starts without a block, although a test client's transaction may enclose the server.
        self._job: PoolJob | None = job
        self._block: TransactionBlock | None = None

    @classmethod
    def of_request(cls) -> ResponseBody:
        """Return the body of the request that the caller is serving, which must not have voted yet."""
        scope = request_scope()
        assert scope is not None
        return cls(AfterVote(scope))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run a block as a part of the body."""
        outer_job = current_job.get()
        with changed_context(block=self._block):
            current_job.set(self._job)
            try:
                yield
            finally:
                self._job = current_job.get()
                self._block = current_context.get().block
                current_job.set(outer_job)

    def iterate(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        while True:
            with self.running():
                try:
                    chunk = next(chunks)
                except StopIteration:
                    return
            yield chunk

    async def aiterate(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        while True:
            with self.running():
                try:
                    chunk = await anext(chunks)
                except StopAsyncIteration:
                    return
            yield chunk

    def close(self, close_response: Callable[[], object]) -> None:
        with self.running():
            close_response()
