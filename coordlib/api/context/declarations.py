"""
`independent_calls`, with which the application declares that some calls in a transaction do not depend on each other.

Each call to another service works in its own database transaction, so it cannot see the uncommitted writes of another
call. `coordlib.txn.calls` prevents the commit if a call may have missed such writes. That check skips two calls that
were made in the same `independent_calls()` block, which it recognises by the id that the block puts in the context.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from coordlib.api.context.scope import changed_context, current_context

__all__ = ["independent_calls"]


@contextmanager
def independent_calls() -> Iterator[None]:
    """
    Declare that no call in this block needs to see what another call in the block has written.

    The calls may then go to the same service or database, one after another or in parallel::

        with cluster.transaction(), independent_calls():
            client.post("/invitations", json={"guest": "ada"})
            client.post("/invitations", json={"guest": "bob"})

    They still commit or abort with the transaction. coordlib cannot verify the declaration: if each call picks the next
    free seat, both get the same one, and if both write the same row, the second waits until the transaction times out.

    Several calls to one service are only safe if other requests do not wait for their rows or locks, as with inserts.
    Otherwise the requests that wait for the first call's row can occupy all of the service's workers, so that the
    second call is not served until the transaction times out. Change shared rows, such as stock, in a single call.

    The declaration covers HTTP calls and `cluster.service`, but not calls before or after the block. It also means
    that the calls are independent of the caller's own database work, and that two SQLAlchemy engines for one database
    are independent of each other. Use a plain `with` in asynchronous code too.
    """
    block_id = current_context.get().independent_calls_id or object()  # a nested block shares the outer block's id
    with changed_context(independent_calls_id=block_id):
        yield
