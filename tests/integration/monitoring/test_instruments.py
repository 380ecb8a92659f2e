"""Tests of the metrics and tracing spans that coordlib records for its operations."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from contextvars import Context, copy_context
from pathlib import Path
from typing import get_args
from unittest.mock import Mock

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

import coordlib
from coordlib.operations.instruments import OperationName
from tests.support.clusters import SECRET
from tests.support.command_line import free_endpoint
from tests.support.completeness import check_complete
from tests.support.programs import Program, until
from tests.support.status_site import Site


def test_operation_metrics_have_stable_names(cluster: coordlib.Cluster, site: Site) -> None:
    """Users' dashboards depend on these names."""
    cluster.metrics()  # calling this again must not double the counts
    with cluster.lock("report"), cluster.transaction():
        cluster.map("rates")["eur"] = 1
    cluster.counter("hits").add()
    with pytest.raises(KeyError):
        cluster.map("rates")["usd"]
    with pytest.raises(coordlib.VersionConflict):
        cluster.stream("order-1").append(("Paid", {}), expected=7)
    metrics = site.metrics()
    for name in ("locks.acquire", "locks.release", "maps.put", "maps.get", "counters.add", "transactions.commit"):
        assert metrics[f"operation_duration_seconds_count {name}"] == 1
    with cluster.lock("report"), ThreadPoolExecutor() as pool:
        assert pool.submit(cluster.lock("report").acquire, blocking=False).result() is None
    # Neither the missing key nor the busy lock counts as an error.
    errors = [name for name in site.metrics() if name.startswith("operation_errors_total")]
    assert errors == ["operation_errors_total version-conflict streams.append"]
    assert [metrics[name] for name in ("up", "is_leader", "member_up local", "objects keys")] == [1] * 4
    assert metrics["disk_write_duration_seconds_count"] >= 4


def test_every_name_of_an_operation_is_documented() -> None:
    page = Path(coordlib.__file__).parents[1].joinpath("docs/operate/monitoring.md").read_text()
    documented = {"transaction"}
    for prefix, names in re.findall(r"^(\w+\.) +(.*)", page.partition("## Names of operations")[2], re.MULTILINE):
        documented |= {prefix + name for name in names.split()}
    check_complete(required=get_args(OperationName), listed=documented, where="docs/operate/monitoring.md")


def test_locks_report_their_waits_holds_and_timeouts(cluster: coordlib.Cluster, site: Site) -> None:
    with cluster.lock("report"), cluster.election("scheduler"), ThreadPoolExecutor() as pool:
        assert pool.submit(cluster.lock("report").acquire, blocking=False).result() is None
        assert pool.submit(cluster.lock("report").acquire, timeout=0.01).result() is None
        waiting = cluster.lock("report")
        waiter = pool.submit(waiting.acquire)
        until(lambda: waiting.info().waiters)
        waiting.cancel()
        assert waiter.result() is None
    with cluster.transaction():
        with cluster.lock("a"), cluster.lock("a"):
            pass
        assert site.metrics()["lock_hold_seconds_count"] == 1  # the transaction still holds it
    metrics = site.metrics()
    names = "lock_wait_seconds_count", "lock_timeouts_total", "lock_hold_seconds_count"
    assert [metrics[name] for name in names] == [2, 1, 2]


def test_failed_transactions_are_counted_by_reason(cluster: coordlib.Cluster, site: Site) -> None:
    with pytest.raises(coordlib.TransactionAborted), cluster.transaction(timeout=0.01) as tx:
        until(lambda: not tx.remaining())
    with suppress(ZeroDivisionError), cluster.transaction():
        raise ZeroDivisionError
    metrics = site.metrics()
    assert metrics["operation_duration_seconds_count transaction"] == 2
    errors = [name for name in metrics if re.fullmatch("operation_errors_total .* transaction", name)]
    assert errors == ["operation_errors_total deadline transaction"]


