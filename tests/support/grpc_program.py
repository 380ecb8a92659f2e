"""
A program that checks the interceptors of the gRPC example, with an ordinary SQLAlchemy handler as the callee.

It needs its own process, because gRPC's threads and fork handlers would disturb other tests. Its argument is the URL of
a PostgreSQL database. Only the rows whose names begin with "kept" should be committed.
"""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import coordlib
from coordlib.contrib.web import expecting, independent_calls
from coordlib.databases import SQLAlchemy
from coordlib.errors import TransactionAborted, UsageError
from examples.grpc_interceptors import HEADER, ClientInterceptor, ServerInterceptor

STREAMS = ("unary_stream", "stream_unary", "stream_stream")

cluster = coordlib.local(transaction_timeout=60)
engine = create_engine(sys.argv[1])
cluster.resource(SQLAlchemy("shop", engine, is_durable=False))
served: list[str] = []
has_timed_out = threading.Event()


def insert(name: str, context: grpc.ServicerContext) -> str | None:
    served.append(name)
    if name == "missing":
        context.abort(grpc.StatusCode.NOT_FOUND, "no such item")
    with Session(engine) as session:
        session.execute(text("INSERT INTO item VALUES (:name)"), {"name": name})
        if name == "kept after a conflict" and served.count(name) == 1:
            session.execute(text("DO 'BEGIN RAISE serialization_failure; END'"))
        session.commit()
    match name:
        case "status":
            context.set_code(grpc.StatusCode.FAILED_PRECONDITION)
        case "exception":
            raise LookupError
        case "invalid response":
            return None
        case "slow":
            has_timed_out.wait(60)
    return "done"


def stream(request: object, context: grpc.ServicerContext) -> None:
    context.abort(grpc.StatusCode.UNKNOWN, "the handler has run")


def check_outcomes(call: Any) -> None:
    assert call("kept without a transaction") == "done"
    with cluster.transaction():
        assert call("kept") == "done"
    with pytest.raises(KeyError), cluster.transaction():
        call("undone")
        raise KeyError


def check_errors(call: Any) -> None:
    with cluster.transaction():
        with pytest.raises(grpc.RpcError, match="NOT_FOUND"), expecting(coordlib.ServiceError):
            call("missing")
        call("kept after an error")
    for name, why in {"status": "PRECONDITION", "exception": "LookupError", "invalid response": "TypeError"}.items():
        with pytest.raises(TransactionAborted, match=why), cluster.transaction(), pytest.raises(grpc.RpcError):
            call(name)
    cluster.transactional(lambda: call("kept after a conflict"))()
    assert served.count("kept after a conflict") == 2


def check_missing_response(call: Any) -> None:
    with pytest.raises(TransactionAborted, match="TypeError"), cluster.transaction(), pytest.raises(grpc.RpcError):
        call("invalid response")


def check_second_calls(call: Any) -> None:
    with pytest.raises(TransactionAborted, match="cannot see"), cluster.transaction():
        call("first")
        call("second")
    with cluster.transaction(), independent_calls():
        call.future("kept first")
        call("kept second", metadata=[(HEADER, "copied")])


def check_timeouts(call: Any) -> None:
    for name, remaining_ms in [("slow", 100), ("late", -1)]:
        with pytest.raises(TransactionAborted, match="deadline"), cluster.transaction() as tx:
            tx._scope.work.expires_ms = cluster._node.clock() + remaining_ms
            call(name)
    has_timed_out.set()


def check_refusals(plain: grpc.Channel, intercepted: grpc.Channel) -> None:
    def call(channel: grpc.Channel, kind: str, **options: object) -> None:
        list(getattr(channel, kind)(f"/Shop/{kind}")(b"" if kind == "unary_stream" else iter([b""]), **options))

    for kind in STREAMS:
        with pytest.raises(grpc.RpcError, match="the handler has run"):
            call(intercepted, kind)
        with pytest.raises(TransactionAborted, match="streaming"), cluster.transaction(), pytest.raises(UsageError):
            call(intercepted, kind)
        with pytest.raises(grpc.RpcError, match="streaming"):
            call(plain, kind, metadata=[(HEADER, "any")])
    with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
        plain.unary_unary("/Shop/Insert")(b"stranger", metadata=[(HEADER, "forged")])


def main() -> None:
    methods = {kind: getattr(grpc, f"{kind}_rpc_method_handler")(stream) for kind in STREAMS}
    methods["Insert"] = grpc.unary_unary_rpc_method_handler(insert, bytes.decode, str.encode)
    methods["Raw"] = grpc.unary_unary_rpc_method_handler(insert, bytes.decode)
    with cluster, ThreadPoolExecutor() as pool:
        server = grpc.server(
            pool, [grpc.method_handlers_generic_handler("Shop", methods)], [ServerInterceptor(cluster)]
        )
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}") as plain:
            intercepted = grpc.intercept_channel(plain, ClientInterceptor(cluster))
            for check in (check_outcomes, check_errors, check_second_calls, check_timeouts):
                check(intercepted.unary_unary("/Shop/Insert", str.encode, bytes.decode))
            check_missing_response(intercepted.unary_unary("/Shop/Raw", str.encode))
            check_refusals(plain, intercepted)
        server.stop(grace=None).wait()


if __name__ == "__main__":
    main()
