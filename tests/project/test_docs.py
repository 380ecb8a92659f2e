"""
Run every Python block in the documentation. See docs/internals/testing.md for how to write such blocks.

The blocks of a page run in order, as one module, in an empty directory. Those with the label "With asyncio:" form a
second module. Tracebacks show the page's line numbers.
"""

from __future__ import annotations

import ast
import asyncio
import importlib
import importlib.util
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import dedent
from types import ModuleType
from typing import Any

import psycopg
import pytest

import coordlib
from coordlib import databases
from coordlib.api.cluster.node import ClusterNode
from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.ports import free_port
from tests.support.clusters import SECRET
from tests.support.etcd import servers

pytest_plugins = ["pytester"]

ROOT = Path(__file__).resolve().parents[2]
PAGES = {path: path.read_text("utf-8") for path in sorted((ROOT / "docs").rglob("*.md"))}
BLOCK = re.compile(r"^ *(?:```py(?:thon)?\b[^\n]*|<!-- test)\n(.*?)^ *(?:```|-->)$", re.M | re.S)
ASYNCIO_LABEL = "With asyncio:\n\n"
FILE_NAME = re.compile(r"# ([\w/]+\.py)\b")
OTHER_SYSTEM = re.compile(r"# With (Redis|etcd|Dask)\b")
SERVICE_GUIDES = {ROOT / f"docs/guide/{name}.md" for name in ("django", "fastapi", "sqlalchemy")}
STARTS_A_SERVER = re.compile(r'fixture\("(conninfo|etcd_url|\w+_server)"\)|PostgreSQLServer\(')

# The guide to ids shows Dask, and says that these libraries work in the same way.
ID_TASKS = {
    "Ray": """
import ray
from shop.ids import new_ids

@ray.remote
def load(rows):
    return dict(zip(new_ids(len(rows)), rows))

ray.init()
print(ray.get([load.remote(["apple", "pear"]) for _ in range(4)]))
""",
    "joblib": """
from joblib import Parallel, delayed
from shop.ids import new_ids

def load(rows):
    return dict(zip(new_ids(len(rows)), rows))

print(Parallel(n_jobs=2)(delayed(load)(["apple", "pear"]) for _ in range(4)))
""",
}


