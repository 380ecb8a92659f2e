"""Settings, fixtures and hooks shared by all tests."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, settings

import coordlib
from coordlib.node.client.copies import Copies
from coordlib.testing.databases import MariaDBServer, MySQLServer, PostgreSQLServer
from coordlib.testing.etcd import EtcdCluster
from tests.support import suites
from tests.support.clusters import ThreeMembers
from tests.support.command_line import Members, start_members
from tests.support.database_servers import WITHOUT_FSYNC, running
from tests.support.etcd import servers
from tests.support.platforms import install_command
from tests.support.settings import clean_environment

pytest_plugins = ["tests.support.leaks"]
pytest.register_assert_rewrite("tests.support.conformance")

# Generate the same examples in every run. Disable Hypothesis's time limits, because the machine may be busy.
settings.register_profile(
    "repeatable", settings(), derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("repeatable")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """
    Report how many tests were skipped for each missing program.

    A missing program is recognised by the reason for the skip, which has the form "NAME is not installed: COMMAND".
    """
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    missing = {reason: count for reason, count in reasons.items() if " is not installed: " in reason}
    for reason, count in sorted(missing.items()):
        terminalreporter.write_line(f"{count} skipped, because {reason}", yellow=True)
    if others := len(skipped) - sum(missing.values()):
        terminalreporter.write_line(f"{others} skipped for other reasons: ARGS=-rs lists them")


@pytest.fixture(scope="session", autouse=True)
def environment_of_tests() -> Iterator[None]:
    """Remove the developer's own settings from the environment, and give transactions a generous timeout."""
    with patch.dict(os.environ, clean_environment(), clear=True):
        yield


@pytest.fixture(scope="session", autouse=True)
def enable_sigint() -> Iterator[None]:
    """
    Make sure that SIGINT is not ignored, because some tests send it.

    A shell starts background jobs with SIGINT ignored, and their child processes inherit that setting.
    """
    before = signal.getsignal(signal.SIGINT)
    if before is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def short_tmp_path() -> Iterator[Path]:
    """A temporary directory for Unix sockets. On macOS, `tmp_path` is too long for a socket's address."""
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as directory:
        yield Path(directory).resolve()


@pytest.fixture
def cluster(coordlib_cluster: coordlib.Cluster) -> coordlib.Cluster:
    return coordlib_cluster


@pytest.fixture
def solo(tmp_path: Path) -> Iterator[Members]:
    """A running cluster with a single member, named "solo"."""
    with closing(start_members(["solo"], tmp_path)) as members:
        yield members


@pytest.fixture(scope="session")
def postgresql_server() -> Iterator[PostgreSQLServer]:
    with running(lambda: PostgreSQLServer(fsync="off", max_prepared_transactions=32)) as server:
        yield server


@pytest.fixture(scope="session")
def mariadb_server() -> Iterator[MariaDBServer]:
    with running(lambda: MariaDBServer(*WITHOUT_FSYNC)) as server:
        yield server


@pytest.fixture(scope="session")
def mysql_server() -> Iterator[MySQLServer]:
    with running(lambda: MySQLServer(*WITHOUT_FSYNC)) as server:
        yield server


@pytest.fixture
def redis_socket(short_tmp_path: Path) -> Iterator[Path]:
    """The Unix socket of a temporary Redis server."""
    if not shutil.which("redis-server"):
        end = pytest.fail if os.environ.get("REQUIRE_DATABASES") == "1" else pytest.skip
        end("Redis is not installed: " + install_command(apt="redis-server", brew="redis"))
    command = ["redis-server", "--port", "0", "--unixsocket", "socket"]
    with subprocess.Popen(command, cwd=short_tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout and any("ready to accept" in line.lower() for line in server.stdout)
            yield short_tmp_path / "socket"
        finally:
            server.kill()


@pytest.fixture(scope="session")
def etcd() -> Iterator[EtcdCluster]:
    with servers() as running:
        yield running


@pytest.fixture
def etcd_url(etcd: EtcdCluster) -> str:
    """Return the URL of the shared etcd cluster, with a key prefix that is unique to this test."""
    return f"{etcd.url}/{os.urandom(8).hex()}"


@pytest.fixture
def start_three_members(tmp_path: Path) -> Iterator[Callable[..., ThreeMembers]]:
    started: list[ThreeMembers] = []

    def make(**settings: Any) -> ThreeMembers:
        three_members = ThreeMembers(tmp_path, **settings)
        started.append(three_members)
        three_members.start()
        for node in three_members.nodes.values():
            node.start()
        return three_members

    yield make
    for three_members in started:
        three_members.discard()


@pytest.fixture
def three_members(start_three_members: Callable[..., ThreeMembers]) -> ThreeMembers:
    return start_three_members()


@pytest.fixture
def lagging_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep each copy at its revision until a read or a write waits for a later one."""
    publish = Copies._publish

    def publish_on_demand(self: Copies) -> None:
        if self._waiting_reads:
            publish(self)

    def publish_and_read(self: Copies, request: Any, now: int) -> None:
        if request.sequence and self._cohorts:
            publish(self)
        read(self, request, now)

    read = Copies.read
    monkeypatch.setattr(Copies, "_publish", publish_on_demand)
    monkeypatch.setattr(Copies, "read", publish_and_read)


@pytest.fixture
def long_commit_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """
    Make commits and aborts wait up to 30 seconds for their participants.

    With the default timeouts, a commit on a busy machine could return before all participants have finished. The test
    would then inspect them too early.
    """
    for name in ("GRACE_MS", "ABORT_MS"):
        monkeypatch.setattr(f"coordlib.txn.commit.{name}", 30_000)
    monkeypatch.setattr("coordlib.api.transactions.callees.callee.HOOKS_SECONDS", 30)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all-frameworks", action="store_true", help="run each application server with every framework")
    parser.addoption(
        "--suite",
        default="all",
        choices=["all", "quick", "rest", "sample"],
        help="run only the quick suite, the rest, or a sample of the rest; see tests/support/suites.py",
    )
    parser.addoption(
        "--changed-since",
        metavar="COMMIT",
        help="add to the sample all tests that the changes since this commit are likely to break",
    )
    parser.addoption(
        "--cells",
        default="sample",
        choices=["sample", "main", "all", "local", "members", "etcd", "shards", "aged"],
        help="which combinations of API and backend the contract suite runs on; see tests/contract/conftest.py",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Refuse an unknown commit before any worker has started."""
    if commit := config.getoption("--changed-since"):
        suites.affected_modules(commit)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep the quick suite from importing other test modules, whose packages may not be installed."""
    is_module = collection_path.match("test_*.py")
    if is_module and config.getoption("--suite") == "quick" and not suites.has_quick_tests(collection_path):
        return True
    return None  # let pytest's other rules decide


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """Drop the tests that are not in the suite that `--suite` selects."""
    suite = config.getoption("--suite")
    if suite == "quick":
        items[:] = [item for item in items if suites.is_quick(item)]
    elif suite == "rest":
        items[:] = [item for item in items if not suites.is_quick(item)]
    elif suite == "sample":
        items[:] = [item for item in items if not suites.is_quick(item) and suites.is_in_sample(item)]
