"""
Concurrent orders that all change the same rows, in a transaction of coordlib and in two other ways.

Those are a plain commit in each service, and two-phase commit by hand with its decision in etcd. All three run their
statements and their call in the same order.

Both services use SQLAlchemy, and commit their session once. There is no web framework between them, so that the rate
depends on how long the rows are locked rather than on the processor.
"""

from __future__ import annotations

import random
import threading
from contextlib import nullcontext
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final

import psycopg
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import coordlib
from benchmarks.clients import Etcd
from benchmarks.model import HOST
from coordlib.databases import SQLAlchemy

__all__ = ["THREADS", "Callee", "Caller", "CallerByHand"]

THREADS: Final = 8
_POPULAR_ROW: Final = THREADS  # each of the rows before it belongs to one thread
_UPDATE: Final = text("UPDATE accounts SET balance = balance + 1 WHERE id = :row")


class _Service:
    """A client and an engine. The engine is only registered if the orders are atomic."""

    def __init__(self, name: str, address: dict[str, Any], dsn: str, is_atomic: bool) -> None:
        self._is_atomic = is_atomic
        self._cluster = coordlib.connect(**address)
        self._cluster.start()
        connect = partial(psycopg.connect, dsn)
        self._engine = create_engine("postgresql+psycopg://", creator=connect, pool_size=2 * THREADS)
        if is_atomic:
            self._cluster.resource(SQLAlchemy(name, self._engine))


class Callee(_Service):
    """An HTTP server that changes the row whose number is the path of the request."""

    def __init__(self, address: dict[str, Any], dsn: str, is_atomic: bool) -> None:
        super().__init__("stock", address, dsn, is_atomic)
        self._server = ThreadingHTTPServer((HOST, 0), partial(_Handler, self))
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def port(self) -> int:
        return self._server.server_port

    def reserve(self, header: str, row: int) -> str:
        """Change the row, and return the vote if there is a transaction."""
        joined = self._cluster.join_transaction(header, "reserve") if self._is_atomic else nullcontext()
        with joined as tx, Session(self._engine) as session:
            session.execute(_UPDATE, {"row": row})
            session.commit()
        return "" if tx is None else tx.vote

    def prepare(self, row: int) -> Session:
        """Change the row, and return the prepared session."""
        session = Session(self._engine, twophase=True)
        session.execute(_UPDATE, {"row": row})
        session.prepare()
        return session


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def __init__(self, callee: Callee, *arguments: Any) -> None:
        self._callee = callee
        super().__init__(*arguments)

    def do_POST(self) -> None:
        vote = self._callee.reserve(self.headers["Transaction"], int(self.path[1:]))
        self._respond(vote)

    def do_PREPARE(self) -> None:
        self._prepared = self._callee.prepare(int(self.path[1:]))
        self._respond("yes")

    def do_COMMIT(self) -> None:
        """Commit what the previous request on this connection has prepared."""
        with self._prepared as session:
            session.commit()
        self._respond("")

    def _respond(self, vote: str) -> None:
        self.send_response_only(204)
        self.send_header("Vote", vote)
        self.end_headers()


class Caller(_Service):
    """
    A service that changes one of its own rows, and has the `Callee` at `port` change another.

    Each operation is named after what its orders share, and takes a call's number from `loads.in_threads`.
    """

    def __init__(self, address: dict[str, Any], dsn: str, is_atomic: bool, port: int) -> None:
        super().__init__("orders", address, dsn, is_atomic)
        self._connections = [HTTPConnection(HOST, port, timeout=60) for _ in range(THREADS)]

    def one_row(self, number: int) -> None:
        self._order(number, own_row=number % THREADS, callee_row=_POPULAR_ROW)

    def eight_rows(self, number: int) -> None:
        self._order(number, own_row=number % THREADS, callee_row=_POPULAR_ROW + random.randrange(8))

    def one_row_and_a_lock(self, number: int) -> None:
        with self._cluster.lock("product"):
            self.one_row(number)

    def own_row_first(self, number: int) -> None:
        self._order(number, own_row=_POPULAR_ROW, callee_row=number % THREADS)

    def own_row_last(self, number: int) -> None:
        self._order(number, own_row=_POPULAR_ROW, callee_row=number % THREADS, calls_first=True)

    def _order(self, number: int, *, own_row: int, callee_row: int, calls_first: bool = False) -> None:
        with self._cluster.transaction() if self._is_atomic else nullcontext(), Session(self._engine) as session:
            if calls_first:
                self._call(number, callee_row)
            session.execute(_UPDATE, {"row": own_row})
            if not calls_first:
                self._call(number, callee_row)
            session.commit()

    def _call(self, number: int, row: int) -> None:
        def post(header: str) -> str:
            connection = self._connections[number % THREADS]
            connection.request("POST", f"/{row}", headers={"Transaction": header})
            with connection.getresponse() as response:
                return response.headers["Vote"]

        if self._is_atomic:
            with self._cluster.export_transaction("reserve") as call:
                call.receive(post(call.header))
        else:
            post("")


class CallerByHand(Caller):
    """A `Caller` that prepares both sides, stores its decision in etcd, and then commits both at the same time."""

    def __init__(self, address: dict[str, Any], dsn: str, etcd: str, port: int) -> None:
        super().__init__(address, dsn, is_atomic=False, port=port)
        self._etcd = Etcd(etcd)

    def one_row(self, number: int) -> None:
        connection = self._connections[number % THREADS]
        with Session(self._engine, twophase=True) as session:
            session.execute(_UPDATE, {"row": number % THREADS})
            connection.request("PREPARE", f"/{_POPULAR_ROW}")
            connection.getresponse().close()
            session.prepare()
            self._etcd.put(number)
            connection.request("COMMIT", "/")
            session.commit()
            connection.getresponse().close()
