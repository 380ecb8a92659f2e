"""OpenTelemetry tracing, with a span for each operation that runs inside one of the application's spans."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from opentelemetry import trace

from coordlib.monitoring.base import error_code, operation_name
from coordlib.operations.request import OpGen

__all__ = ["Spans"]


class Spans:
    """
    A `request.Instrument` that records an OpenTelemetry span for each operation.

    Spans include the name of the lock, map or stream, but never keys or values.
    """

    def __init__(self, tracer_provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("coordlib", tracer_provider=tracer_provider)

    def __call__(self, operation: OpGen[Any]) -> Callable[[BaseException | None], None]:
        if not trace.get_current_span().is_recording():
            return lambda _: None  # otherwise each step of coordlib's own threads would begin a trace
        name = operation_name(operation)
        attributes = {"db.system.name": "coordlib", "db.operation.name": name}
        target = getattr(inspect.getgeneratorlocals(operation).get("self"), "name", None)
        if isinstance(target, str):
            attributes["db.collection.name"] = target
        span = self._tracer.start_span(name, kind=trace.SpanKind.CLIENT, attributes=attributes)

        def end(error: BaseException | None) -> None:
            if code := error_code(error):
                span.set_attribute("error.type", code)
                span.set_status(trace.StatusCode.ERROR)
            span.end()

        return end
