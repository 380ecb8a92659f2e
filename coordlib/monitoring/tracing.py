"""
OpenTelemetry tracing, with a span for each operation that runs inside one of the application's spans.

`Cluster.trace` installs `Spans`. Each operation then calls `begin` with its name and its *target*, such as the name of
a lock, and later passes its result to the function that `begin` has returned.

Source: OpenTelemetry's semantic conventions for database clients, for RPC clients and for recording errors.
"""

from __future__ import annotations

from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from opentelemetry import context, trace

from coordlib.operations.instruments import Finish, OperationName, Result, ignore_result
from coordlib.txn.gtid import text_of

__all__ = ["Spans"]

# The operations whose span becomes the current span, so that the spans that begin during them are its children.
_PARENTS: Final = frozenset(("transaction", "transactions.call", "transactions.commit"))

# The operations whose span covers the application's own code, such as the body of a `with` block, and not a request.
_INTERNAL: Final = frozenset(("transaction", "locks.hold"))

# The parent of each span of an operation in `_PARENTS`. See `_current_span`.
_parent_of: Final = WeakKeyDictionary[trace.Span, trace.Span]()


class Spans:
    """
    An `Instrument` that records an OpenTelemetry span for each operation.

    Spans include the name of the lock, map, stream or service, but never keys or values.
    """

    def __init__(self, tracer_provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("coordlib", tracer_provider=tracer_provider)

    def begin(self, name: OperationName, target: str) -> Finish:
        parent = _current_span()
        if not parent.is_recording():
            # The application is not tracing this code. A span without a parent would begin a new trace, and so would
            # every operation of coordlib's background threads.
            return ignore_result
        span_name = target if name == "services.call" else name
        kind = trace.SpanKind.INTERNAL if name in _INTERNAL else trace.SpanKind.CLIENT
        span = self._tracer.start_span(span_name, trace.set_span_in_context(parent), kind, _attributes(name, target))
        if name in _PARENTS:
            if span.is_recording():  # a tracer that records nothing may return one span to all its callers
                _parent_of[span] = parent
            _make_current(span)
        return partial(_end, span, parent)


def _current_span() -> trace.Span:
    """
    Return the current span, or its parent if it is one of ours that has ended.

    Suppose that an application begins a transaction, opens a span of its own, and commits inside that span. When it
    leaves its span, OpenTelemetry restores the previous one, which is the transaction's, although that has ended.
    """
    span = trace.get_current_span()
    while not span.is_recording() and span in _parent_of:
        span = _parent_of[span]
    return span


def _attributes(name: OperationName, target: str) -> dict[str, str]:
    if name == "services.call":
        return {"rpc.system.name": "coordlib", "rpc.method": target}
    attributes = {"db.system.name": "coordlib", "db.operation.name": name}
    if target:
        # For a step of a transaction, the target names the participants. Otherwise it names a lock, a map or similar.
        key = "coordlib.participants" if name.startswith("transactions.") else "db.collection.name"
        attributes[key] = target
    return attributes


def _make_current(span: trace.Span) -> None:
    # This is never undone with `context.detach`, which logs an error if a transaction ends in a copy of the context
    # that began it. Instead, `_end` calls this function again with the parent.
    context.attach(trace.set_span_in_context(span))


def _end(span: trace.Span, parent: trace.Span, result: Result) -> None:
    if trace.get_current_span() is span:
        _make_current(parent)
    if result.gtid:
        span.set_attribute("coordlib.transaction.id", text_of(result.gtid))
    if result.outcome:
        span.set_attribute("coordlib.transaction.outcome", result.outcome)
    if result.failure:
        span.set_attribute("error.type", result.failure)
        span.set_status(trace.StatusCode.ERROR, result.cause or None)
    span.end()