@pytest.fixture
def conninfo(postgresql_server: PostgreSQLServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """
    Yield the DSN of an empty PostgreSQL database for the examples on a documentation page.

    The shared test server has `fsync` off, so the resource classes, such as `PostgreSQL`, are patched to use
    `is_durable=False`. Any resources that the examples create are closed after the test.
    """
    name = f"page_{os.urandom(4).hex()}"
    with psycopg.connect(postgresql_server.dsn(), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    with ExitStack() as stack:

        def make(kind: Any, *arguments: Any, **options: Any) -> Any:
            return stack.enter_context(closing(kind(*arguments, **options, is_durable=False)))

        for kind in ("PostgreSQL", "MariaDB", "SQLAlchemy"):
            monkeypatch.setattr(databases, kind, partial(make, getattr(databases, kind)))
        yield postgresql_server.dsn(name)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Change to an empty working directory, and set the environment variables for a single-member cluster."""
    members = f"a=tcp://127.0.0.1:{free_port()}"
    settings = {"CLUSTER": "shop", "NODE": "a", "MEMBERS": members, "SECRET": SECRET, "DATA_DIR": "data"}
    for name, value in settings.items():
        monkeypatch.setenv(f"COORDLIB_{name}", value)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for path in tmp_path.rglob("*.py"):
        parts = path.relative_to(tmp_path).with_suffix("").parts
        for length in range(len(parts)):
            sys.modules.pop(".".join(parts[: length + 1]), None)


@pytest.fixture
def redis_client(redis_socket: Path) -> Iterator[Any]:
    with importlib.import_module("redis").Redis(unix_socket_path=str(redis_socket)) as client:
        yield client


@pytest.fixture
def etcd_client() -> Iterator[Any]:
    with servers(count=1) as etcd:
        host, port = etcd.leader().address.split(":")
        client = importlib.import_module("etcd3gw").client(host, int(port))
        with client.session:
            yield client


def _close_clusters_with(stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `stack` close every cluster object that a page creates, so that examples need not close them."""
    construct = ClusterNode.__init__

    def construct_and_register(node: ClusterNode, *arguments: Any, **options: Any) -> None:
        construct(node, *arguments, **options)
        if node.name:  # simulated cluster objects have no name, and the simulation closes them
            stack.callback(node.close, None)

    monkeypatch.setattr(ClusterNode, "__init__", construct_and_register)


def _import_as(path: Path, source: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(source, "utf-8")
    importlib.invalidate_caches()
    importlib.import_module(".".join(path.with_suffix("").parts))


def _block(guide: str, text: str) -> str:
    """Return the only code block of a guide that contains `text`."""
    (source,) = (block for block in BLOCK.findall(PAGES[ROOT / f"docs/guide/{guide}.md"]) if text in block)
    return str(source)


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_the_sweeper_in_the_locks_guide_releases_its_lock_on_sigterm() -> None:
    command = [sys.executable, "-c", _block("locks", "# sweeper.py")]
    with coordlib.Cluster.from_env() as cluster, subprocess.Popen(command) as worker:
        try:
            cluster.map("sweeps").wait_for("count", timeout=60)
        finally:
            worker.terminate()
        assert worker.wait() == 0
        assert not cluster.lock("sweeper").locked()


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_the_exporter_in_the_locks_guide_stops_when_its_cluster_object_closes() -> None:
    page: dict[str, Any] = {}
    exec(_block("locks", "def export_until_stopped"), page)
    finished = threading.Event()

    def keep_changing(other: coordlib.Cluster) -> None:
        while not finished.wait(0.05):
            other.map("exports").add("march")

    with coordlib.Cluster.from_env() as cluster, coordlib.Cluster.from_env() as other, ThreadPoolExecutor(1) as writer:
        writer.submit(keep_changing, other)
        try:
            page["export_until_stopped"](cluster, lambda change: cluster.close(wait=False))
        finally:
            finished.set()


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_the_cron_job_in_the_locks_guide_runs_only_once() -> None:
    wrapper = [sys.executable, "-m", "coordlib", "locks", "run", "report", "--skip", "--"]
    once = [sys.executable, "-c", _block("locks", "# once.py"), "report", "1800"]
    with coordlib.Cluster.from_env():
        assert [subprocess.check_output([*wrapper, "echo", "ran"]) for _ in range(2)] == [b"ran\n", b"ran\n"]
        assert [subprocess.check_output([*wrapper, *once, "echo", "ran"]) for _ in range(2)] == [b"ran\n", b""]


@pytest.mark.slow
@pytest.mark.parametrize("system", ["Redis", "etcd"])
def test_the_redis_and_etcd_examples_in_the_migration_guide_run(system: str, request: pytest.FixtureRequest) -> None:
    blocks = BLOCK.findall(PAGES[ROOT / "docs/start/comparison.md"])
    (source,) = (block for block in blocks if block.startswith(f"# With {system}"))
    exec(source, {system.lower(): request.getfixturevalue(f"{system.lower()}_client")})


@pytest.mark.slow
@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("library", ["Dask", pytest.param("Ray", marks=pytest.mark.ray), "joblib"])
def test_the_tasks_in_the_ids_guide_mint_distinct_ids(library: str) -> None:
    Path("shop").mkdir()
    Path("shop/ids.py").write_text(_block("ids", "# shop/ids.py"), "utf-8")
    Path("main.py").write_text(ID_TASKS.get(library) or _block("ids", "# With Dask"), "utf-8")
    # Ray keeps Unix sockets in its directory, which therefore needs a short path.
    with coordlib.Cluster.from_env(), TemporaryDirectory(dir="/tmp") as scratch:
        environment = {**os.environ, "TMPDIR": scratch, "RAY_TMPDIR": scratch, "RAY_USAGE_STATS_ENABLED": "0"}
        output = subprocess.check_output([sys.executable, "main.py"], env=environment, text=True)
    assert len(set(re.findall(r"(\d+): '(?:apple|pear)'", output))) == 8


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["strict", "auto"])
def test_the_test_modules_in_the_testing_guide_pass_twice(mode: str, pytester: pytest.Pytester) -> None:
    blocks = BLOCK.findall(PAGES[ROOT / "docs/guide/testing-your-application.md"])
    modules = [block for block in blocks if block.startswith("# test_")]
    pytester.makepyfile(**{f"test_{number}": source for number, source in enumerate(modules * 2)})
    pytester.makeini(f"[pytest]\nasyncio_mode = {mode}\nusefixtures = coordlib_clean_slate")
    pytester.runpytest_subprocess("--coordlib-local", timeout=100).assert_outcomes(passed=4)


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(
            path, id=str(path.relative_to(ROOT)), marks=[pytest.mark.slow] if STARTS_A_SERVER.search(text) else []
        )
        for path, text in PAGES.items()
        if BLOCK.search(text) and path not in SERVICE_GUIDES  # see test_service_guides.py
    ],
)
@pytest.mark.usefixtures("long_commit_timeouts")
def test_the_code_blocks_of_a_page_run(
    page: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def printed() -> list[str]:
        return capsys.readouterr().out.splitlines()

    module = ModuleType("page")
    del module.__spec__  # if it is None, formatting a traceback through the page causes a warning
    monkeypatch.setitem(sys.modules, "page", module)  # dataclasses look up field types in sys.modules
    with asyncio.Runner() as runner, ExitStack() as stack:
        _close_clusters_with(stack, monkeypatch)
        vars(module).update(
            coordlib=coordlib,
            cluster=stack.enter_context(coordlib.local()),
            fixture=request.getfixturevalue,
            printed=printed,
        )
        asyncio_namespace: dict[str, Any] = {"coordlib": coordlib}
        if ASYNCIO_LABEL in PAGES[page]:
            async_stack = AsyncExitStack()
            asyncio_namespace["cluster"] = runner.run(async_stack.enter_async_context(coordlib.AsyncCluster.local()))
            stack.callback(lambda: runner.run(async_stack.aclose()))
        for block in BLOCK.finditer(PAGES[page]):
            source = dedent(block[1])
            if OTHER_SYSTEM.match(source) or source.startswith(("# abort.py", "# test_visits.py")):
                continue  # these blocks have their own tests
            if named := FILE_NAME.match(source):
                _import_as(Path(named[1]), source)
                continue
            source = "\n" * PAGES[page].count("\n", 0, block.start(1)) + source
            code = compile(source, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
            namespace = asyncio_namespace if PAGES[page].endswith(ASYNCIO_LABEL, 0, block.start()) else vars(module)
            if coroutine := eval(code, namespace):
                runner.run(coroutine)
