"""
The callee's half of a transaction over HTTP, which the middlewares for ASGI, WSGI and Django share.

The callee's middleware joins the caller's transaction, runs the handler, and calls `note_response`. It then adds the
vote to the response's headers.
"""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus
from typing import Any, Final

from coordlib import Cluster
from coordlib.api.context.lookup import request_scope
from coordlib.api.transactions.callees.joining import (
    AsyncCalleeTransaction,
    CalleeTransaction,
    join_gen,
    set_abort_advice,
)
from coordlib.api.transactions.patching import install_patches
from coordlib.contrib.web.headers import ENVIRON_KEY, HEADER, JOINED_PREFIX, VOTE_HEADER
from coordlib.errors import AuthenticationError
from coordlib.system import triggers
from coordlib.txn.exports import SAFE_METHODS

__all__ = [
    "abort_on_server_error",
    "decode_wsgi_path",
    "join_request",
    "note_response",
    "original_header",
    "prepare_callee",
]

_HEADERS_BYTES_MAX: Final = 4096  # the default of nginx's proxy_buffer_size
_SERVER_HEADERS_BYTES: Final = 256  # an allowance for the status line and the headers that the server adds

_SERVER_ERROR_ADVICE: Final = (
    ". After a server error, retry the whole transaction, or send an optional call in `with coordlib.independent():`"
)


def prepare_callee() -> None:
    """
    Install the patches of other libraries that joined requests need.

    Raise `ConfigError` if a patch does not fit the installed version of its library.
    """
    triggers.MAY_BE_CALLEE.fire()
    install_patches()


def join_request(cluster: Cluster, environ: dict[str, Any], refusal: str) -> CalleeTransaction:
    """
    Join the transaction of a WSGI or Django request.

    The transaction header gets `JOINED_PREFIX`, so that if the handler copies it into a call to another service, that
    service refuses the call. If it joined instead, its vote would never reach the caller.

    `refusal` is the result of `JoinablePaths.explain_refusal`. Unless it is "", this raises `TransactionAborted` with a
    vote against the commit. See `Cluster.join_transaction` for the other errors.
    """
    header = original_header(environ[ENVIRON_KEY])
    node = cluster._node
    environ[ENVIRON_KEY] = JOINED_PREFIX + header
    path = decode_wsgi_path(environ.get("PATH_INFO", ""))
    transaction = node.run(join_gen(CalleeTransaction, node, header, environ["REQUEST_METHOD"], refusal, path))
    abort_on_server_error(transaction, environ["REQUEST_METHOD"])
    return transaction


def original_header(header: str) -> str:
    """
    Return a transaction header as the caller sent it, without `JOINED_PREFIX`.

    Raise `AuthenticationError` if a handler has copied the header from another request.
    """
    # The prefix is legitimate only if an outer middleware has joined this same request, which gives it a scope.
    if header.startswith(JOINED_PREFIX) and request_scope() is None:
        raise AuthenticationError(
            f"the {HEADER} header was copied from another request, so nothing was done. To call a service from a "
            "handler, use a client with coordlib's transport or adapter"
        )
    return header.removeprefix(JOINED_PREFIX)


def decode_wsgi_path(wsgi_path: str) -> str:
    """Decode a path as UTF-8. WSGI passes its bytes on as if they were Latin-1 (PEP 3333)."""
    return wsgi_path.encode("latin-1", "replace").decode(errors="replace")


def abort_on_server_error(transaction: CalleeTransaction | AsyncCalleeTransaction, method: str) -> None:
    """
    Make a request that may write, such as a POST, vote no if it fails with a server error.

    A handler whose database is down fails before its first write. A callee that has written nothing normally votes
    "read-only", which allows the commit. A caller that ignores the status would then commit without the handler's part
    of the work. `note_response` undoes this precaution when it sees a status below 500.
    """
    if method.upper() not in SAFE_METHODS:
        # While the advice is set, any failure votes no, and the advice is appended to the vote's reason.
        set_abort_advice(transaction, _SERVER_ERROR_ADVICE)


def note_response(
    transaction: CalleeTransaction | AsyncCalleeTransaction, status: int, headers: Iterable[tuple[str, str]]
) -> None:
    """
    Record the application's response in the transaction, which fails if the status is 400 or above.

    `headers` may already have a vote, from an inner middleware or from a service to which the handler has forwarded
    the request. Such a vote becomes part of this transaction's own, and the middleware then drops its header.
    """
    # A proxy limits the total size of the headers, so the vote may only use the room that the others leave.
    room_bytes = _HEADERS_BYTES_MAX
    for name, value in headers:
        if name.lower() == VOTE_HEADER.lower():
            transaction.include_vote(value)
        else:
            room_bytes -= len(f"{name}: {value}\r\n")
    if room_bytes > 0:  # otherwise the application already relies on larger buffers
        transaction.limit_vote(room_bytes - _SERVER_HEADERS_BYTES)
    if status >= HTTPStatus.BAD_REQUEST:
        transaction.fail(f"it answered with status {status}")
    if status < HTTPStatus.INTERNAL_SERVER_ERROR:
        set_abort_advice(transaction, "")  # clearing the advice undoes `abort_on_server_error`
