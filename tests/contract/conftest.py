"""
The contract suite: each test of the public API is written once and runs in every cell of a matrix.

A cell combines an API (threads or asyncio) with a backend (local, members, etcd, shards or aged). The backends are
defined in `tests/support/backends.py`. The cluster of `aged` is old and full, so a test must not assume that its maps
and events are the only ones: the `base` fixture gives the position to count from. That cluster is slow to start, so
each test runs on it with only one API.

- `def test_...(cluster)` runs in all nine cells. In the asyncio cells, `cluster` is an `AsyncCluster` wrapped by
  `tests/support/blocking_adapter.py`.
- `async def test_...(cluster)` tests behaviour that is specific to tasks, such as cancellation. It runs on every
  backend with an `AsyncCluster`.
- `@pytest.mark.threads_only("why")` marks a test that applies only to `Cluster`, such as one that uses signals. It runs
  on every backend.
- `@pytest.mark.refused_on("shards")` marks a test of a feature that the named backend lacks. On that backend, the test
  must raise a `UsageError` with the message given in `REFUSALS`.
- `@pytest.mark.sends_nothing` marks a test that does not depend on the backend, such as an argument check. It
  runs only on `local()`.
- `@pytest.mark.aged_only` marks a test that reads the old state of `aged`, and runs only there.
- A test without the `cluster` fixture creates its own clusters, processes or simulation, and runs once.

By default, each test runs once on the local backend, and also in a fixed sample of its other cells, which never
includes `aged`. `--cells all` runs every cell. `--cells main` adds only the other API on `local`, and one API on
`members`, except in the modules that `--changed-since` selects. With these two, the cells outside the sample count as
slow tests. `--cells etcd` runs the cells of one backend.
"""

from __future__ import annotations

import inspect
import zlib
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest

import coordlib
from tests.support import aged, suites
from tests.support.backends import BACKENDS
from tests.support.blocking_adapter import BlockingAdapter

REFUSALS = {"shards": "cannot be used in one atomic step: this cluster has shards"}
SAMPLE_ONE_IN = 40
ADAPTER = pytest.StashKey[BlockingAdapter]()


class Cell(NamedTuple):
    api: str
    backend: str


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "cell" not in metafunc.fixturenames:
        return
    apis = ["threads", "asyncio"]
    if inspect.iscoroutinefunction(metafunc.function):
        apis = ["asyncio"]
    elif metafunc.definition.get_closest_marker("threads_only"):
        apis = ["threads"]
    backends = list(BACKENDS)
    if metafunc.definition.get_closest_marker("sends_nothing"):
        backends = ["local"]
    elif metafunc.definition.get_closest_marker("aged_only"):
        backends = ["aged"]
    cells = [Cell(api, backend) for backend in backends for api in (apis[:1] if backend == "aged" else apis)]
    default_cell = Cell(apis[0], "local")
    sample = [cell for cell in cells if cell == default_cell or _is_in_sample(metafunc.definition.name, cell)]
    wanted = metafunc.config.getoption("--cells")
    if wanted == "sample":
        parameters = [pytest.param(cell) for cell in sample]
    elif wanted in ("main", "all"):
        if wanted == "main" and not suites.is_affected(metafunc.definition.path, metafunc.config):
            main = [*sample, Cell(apis[-1], "local"), Cell(apis[0], "members")]
            cells = [cell for cell in cells if cell in main]
        parameters = [pytest.param(cell, marks=[] if cell in sample else [pytest.mark.slow]) for cell in cells]
    else:
        parameters = [pytest.param(cell) for cell in cells if cell.backend == wanted]
    metafunc.parametrize("cell", parameters, ids="-".join)


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Drop the tests that do not run in any of the cells selected by `--cells`."""

    def is_wanted(item: pytest.Function) -> bool:
        return "cell" not in item.fixturenames or isinstance(item.callspec.params["cell"], Cell)

    items[:] = filter(is_wanted, items)


def _is_aged(item: pytest.Function) -> bool:
    cell = item.callspec.params["cell"] if "cell" in item.fixturenames else None
    return isinstance(cell, Cell) and cell.backend == "aged"


def _is_in_sample(test: str, cell: Cell) -> bool:
    if cell.backend == "aged":
        return False  # a single test would make its process build the old state
    return zlib.crc32(f"{test} {cell.api} {cell.backend}".encode()) % SAMPLE_ONE_IN == 0


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Function) -> None:
    """Build the old state before any fixture can patch the library, because later tests share that state."""
    if _is_aged(item):
        aged.old_state()


@pytest.fixture
def cluster(cell: Cell, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Start a new cluster on the test's backend, and yield a sync or async cluster object as `cell` specifies."""
    backend = BACKENDS[cell.backend]
    if cell.api == "threads":
        with backend(coordlib.Cluster, request) as instance, instance:
            yield instance
        return
    with backend(coordlib.AsyncCluster, request) as instance, closing(BlockingAdapter()) as adapter:
        request.node.stash[ADAPTER] = adapter
        try:
            adapter.run_task(instance.start())
            yield instance if inspect.iscoroutinefunction(request.function) else adapter.wrap(instance)
        finally:
            del request.node.stash[ADAPTER]  # pytest keeps every test until the end, and would keep its cluster too
            adapter.run_task(instance.close())


@pytest.fixture
def base(cell: Cell) -> int:
    """The position of the cluster's newest event when the test begins. The test's first event is at `base + 1`."""
    return aged.EVENTS if cell.backend == "aged" else 0


@pytest.fixture
def old_usage(request: pytest.FixtureRequest) -> Counter[str]:
    """How much of each quota is in use when the test begins."""
    return Counter(aged.old_state().usage if _is_aged(request.node) else {})


@pytest.fixture
def no_wait_for_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make service calls fail immediately if no process hosts the service, instead of waiting for one to start."""
    monkeypatch.setattr("coordlib.api.transactions.calls.service_calls.HOST_WAIT_SHARE", 0)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an `async def` test in the event loop that owns its cluster object."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    pyfuncitem.stash[ADAPTER].run_task(test(**arguments))
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """On a backend named by a test's `refused_on` marker, pass the test only if it raises the expected `UsageError`."""
    cell = getattr(item, "funcargs", {}).get("cell")
    if cell is None or not any(cell.backend in marker.args for marker in item.iter_markers("refused_on")):
        yield
        return
    with pytest.raises((coordlib.UsageError, AssertionError)) as caught:
        yield
    # If the test expected a different UsageError from the same call, pytest.raises() raises an AssertionError.
    error = caught.value if isinstance(caught.value, coordlib.UsageError) else caught.value.__context__
    if not (isinstance(error, coordlib.UsageError) and REFUSALS[cell.backend] in str(error)):
        raise caught.value
