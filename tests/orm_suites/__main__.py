"""Run an ORM's tests from its unpacked source distribution, and compare the results with the expected failures."""

import argparse
import os
import subprocess
import sys
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import psycopg

from coordlib.testing.databases import PostgreSQLServer
from tests.orm_suites import expected_failures
from tests.orm_suites.results import Result, load

ROOT = Path(__file__).parents[2]
DJANGO_APPS = (
    "basic",
    "bulk_create",
    "delete_regress",
    "force_insert_update",
    "get_or_create",
    "select_for_update",
    "signals",
    "transaction_hooks",
    "transactions",
    "update",
)
DJANGO_TEST_COUNT = 380
SQLALCHEMY_FILES = ("test/orm/test_transaction.py", "test/orm/test_session.py", "test/orm/test_events.py")
SQLALCHEMY_FILTER = "test_transaction or test_session.py or SessionEventsTest or SessionLifecycle"
SQLALCHEMY_TEST_COUNT = 554


@dataclass(frozen=True)
class Suite:
    """An ORM's source tree, and the driver with which its tests run."""

    source: Path
    driver: str

    def run(self, name: str, arguments: list[str], **variables: str) -> dict[str, Result]:
        """Start a temporary PostgreSQL server, run the ORM's tests in a child process, and return their results."""
        output = self.source.parent / f"{name}-{self.driver}.log"
        results = output.with_suffix(".json")
        results.unlink(missing_ok=True)
        print(f"Running {name} with {self.driver}. The output is in {output}", flush=True)
        # Some tests wait on a second connection for a lock that the enclosing transaction still holds.
        with PostgreSQLServer(fsync="off", lock_timeout="8s", log_statement="all") as server, output.open("w") as log:
            with psycopg.connect(server.dsn()) as connection:
                connection.execute("CREATE SCHEMA test_schema; CREATE SCHEMA test_schema_2")  # for SQLAlchemy
            paths = (ROOT, ROOT / "transports", self.source, self.source / "lib")
            environment = {
                **os.environ,
                **variables,
                "PYTHONPATH": os.pathsep.join(map(str, paths)),
                "PGHOST": str(server.directory),
                "PGPORT": "5432",
                "PGUSER": "coordlib",
                "ORM_SUITES_DRIVER": self.driver,
                "ORM_SUITES_RESULTS": str(results),
                "ORM_SUITES_SERVER_LOG": str(server.directory / "server.log"),
            }
            command = [sys.executable, *arguments]
            process = subprocess.run(
                command, cwd=self.source, env=environment, stdout=log, stderr=log, timeout=1800, check=False
            )
        if process.returncode not in (0, 1) or not results.exists():  # 1 means that some tests failed
            sys.exit(f"The suite did not finish. See {output}")
        return load(results)


def check(results: dict[str, Result], expected: dict[str, list[str]], count: int, *, is_control: bool = False) -> bool:
    """Print a summary and every difference from the expected results. Return True if there are no differences."""
    failed = {name for name, result in results.items() if result.error is not None}
    listed: set[str] = set()
    for entry in chain.from_iterable(expected.values()):
        tests_of_class = [name for name in results if name.startswith(f"{entry}.")]
        listed.update(tests_of_class or [entry])
    problems = [f"Unexpected failure: {name}" for name in sorted(failed - listed)]
    problems += [f"Unexpected {'pass' if name in results else 'skip'}: {name}" for name in sorted(listed - failed)]
    if len(results) != count:
        problems.append(f"Expected {count} tests, but {len(results)} ran.")
    print(
        f"  {len(results) - len(failed)} of {len(results)} tests passed, and {len(failed & listed)} failed as expected."
    )
    if late_failures := sum(results[name].body_passed for name in failed):
        print(
            f"  {late_failures} of the failures came after the test itself had passed, in the commit or the teardown."
        )
    if not is_control:
        branches = sum(result.had_branch for result in results.values())
        commits = sum(result.committed_in_two_phases for result in results.values())
        print(f"  {branches} tests had a branch in the database, and {commits} committed it in two phases.")
        if not (branches and commits):
            problems.append("The tests did not exercise the adapter.")
    for problem in problems:
        print(f"  {problem}")
    return not problems


def check_sqlalchemy(suite: Suite) -> bool:
    arguments = ["-m", "pytest", "-p", "tests.orm_suites.sqlalchemy_plugin", "--maxfail=0"]
    arguments += [f"--dburi=postgresql+{suite.driver}:///postgres", "-k", SQLALCHEMY_FILTER, *SQLALCHEMY_FILES]
    results = suite.run("sqlalchemy", arguments, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    return check(results, expected_failures.SQLALCHEMY, SQLALCHEMY_TEST_COUNT)


def check_django(suite: Suite) -> bool:
    arguments = ["tests/runtests.py", "--settings=tests.orm_suites.django_settings", "--parallel=1", *DJANGO_APPS]
    runners = "tests.orm_suites.django_runner"
    control = suite.run("django-atomic", arguments, ORM_SUITES_RUNNER=f"{runners}.AtomicRunner")
    control_matches = check(control, expected_failures.DJANGO_ATOMIC, DJANGO_TEST_COUNT, is_control=True)
    results = suite.run("django", arguments, ORM_SUITES_RUNNER=f"{runners}.CoordlibRunner")
    expected = expected_failures.DJANGO_ATOMIC | expected_failures.DJANGO_COORDLIB
    return check(results, expected, DJANGO_TEST_COUNT) and control_matches


def main() -> int:
    checks = {"sqlalchemy": check_sqlalchemy, "django": check_django}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("orm", choices=checks)
    parser.add_argument("source", type=Path, help="the unpacked source distribution")
    parser.add_argument("--driver", choices=("psycopg", "psycopg2", "asyncpg"), default="psycopg")
    options = parser.parse_args()
    if (options.orm, options.driver) == ("django", "asyncpg"):
        parser.error("Django does not support asyncpg")
    return 0 if checks[options.orm](Suite(options.source.resolve(), options.driver)) else 1


if __name__ == "__main__":
    sys.exit(main())
