"""Tests of the metrics and tracing spans that coordlib records for its operations."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

import coordlib
from tests.support.clusters import SECRET
from tests.support.command_line import free_endpoint
from tests.support.programs import Program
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
    found = [(span.name, (span.attributes or {})["db.collection.name"], span.status.is_ok) for span in spans]
    assert found == [("streams.append", "order-1", False), ("locks.acquire", "report", True)]
    assert all(span.parent == request.context for span in spans)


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
