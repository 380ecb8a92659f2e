"""A small web service that joins its caller's transaction over HTTP."""

from __future__ import annotations

import contextlib
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

import httpx

import coordlib
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.httpx import Transport
from coordlib.contrib.web import HEADER, WSGIMiddleware
from tests.support.databases import INSERT, Postgres
from tests.support.resources import run_recovery

ORIGIN = "http://inventory"
LONG = 60.0  # a timeout, in seconds, that tests should never reach


class Undo(Exception):
    """Raised by a test to roll back a transaction."""


class Shop:
    """
    A WSGI application backed by PostgreSQL.

    A request for `/NAME/STATUS` inserts a row (unless NAME is "nothing") and responds with STATUS. To do more work in
    the same transaction, a test can assign a function to the attribute `also`.
    """

    def __init__(self, cluster: coordlib.Cluster, postgres: Postgres) -> None:
        self.cluster, self.postgres, self.names = cluster, postgres, postgres.rows
        self.database = postgres.register(cluster, postgres.make("shop"))
        self.requests: list[dict[str, Any]] = []
        self.also: Callable[[Any], object] = lambda tx: None
        self.app = WSGIMiddleware(self.plain_app, cluster, paths=["/"])

    def plain_app(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        self.requests.append(environ)
        _, name, status = environ["PATH_INFO"].encode("latin-1").decode().split("/")
        with self.cluster.transaction() as tx:
            connection = tx.enlist(self.database)
            connection.execute(*(("SELECT 1",) if name == "nothing" else (INSERT, [name])))
            self.also(tx)
        start_response(f"{status} Whatever", [("Location", environ["QUERY_STRING"])])
        return [b"done"]

    def client(self, transport: httpx.BaseTransport | None = None) -> httpx.Client:
        transport = Transport([ORIGIN], transport=transport or httpx.WSGITransport(self.app))
        return httpx.Client(base_url=ORIGIN, transport=transport, follow_redirects=True)

    def transaction(self) -> coordlib.Transaction:
        return self.cluster.transaction()

    def forget_prepared_branches(self) -> None:
        """
        Simulate a crash of the shop: drop its prepared branches from memory, but leave them prepared in PostgreSQL.
        """
        branches = self.cluster._node.component(Coordinator).agent.service_branches
        assert branches is not None
        for key in list(branches.live):
            branch = branches.live.pop(key)
            branches._on_end(branch)
            for participant in branch.participants:
                participant.branch.connection.close()  # type: ignore[attr-defined]
                participant.branch._cancel_timer()  # type: ignore[attr-defined]

    def finish_prepared_branches(self) -> None:
        """
        Make the shop ask the cluster for the outcomes of its prepared branches, until it has finished all of them.
        """
        branches = self.cluster._node.component(Coordinator).agent.service_branches
        assert branches is not None
        while branches.live:
            for branch in list(branches.live.values()):
                branch.next_question_ms = 0
            for branch in branches.due():
                self.cluster._node.run(branches.inquire_gen(branch))

    def recover(self) -> None:
        while self.postgres.prepared():
            run_recovery(self.cluster)


class Network(httpx.BaseTransport):
    """
    An httpx transport that duplicates requests and can lose responses.

    For each name in `names`, the transport delivers a copy of the request, and the shop inserts a row with that name.
    The caller receives the last response, or a `ReadError` if `should_lose_responses` is set.
    """

    def __init__(self, shop: Shop, *names: str) -> None:
        self.names, self.shop, self.should_lose_responses = names, shop, False

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        self.header = request.headers[HEADER]
        for name in self.names:
            self.shop.also = lambda tx, name=name: tx.enlist(self.shop.database).execute(INSERT, [name])  # type: ignore[misc]
            response = httpx.WSGITransport(self.shop.app).handle_request(request)
        if self.should_lose_responses:
            raise httpx.ReadError("lost")
        return response


class _ThreadingServer(ThreadingMixIn, WSGIServer):
    pass


class _QuietHandler(WSGIRequestHandler):
    def log_message(self, *_: Any) -> None:
        pass


@contextlib.contextmanager
def serving(app: Any, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Serve a WSGI application on a free port, and yield its URL."""
    with make_server("127.0.0.1", 0, app, _ThreadingServer, _QuietHandler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            yield f"{'http' if tls is None else 'https'}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
