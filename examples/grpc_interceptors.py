"""
Interceptors that carry a transaction in unary gRPC calls. Copy them into your project, and add them on both sides::

    channel = grpc.intercept_channel(channel, ClientInterceptor(cluster))
    server = grpc.server(executor, interceptors=[ServerInterceptor(cluster)])

Every unary method of that server can then join, so review each one with the checklist in docs/guide/web-services.md.
Inside a transaction, streams are refused, and `future()` waits for the response. The interceptors do not support
`grpc.aio`.

A call takes part only if it uses an intercepted channel and has the transaction's context. To call from another thread,
use `pool.submit(contextvars.copy_context().run, stub.Reserve, request)`, and wait for the result inside the
transaction. Otherwise the callee commits independently. A handler must never copy its metadata to a plain channel,
because the vote of that call would be lost.

To try it, install grpcio and run `python examples/grpc_interceptors.py`.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

import coordlib
from coordlib.contrib.web import expecting
from coordlib.errors import AuthenticationError

HEADER = "coordlib-transaction"
VOTE = "coordlib-vote"
NO_RESPONSE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
NO_STREAMS = "a streaming call cannot take part in a transaction"


class ClientInterceptor(
    grpc.UnaryUnaryClientInterceptor,  # type: ignore[misc]  # grpcio has no type hints
    grpc.UnaryStreamClientInterceptor,  # type: ignore[misc]
    grpc.StreamUnaryClientInterceptor,  # type: ignore[misc]
    grpc.StreamStreamClientInterceptor,  # type: ignore[misc]
):
    """An interceptor that sends the current transaction with each call. Its server needs a `ServerInterceptor`."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self._cluster = cluster

    def intercept_unary_unary(self, send: Callable[..., Any], details: Any, request: object) -> Any:
        # A handler may pass on the metadata that it has received, but each call needs a header of its own.
        metadata = [(key, value) for key, value in details.metadata or () if key != HEADER]
        if not self._cluster.in_transaction():
            return send(details._replace(metadata=metadata), request)
        with self._cluster.export_transaction(details.method) as call:
            timeout = call.timeout if details.timeout is None else min(details.timeout, call.timeout)
            # `send` returns an RpcError instead of raising it. Errors carry a vote too.
            outcome = send(details._replace(metadata=[*metadata, (HEADER, call.header)], timeout=timeout), request)
            vote = dict(outcome.trailing_metadata() or ()).get(VOTE)
            if vote is None and outcome.code() in NO_RESPONSE:
                raise outcome.exception()  # the transaction aborts, even if the application catches this
            call.receive(vote, description=f"with {outcome.code().name} and no valid vote")
        return outcome

    def _intercept_stream(self, send: Callable[..., Any], details: Any, request: object) -> Any:
        if self._cluster.in_transaction():
            error = coordlib.UsageError(f"{details.method} was not sent, because {NO_STREAMS}")
            self._cluster.current_transaction().fail(str(error))  # the error of a future may never be read
            raise error
        return send(details, request)

    intercept_unary_stream = intercept_stream_unary = intercept_stream_stream = _intercept_stream


class ServerInterceptor(grpc.ServerInterceptor):  # type: ignore[misc]
    """An interceptor that runs a handler in its caller's transaction, if there is one. Put it first in the list."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self._cluster = cluster
        self._has_served = False

    def intercept_service(self, find_handler: Callable[..., Any], details: Any) -> Any:
        if not self._has_served:
            self._has_served = True
            self._cluster.is_ready()  # starts recovery in the background; unlike `start`, it never raises or reopens
        handler, header = find_handler(details), dict(details.invocation_metadata).get(HEADER)
        if handler is None or header is None:
            return handler
        if handler.request_streaming or handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(_refuse_stream)

        def serve(request: object, context: grpc.ServicerContext) -> object:
            try:
                tx = self._cluster.join_transaction(header, details.method)
            except AuthenticationError as error:
                context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))
            except coordlib.TransactionAborted as refusal:
                _add_vote(context, refusal.vote)
                context.abort(grpc.StatusCode.ABORTED, str(refusal))
            try:
                with tx:
                    response = handler.unary_unary(request, context)
                    if context.code() not in (None, grpc.StatusCode.OK):
                        tx.fail(f"it answered with {context.code().name}")
                        return b""
                    # Serializing can fail too, so it has to precede the vote.
                    message = handler.response_serializer(response) if handler.response_serializer else response
                    if not isinstance(message, bytes):
                        raise TypeError(f"a response must serialize to bytes, not {type(message).__name__}")
                    return message
            finally:  # also after an exception, which is how `context.abort` works
                if tx.has_voted:
                    _add_vote(context, tx.vote)

        return grpc.unary_unary_rpc_method_handler(serve, handler.request_deserializer)


def _add_vote(context: grpc.ServicerContext, vote: str) -> None:
    others = [(key, value) for key, value in context.trailing_metadata() or () if key != VOTE]
    context.set_trailing_metadata([*others, (VOTE, vote)])


def _refuse_stream(requests: object, context: grpc.ServicerContext) -> None:
    context.abort(grpc.StatusCode.FAILED_PRECONDITION, NO_STREAMS)


def main(cluster: coordlib.Cluster) -> None:
    """Serve a method and call it. Its messages are plain bytes, so that the example needs no generated code."""

    def reserve(sku: bytes, context: grpc.ServicerContext) -> bytes:
        if sku != b"apple":
            context.abort(grpc.StatusCode.NOT_FOUND, f"there is no {sku.decode()}")
        cluster.on_commit(lambda: print("reserved an apple"))  # a real handler would write to its database
        return b""

    methods = {"Reserve": grpc.unary_unary_rpc_method_handler(reserve)}
    inventory = grpc.method_handlers_generic_handler("Inventory", methods)
    server = grpc.server(ThreadPoolExecutor(), [inventory], interceptors=[ServerInterceptor(cluster)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()

    with grpc.intercept_channel(grpc.insecure_channel(f"127.0.0.1:{port}"), ClientInterceptor(cluster)) as channel:
        call_reserve = channel.unary_unary("/Inventory/Reserve")
        with cluster.transaction():
            try:
                with expecting(coordlib.ServiceError):  # otherwise a failed call prevents the commit
                    call_reserve(b"pear")
            except grpc.RpcError as error:  # the callee has written nothing, so the transaction can continue
                print(error.details())
                call_reserve(b"apple")
    server.stop(grace=None).wait()


if __name__ == "__main__":
    with coordlib.local() as local:
        main(local)
