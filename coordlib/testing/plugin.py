"""
The pytest plugin: its fixtures, the `coordlib` marker, and the options.

pytest loads this module in every project that has coordlib installed. It must therefore be cheap to import, do nothing
until a test uses a fixture or an option, and prefix every name that it adds. It offers three kinds of cluster:

* With `--coordlib-local`, the application's own cluster objects use a temporary cluster for the whole session. This
  registers three further plugins: `isolation` releases the locks that a test leaves held, `reopening` reopens the
  cluster objects that it closes, and `clean_slate` removes data for `coordlib_clean_slate` and `coordlib_empty_maps`.
* The fixture `coordlib_cluster` is a new in-process cluster for one test.
* The fixture `coordlib_sim` is a simulated cluster. The test runs once for each seed that its marker asks for.
"""

from __future__ import annotations

import atexit
import shutil
import tempfile
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import pytest

from coordlib.system import fork, is_member_supported

if TYPE_CHECKING:
    import coordlib
    from coordlib.testing import Simulation
    from coordlib.testing.clean_slate import CleanSlate

MARKER: Final = (
    "coordlib(seeds=1, members=3, faults='none', ...): options for the `coordlib_sim` fixture: "
    "the number of seeds to run the test with, and arguments for coordlib.testing.Simulation"
)
_CLEAN_SLATE_PLUGIN: Final = "coordlib-clean-slate"
_DIRECTORY: Final = pytest.StashKey[str]()  # on the config: the temporary directory, only with --coordlib-local
_SIMULATION: Final = pytest.StashKey["Simulation"]()  # on a test: its `coordlib_sim`
_FAILURE: Final = pytest.StashKey[BaseException]()  # on such a test: the exception with which it failed


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("coordlib", "clusters for tests (coordlib)")
    group.addoption(
        "--coordlib-local",
        action="store_true",
        help="make Cluster.from_env() and connect() use a temporary cluster instead of the one configured in "
        "the environment, and release the locks that each test leaves held",
    )
    parser.addini(
        "coordlib_keep",
        "names or glob patterns of locks, elections, leases, groups and once_per claims that --coordlib-local never "
        "releases",
        type="linelist",
    )
    group.addoption(
        "--coordlib-seed",
        type=int,
        default=None,
        metavar="N",
        help="run simulations that use the `coordlib_sim` fixture with this seed only",
    )


@pytest.hookimpl(wrapper=True)  # run before plugins such as pytest-django import the application
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None]:
    """With --coordlib-local, replace the cluster that the environment configures with one in a temporary directory."""
    if early_config.known_args_namespace.coordlib_local:
        from coordlib.config.sources import NOT_WITH_LOCAL_DIR
        from coordlib.config.table import variable_of

        patch = pytest.MonkeyPatch()
        early_config.add_cleanup(patch.undo)
        # Empty the settings that conflict with `local_dir`. If we deleted them, a .env file could set them again.
        for name in NOT_WITH_LOCAL_DIR:
            patch.setenv(variable_of(name), "")
        directory = tempfile.mkdtemp(prefix="coordlib-")
        patch.setenv(variable_of("local_dir"), directory)
        # A new cluster has nothing to recover, and recovery's connections would prevent dropping a test database.
        patch.setattr("coordlib.api.cluster.runtime.RECOVERY_LAUNCHES_MAX", 0)
        # Exit handlers run in reverse order, so this one runs after those that close the application's cluster objects.
        atexit.register(_remove, directory, fork.process())
        if not is_member_supported():  # on Windows, a member cannot run with a data directory
            from coordlib.api.cluster.base import start_member_in_memory

            start_member_in_memory(directory)
        early_config.stash[_DIRECTORY] = directory
    return (yield)


