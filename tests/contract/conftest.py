"""
The contract suite: each test of the public API is written once, and runs in each cell of a matrix.

A cell is a face (threads or asyncio) and a backend (local, members, etcd or shards: see `backends.py`).

- `def test_...(cluster)` runs in all eight cells. For asyncio, see `asyncio_face.py`.
- `async def test_...(cluster)` is about tasks, for example their cancellation. It runs on all backends with an
  `AsyncCluster`.
- `@pytest.mark.threads_only("why")` is about what only `Cluster` has, for example signals. It runs on all backends,
  too.
- `@pytest.mark.refused_on("shards")` uses a feature that this backend lacks. There it must end with the words of
  `REFUSALS`.
- `@pytest.mark.sends_nothing` checks what a handle does by itself, such as refusing arguments. It runs on `local()`
  alone.
- A test without `cluster` makes its own clusters, processes or simulation, and runs once.

`--cells all` runs every cell, and `--cells etcd` those of one backend. The default runs each test in its first cell,
and a fixed sample of the others. `--cells rest` runs exactly what the default leaves out.
"""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Generator, Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest

import coordlib
from tests.support.backends import BACKENDS
from tests.support.blocking_adapter import BlockingAdapter

REFUSALS = {"shards": "cannot be used in one atomic step: this cluster has shards"}
SAMPLE_ONE_IN = 40
FACE = pytest.StashKey[BlockingAdapter]()


class Cell(NamedTuple):
    face: str
    backend: str


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "cell" not in metafunc.fixturenames:
        return
    faces = ["threads", "asyncio"]
    if inspect.iscoroutinefunction(metafunc.function):
        faces = ["asyncio"]
    elif metafunc.definition.get_closest_marker("threads_only"):
        faces = ["threads"]
    backends = ["local"] if metafunc.definition.get_closest_marker("sends_nothing") else BACKENDS
    cells = [Cell(face, backend) for backend in backends for face in faces]
    rest = [cell for cell in cells[1:] if not _is_in_sample(metafunc.definition.name, cell)]
    wanted = metafunc.config.getoption("--cells")
    if wanted == "sample":
        cells = [cell for cell in cells if cell not in rest]
    elif wanted == "rest":
        cells = rest
    elif wanted != "all":
        cells = [cell for cell in cells if cell.backend == wanted]
    metafunc.parametrize("cell", cells, ids="-".join)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """Leave out the tests that have none of the wanted cells."""

    def is_wanted(item: pytest.Function) -> bool:
        if "cell" in item.fixturenames:
            return isinstance(item.callspec.params["cell"], Cell)
        return bool(config.getoption("--cells") != "rest")

    items[:] = filter(is_wanted, items)


def _is_in_sample(test: str, cell: Cell) -> bool:
    return zlib.crc32(f"{test} {cell.face} {cell.backend}".encode()) % SAMPLE_ONE_IN == 0


@pytest.fixture
def cluster(cell: Cell, request: pytest.FixtureRequest) -> Iterator[Any]:
    """A started handle of a new cluster."""
    backend = BACKENDS[cell.backend]
    if cell.face == "threads":
        with backend(coordlib.Cluster, request) as handle, handle:
            yield handle
        return
    with backend(coordlib.AsyncCluster, request) as handle, closing(BlockingAdapter()) as face:
        request.node.stash[FACE] = face
        try:
            face.run_task(handle.start())
            yield handle if inspect.iscoroutinefunction(request.function) else face.wrap(handle)
        finally:
            face.run_task(handle.close())


@pytest.fixture
def no_wait_for_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call of a service that nobody hosts fails at once."""
    monkeypatch.setattr("coordlib.api.transactions.services.HOST_WAIT_SHARE", 0)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an `async def` in the event loop of its cluster."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    pyfuncitem.stash[FACE].run_task(test(**arguments))
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """In a cell that refuses the feature, the test passes if it meets that refusal, and only then."""
    cell = getattr(item, "funcargs", {}).get("cell")
    if cell is None or not any(cell.backend in marker.args for marker in item.iter_markers("refused_on")):
        yield
        return
    with pytest.raises((coordlib.UsageError, AssertionError)) as caught:
        yield
    # A test that expects another UsageError at that place ends with an AssertionError.
    error = caught.value if isinstance(caught.value, coordlib.UsageError) else caught.value.__context__
    if not (isinstance(error, coordlib.UsageError) and REFUSALS[cell.backend] in str(error)):
        raise caught.value
