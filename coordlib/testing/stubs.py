"""Testing a caller without its callee: `vote_headers` gives a stubbed HTTP response the vote that it needs."""

from __future__ import annotations

from contextvars import Context
from http import HTTPStatus
from typing import Any

from coordlib import AsyncCluster, Cluster
from coordlib.api.base import Node
from coordlib.api.context.lookup import request_scope
from coordlib.api.transactions.callees.joining import CalleeTransaction, join_gen
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.web.callee import abort_on_server_error, note_response
from coordlib.contrib.web.headers import HEADER, VOTE_HEADER
from coordlib.errors import TransactionAborted
from coordlib.txn.exports import LISTENERS, SAFE_METHODS, Listener

__all__ = ["vote_headers"]


def vote_headers(cluster: Cluster | AsyncCluster, request: Any, status: int = 200) -> dict[str, str]:
    """
    Return the headers that a stubbed response to `request` needs in order to take part in the caller's transaction.

    For example, with httpx::

        def billing(request):
            return httpx.Response(201, json={"id": 7}, headers=vote_headers(cluster, request, 201))

        client = httpx.Client(transport=Transport("http://billing", transport=httpx.MockTransport(billing)))

    The stub votes as a real callee would. With a status below 300, a request such as a POST counts as having written,
    so a second call to the same service is refused. With any other status, it has written nothing, and the caller
    needs `expecting` in order to commit. With a 5xx, the transaction aborts. A request such as a GET never writes.

    Args:
        cluster: The caller's cluster object.
        request: Any object with the attributes `method` and `headers`, such as the request of an HTTP client or
            server. If it carries no transaction, the result is empty.
        status: The status of the stubbed response.

    Raises:
        AuthenticationError: The request's transaction belongs to another cluster.
    """
    header = request.headers.get(HEADER)
    if header is None:
        return {}
    # A stub usually runs in its caller's context, whereas a callee must be outside the caller's block.
    return {VOTE_HEADER: Context().run(_vote, cluster._node, header, request.method, status)}


def _vote(node: Node, header: str, method: str, status: int) -> str:
    try:
        transaction = node.run(join_gen(CalleeTransaction, node, header, method))
    except TransactionAborted as rejection:
        return rejection.vote
    abort_on_server_error(transaction, method)
    with transaction:
        if method not in SAFE_METHODS and status < HTTPStatus.MULTIPLE_CHOICES:
            _imitate_write(node)
        note_response(transaction, status, headers=())
    return transaction.vote


def _imitate_write(node: Node) -> None:
    """Add a branch that votes yes. It claims to hold locks, because a caller treats those like writes."""
    scope = request_scope()
    assert scope is not None
    session = node.run(node.component(Coordinator).gtids.session_gen())
    scope.work.enlist(Listener(scope.work.name_branch(LISTENERS.tag), session, has_locks=True))
