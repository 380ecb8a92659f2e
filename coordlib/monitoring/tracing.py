"""
OpenTelemetry tracing, with a span for each operation that runs inside one of the application's spans.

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

# These spans are current while they last, so that they contain the spans that begin in the meantime.
_PARENTS: Final = frozenset(("transaction", "transactions.call", "transactions.commit"))

# These spans cover the application's own code, and not a request.
_INTERNAL: Final = frozenset(("transaction", "locks.hold"))

_parent_of: Final = WeakKeyDictionary[trace.Span, trace.Span]()  # for each span that has been made current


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
            return ignore_result  # otherwise each step of coordlib's own threads would begin a trace
        span_name = target if name == "services.call" else name
        kind = trace.SpanKind.INTERNAL if name in _INTERNAL else trace.SpanKind.CLIENT
        span = self._tracer.start_span(span_name, trace.set_span_in_context(parent), kind, _attributes(name, target))
        if name in _PARENTS:
            _parent_of[span] = parent
            _make_current(span)
        return partial(_end, span, parent)


def _current_span() -> trace.Span:
    """
    Return the current span, or its parent if it is one of ours that has ended.

    An application may commit a transaction inside a span of its own. Leaving that span then makes the transaction's
    span current again, although it has ended.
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
        key = "coordlib.participants" if name.startswith("transactions.") else "db.collection.name"
        attributes[key] = target
    return attributes


def _make_current(span: trace.Span) -> None:
    # A transaction may end in a copy of the context that began it, where `context.detach` would log an error.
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
