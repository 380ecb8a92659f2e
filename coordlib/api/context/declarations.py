"""
The blocks with which the application declares that a transaction may commit despite one of the checks of its calls.

Each call to another service works in its own database transaction, so it cannot see the uncommitted writes of another
call. `coordlib.txn.calls` prevents the commit if a call may have missed such writes. That check skips two calls that
were made in the same `independent_calls()` block, which it recognises by the id that the block puts in the context.

`coordlib.txn.undone_calls` prevents the commit if a call did not do its work, unless `expecting()` has put that result
in the context.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from coordlib.api.context.scope import changed_context, current_context
from coordlib.errors import CoordError, UsageError

__all__ = ["expecting", "independent_calls"]

_STATUSES: Final = range(100, 600)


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
    that the calls are independent of the caller's own database work and of its changes to maps, counters and streams,
    and that two SQLAlchemy engines for one database are independent of each other. Use a plain `with` in asynchronous
    code too.

    Many services record when an API key was last used, which makes the key's row a shared row too. If a service updates
    that row only occasionally, send one request outside the transaction first.
    """
    block_id = current_context.get().independent_calls_id or object()  # a nested block shares the outer block's id
    with changed_context(independent_calls_id=block_id):
        yield


@contextmanager
def expecting(*results: int | type[Exception]) -> Iterator[None]:
    """
    Declare that your code handles these results of the calls in this block, so that the transaction may still commit.

    For example::

        with cluster.transaction():
            with expecting(409):  # the customer may exist already
                client.post("/customers", json=customer)
            orders[number] = order

    Without the declaration, a call that did not do its work keeps the transaction from committing any writes or
    on-commit hooks, unless you repeat the same call successfully. These are the results to name:

    * The status, if a request such as a POST wrote nothing and was answered with 300 or above.
    * `ServiceUnreachable`, if a call of `cluster.service` reached no host, or was cancelled while it waited for one.
    * The class of another error that kept a call from being sent, such as `NoQuorum`.
    * `ServiceError`, if the callee wrote nothing and has failed, but no status shows it: its exception became a 2xx
      response, the call was made with `export_transaction`, or a call of its own did not do its work.

    The block catches no exceptions, and cannot overrule a vote. The transaction still aborts if a callee fails after
    writing, answers a request such as a POST with a 5xx, or does not answer, and if a hosted service raises.

    Nested blocks add up. Use a plain `with` in asynchronous code too.

    GET, HEAD, OPTIONS and TRACE requests need no declaration.

    To count as a repeat, an HTTP request must have the same method, body and URL as the original. The URL may also be
    the target of a redirect that preserves the method. A streamed or multipart body must be the same object. A call to
    a hosted service counts as a repeat if it has the same method and arguments.

    Args:
        results: HTTP statuses, and classes of coordlib's errors. A class includes its subclasses.

    Raises:
        UsageError: There are no arguments, or one of them is neither of these.
    """
    if not results or not all(map(_can_be_expected, results)):
        raise UsageError(
            "expecting() takes HTTP statuses and classes of coordlib's errors, as in "
            f"expecting(409, coordlib.ServiceUnreachable); got {results!r}"
        )
    with changed_context(expected=(*current_context.get().expected, *results)):
        yield


def _can_be_expected(result: object) -> bool:
    if isinstance(result, type):
        return issubclass(result, CoordError) or result is Exception
    return isinstance(result, int) and result in _STATUSES