def _remove(directory: str, owner: object) -> None:
    """Remove `directory` if this is the process that created it. A forked child inherits the exit handler too."""
    if fork.process() is owner:
        shutil.rmtree(directory, ignore_errors=True)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", MARKER)
    if _DIRECTORY in config.stash:
        from coordlib.testing.clean_slate import CleanSlate
        from coordlib.testing.isolation import LeftoverReleaser, PluginClient
        from coordlib.testing.reopening import Reopener

        client = PluginClient(config.stash[_DIRECTORY])
        config.add_cleanup(client.close)
        config.pluginmanager.register(client, "coordlib-client")
        config.pluginmanager.register(LeftoverReleaser(client, config.getini("coordlib_keep")), "coordlib-isolation")
        config.pluginmanager.register(Reopener(), "coordlib-reopening")
        config.pluginmanager.register(CleanSlate(client), _CLEAN_SLATE_PLUGIN)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrise a test that uses `coordlib_sim` if its marker asks for more than one seed."""
    if "_coordlib_seed" not in metafunc.fixturenames:
        return
    definition = metafunc.definition
    count = _options(definition).get("seeds", 1)
    if not isinstance(count, int) or count < 1:
        raise pytest.UsageError(f"{definition.nodeid}: coordlib(seeds=...) must be at least 1, got {count!r}")
    if count > 1:
        given = metafunc.config.getoption("coordlib_seed")
        first = _first_seed(definition)
        seeds = range(first, first + count) if given is None else [given]
        metafunc.parametrize("_coordlib_seed", seeds, ids=[f"seed={seed}" for seed in seeds])


def _options(item: Any) -> dict[str, Any]:
    """Return the merged arguments of the `coordlib` markers on a test, its class and its module."""
    options: dict[str, Any] = {}
    for marker in reversed(list(item.iter_markers("coordlib"))):  # the nearest marker wins
        if marker.args:
            raise pytest.UsageError(
                f"{item.nodeid}: the marker coordlib takes only keyword arguments, such as seeds=20"
            )
        options.update(marker.kwargs)
    return options


def _first_seed(item: Any) -> int:
    # The seed depends only on the test's name, not on the order of the tests or the working directory.
    owner = item.cls.__name__ if item.cls is not None else ""
    return crc32(f"{item.path.name}::{owner}::{item.originalname or item.name}".encode()) % 1_000_000


@pytest.fixture
def _coordlib_seed(request: pytest.FixtureRequest) -> int:
    """Provide the seed of a test that has only one. For several, `pytest_generate_tests` overrides this fixture."""
    given: int | None = request.config.getoption("coordlib_seed")
    return _first_seed(request.node) if given is None else given


@pytest.fixture
def coordlib_sim(request: pytest.FixtureRequest, _coordlib_seed: int) -> Iterator[Simulation]:
    """Provide a `coordlib.testing.Simulation`, configured by the test's `coordlib` marker."""
    from coordlib.testing import Simulation

    item = request.node
    options = _options(item)
    options.pop("seeds", None)
    simulation = Simulation(_coordlib_seed, **options)
    simulation.repeat_with = f"pytest '{item.nodeid}' --coordlib-seed={_coordlib_seed}"
    item.stash[_SIMULATION] = simulation
    # pytest does not raise a test's exception inside its fixtures, so a `with` block would always see a success.
    # Instead, `pytest_runtest_makereport` saves the exception, and we pass it to `__exit__` ourselves.
    simulation.__enter__()
    try:
        yield simulation
    finally:
        failure = item.stash.get(_FAILURE, None)
        failure_type = None if failure is None else type(failure)
        simulation.__exit__(failure_type, failure, None)


@pytest.fixture
def coordlib_cluster() -> Iterator[coordlib.Cluster]:
    """Provide a new, running in-process cluster, as created by `coordlib.local()`."""
    import coordlib

    with coordlib.local() as local:
        yield local


@pytest.fixture
def coordlib_clean_slate(request: pytest.FixtureRequest) -> None:
    """
    Remove all data from the cluster of `--coordlib-local` before the test, and from this process's copies.

    Streams continue their numbering, and the ids of appends are remembered. If that matters, use `coordlib_cluster`.

    This empties maps and streams, and resets counters, latches, barriers, `keep_events`, consumer groups and
    projections, including anything that fixtures with a wider scope have written. The fixture fails if a consumer or a
    watch of this process has not caught up after 30 seconds, and does not wait for consumers or watches in other
    processes. These things carry over:

    * An emptied stream has version 0 and matches `NO_STREAM`, but its next event continues the old numbering. A
      consumer's `lag()` counts the deleted events until it has passed them.
    * `keep_history()` stays in force.
    * Watches report the removal of the keys, so create a watch in the test that iterates over it.
    * Events that `keep_events()` has dropped still count as lost, so test retention with `coordlib_cluster`.
    * A projection that outlives a test does not call `on_live` again, and keeps its last `error`. An asynchronous
      handler or callback whose event loop was stopped continues in the next test.
    * Event classes are remembered, except those that are defined in test modules, `conftest.py` and plugins. Two
      classes with the same name can therefore fail a test, but only if the same cluster object has used both.

    With or without this fixture, `--coordlib-local` breaks the locks that a test has left held, and releases its
    leases, elections, group memberships and `once_per` claims. It keeps those that were taken on import or by a fixture
    with a wider scope, and those that match the setting `coordlib_keep`. It leaves a semaphore or a read lock alone
    while such a fixture is one of its holders.

    `--coordlib-local` also reopens the application's cluster objects, except one that a fixture has closed during its
    set-up. A fixture that uses a cluster object in its teardown should call `start()` first. If tests share a
    `TestClient`, do not enter a second one, because the end of the second client's lifespan stops the services for
    both.
    """
    _clean_slate_of(request).clean()


@pytest.fixture
def coordlib_empty_maps(request: pytest.FixtureRequest) -> None:
    """Clear every map in the cluster of `--coordlib-local` before the test, and leave all other data alone."""
    _clean_slate_of(request).empty_maps()


def _clean_slate_of(request: pytest.FixtureRequest) -> CleanSlate:
    slate: CleanSlate | None = request.config.pluginmanager.get_plugin(_CLEAN_SLATE_PLUGIN)
    if slate is None:
        pytest.fail(f"the fixture {request.fixturename} needs the option --coordlib-local", pytrace=False)
    return slate


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """If a test with a simulation has failed, save its exception for `coordlib_sim`, and describe the run."""
    report = yield
    simulation = item.stash.get(_SIMULATION, None)
    if simulation is not None and call.excinfo is not None and report.failed:
        from coordlib.testing import SimulationFailed

        if call.when == "call":
            item.stash[_FAILURE] = call.excinfo.value
        has_timeline = call.excinfo.errisinstance(SimulationFailed)
        report.sections.append(
            ("coordlib", simulation._describe_seed() if has_timeline else simulation._describe_run())
        )
    return report