@contextmanager
def tracing(cluster: coordlib.Cluster | coordlib.AsyncCluster) -> Iterator[list[ReadableSpan]]:
    """Run the block in a span named "request", and afterwards fill the list with all spans, in order of their start."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    cluster.trace(tracer_provider=provider)
    spans: list[ReadableSpan] = []
    with provider.get_tracer("shop").start_as_current_span("request") as request:
        yield spans
        assert trace.get_current_span() is request
    spans += sorted(exporter.get_finished_spans(), key=lambda span: span.start_time or 0)


def paths_of(spans: list[ReadableSpan]) -> list[str]:
    paths: dict[int, str] = {}
    for span in spans:
        assert span.context is not None
        prefix = "" if span.parent is None else f"{paths[span.parent.span_id]} > "
        paths[span.context.span_id] = prefix + span.name
    return [path.removeprefix("request > ") for path in list(paths.values())[1:]]


class Payments:
    def charge(self) -> None: ...

    def prepare(self, transaction: object) -> bytes:
        return b"charge"

    def commit(self, redo: bytes) -> None: ...

    def abort(self, redo: bytes) -> None: ...

    def restore(self, *state: object) -> None: ...


def test_a_transaction_has_one_span_with_its_calls_votes_and_decision(cluster: coordlib.Cluster) -> None:
    cluster.participant("payments")(Payments())
    cluster.host_services()

    def serve(header: str) -> str:
        with cluster.join_transaction(header, "Reserve") as joined:
            pass
        return joined.vote

    with tracing(cluster) as spans, cluster.transaction() as tx:
        with cluster.lock("orders"), cluster.transaction():
            cluster.map("orders")["ada@example.org"] = "a secret"
        cluster.service("payments").charge()
        with cluster.export_transaction("Reserve") as call:
            call.receive(Context().run(serve, call.header))
    inside = ["locks.acquire", "locks.hold", "maps.put", "locks.release", "payments/charge", "transactions.call"]
    assert paths_of(spans) == [
        "transaction",
        *(f"transaction > {name}" for name in inside),
        "transaction > transactions.commit",
        *(f"transaction > transactions.commit > transactions.{name}" for name in ("prepare", "decide", "finish")),
    ]
    attributes = {span.name: dict(span.attributes or {}) for span in spans}
    assert attributes["transaction"]["coordlib.transaction.id"] == tx.gtid.hex()
    assert attributes["transaction"]["coordlib.transaction.outcome"] == "committed"
    assert attributes["payments/charge"] == {"rpc.system.name": "coordlib", "rpc.method": "payments/charge"}
    assert attributes["locks.hold"]["db.collection.name"] == "orders"
    assert not re.search("ada@|secret", str(attributes))


def test_the_span_of_a_failed_transaction_has_the_id_and_cause_of_its_error(cluster: coordlib.Cluster) -> None:
    users = cluster.map("users")
    with tracing(cluster) as spans, pytest.raises(coordlib.TransactionConflict) as caught, cluster.transaction():
        users["ada@example.org"] = users.get("ada@example.org")
        Context().run(users.put, "ada@example.org", 1)
    (span,) = (span for span in spans if span.name == "transaction")
    assert span.attributes is not None
    assert span.attributes["coordlib.transaction.id"] == caught.value.gtid.hex()
    assert (span.attributes["error.type"], span.attributes["coordlib.transaction.outcome"]) == ("conflict", "aborted")
    assert span.status.description == "a key of map 'users' was changed while the transaction was running"


def test_the_last_run_of_a_function_has_the_reason_that_its_caller_gets(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")

    @cluster.transactional(timeout=1)
    def take() -> None:
        stock["apples"] = stock.get("apples", 0) - 1
        Context().run(stock.add, "apples", 1)

    with tracing(cluster) as spans, pytest.raises(coordlib.TransactionConflict) as caught:
        take()
    *earlier, last = (dict(span.attributes or {}) for span in spans if span.name == "transaction")
    assert {attributes["error.type"] for attributes in earlier} == {"conflict"}
    assert (last["error.type"], last["coordlib.transaction.id"]) == ("deadline", caught.value.gtid.hex())
    assert "transaction > transaction" not in paths_of(spans)


def test_a_transaction_that_ends_in_a_copy_of_its_context_is_traced_without_errors(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with tracing(cluster) as spans:
        context = copy_context()
        tx = context.run(cluster.transaction().begin)
        context.run(copy_context).run(tx.commit)
    assert paths_of(spans) == ["transaction", "transaction > transactions.commit"]
    assert not [record for record in caplog.records if record.name.startswith("opentelemetry")]


def test_tracing_continues_after_a_commit_inside_a_span_of_the_application(cluster: coordlib.Cluster) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    cluster.trace(tracer_provider=provider)
    tracer = provider.get_tracer("shop")
    with tracer.start_as_current_span("request") as request:
        transaction = cluster.transaction().begin()
        with tracer.start_as_current_span("save"):
            transaction.commit()
        cluster.map("stock")["apples"] = 1
    (put,) = [span for span in exporter.get_finished_spans() if span.name == "maps.put"]
    assert put.parent == request.get_span_context()


def test_leaving_a_group_is_traced(cluster: coordlib.Cluster) -> None:
    group = cluster.group("workers")
    with tracing(cluster) as spans:
        group.join()
        group.leave()
    assert paths_of(spans) == ["groups.join", "groups.leave"]


def test_a_scrape_asks_nothing_while_no_member_is_connected(silent_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = Mock(return_value={})
    monkeypatch.setattr("coordlib.api.consumers.progress.consumer_stats", ask)
    client = coordlib.connect(f"tcp://127.0.0.1:{silent_port}", cluster="shop", secret=SECRET)
    with closing(client):
        assert list(client.metrics().collect())
    ask.assert_not_called()


def test_concurrent_tasks_get_separate_transaction_spans() -> None:
    async def main() -> list[ReadableSpan]:
        async with coordlib.AsyncCluster.local() as cluster:

            @cluster.transactional
            async def count(name: str) -> None:
                await cluster.map(name).add("hits", 1)

            with tracing(cluster) as spans:
                await asyncio.gather(count("a"), count("b"))
        return spans

    paths = [path for path in paths_of(asyncio.run(main())) if path.endswith("maps.add")]
    assert paths == ["transaction > maps.add"] * 2


def test_monitoring_starts_no_node() -> None:
    cluster = coordlib.local()
    cluster.asgi()
    cluster.trace()
    CollectorRegistry(auto_describe=True).register(cluster.metrics())
    assert cluster._node.current_driver is None


def test_spans_are_children_of_the_applications_span_and_end_with_a_cancelled_task() -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            cluster.trace(tracer_provider=provider)
            async with cluster.lock("report"):  # outside of a span
                with provider.get_tracer("shop").start_as_current_span("request"):
                    waiter = asyncio.create_task(cluster.lock("report").acquire())
                    with pytest.raises(coordlib.VersionConflict):
                        await cluster.stream("order-1").append(("Paid", {}), expected=7)
                    waiter.cancel()
                    await asyncio.wait([waiter])
            assert not await cluster.lock("report").locked()

    asyncio.run(main())
    *spans, request = exporter.get_finished_spans()
    spans = [span for span in spans if span.name != "locks.wait"]  # the task may be cancelled before it has queued
    found = [(span.name, (span.attributes or {})["db.collection.name"], span.status.is_ok) for span in spans]
    assert found == [("streams.append", "order-1", False), ("locks.acquire", "report", True)]
    assert all(span.parent == request.context for span in spans)


@pytest.mark.slow
def test_one_worker_reports_the_operations_of_all(tmp_path: Path) -> None:
    code = """
import prometheus_client
registry = prometheus_client.CollectorRegistry()
registry.register(cluster.metrics())
cluster.counter("hits").add()
if os.fork() == 0:
    cluster.counter("hits").add()
    os._exit(0)
os.wait()
print(registry.get_sample_value("coordlib_operation_duration_seconds_count", {"operation": "counters.add"}))
"""
    settings = {"CLUSTER": "shop", "NODE": "a", "MEMBERS": f"a={free_endpoint()}", "SECRET": SECRET}
    environment = {f"COORDLIB_{name}": value for name, value in settings.items()}
    environment |= {"COORDLIB_DATA_DIR": str(tmp_path / "data"), "PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    with Program(code, environment) as program:
        assert program.line() == "2.0"


def test_a_missing_prometheus_multiprocess_directory_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path / "missing"))
    with pytest.raises(coordlib.ConfigError, match="create it"):
        coordlib.local().metrics()
