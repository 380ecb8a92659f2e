"""
The batches of a projection into a database, whose handlers may write only through the cursor that they are given.

A projection passes events to the application's handlers one batch at a time. Each batch is one database transaction. A
write on any other connection commits separately, so it would be repeated whenever its batch is retried.

`api.consumers.tables` therefore runs each batch inside `only_writing_through`. Code that is about to write calls
`running_batch` to find out whether it is in a batch.

Invariant: such a write to a database that is registered with coordlib is refused, and fails the batch even if the
handler catches the error. `databases.outside` checks each statement of an ORM. If a handler begins a coordlib
transaction of its own, `ViewBatch.check_transaction` checks it just before it commits.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from coordlib.errors import UsageError
from coordlib.txn.orms import FrameworkBranch
from coordlib.txn.participants import LocalParticipant, Participant

__all__ = ["ViewBatch", "current_batch", "only_writing_through", "running_batch"]


@dataclass
class ViewBatch:
    """A batch of events that a projection is applying to its view on the driver's `connection`."""

    projection: str  # its name
    connection: object
    refusal: UsageError | None = None  # kept so that it can be raised again if the handler catches it
    has_finished: bool = False

    def refuse(self) -> UsageError:
        """Make the batch fail because of a write on another connection, and return the error to raise."""
        self.refusal = UsageError(
            f"a handler of the projection {self.projection!r} may write only through the cursor that it is given. This "
            "write would commit separately, and be repeated whenever its batch is retried. Use the cursor, or pass a "
            "map as into=, which makes a registered ORM part of each batch. If it is safe to repeat, do it in "
            "`with coordlib.independent():`"
        )
        return self.refusal

    def check_transaction(self, participants: Sequence[Participant]) -> None:
        """Refuse a handler's own transaction if it may have written to a resource in this process."""
        for participant in participants:
            if not isinstance(participant, LocalParticipant):
                continue
            branch = participant.branch
            # `has_written` is True whenever a write cannot be ruled out. An ORM's branch may know better, because it
            # has seen the text of its statements.
            has_only_read = isinstance(branch, FrameworkBranch) and branch.has_only_read
            if not has_only_read and branch.has_written():
                raise self.refuse()


current_batch: Final[ContextVar[ViewBatch | None]] = ContextVar("coordlib_view_batch", default=None)


def running_batch() -> ViewBatch | None:
    """Return the batch that the caller belongs to, if any. A task that outlives its batch belongs to none."""
    batch = current_batch.get()
    return None if batch is None or batch.has_finished else batch


@contextmanager
def only_writing_through(connection: object, projection: str) -> Iterator[None]:
    """Run the block as a batch of `projection`, and raise `UsageError` if one of its writes was refused."""
    batch = ViewBatch(projection, connection)
    token = current_batch.set(batch)
    try:
        yield
    finally:
        batch.has_finished = True
        current_batch.reset(token)
    if batch.refusal is not None:
        raise batch.refusal
