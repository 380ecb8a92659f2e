"""
The division of the tests into the quick suite, which `make test` runs, and the rest, of which `.ci/run` runs a sample.

The quick suite exercises coordlib's own features with one driver and one framework of each kind, so it needs few
packages. It consists of the modules in `QUICK_MODULES`, without their slow tests and without the variants for other
databases and drivers, plus the `QUICK_TESTS`. It imports no other test module. If it skipped the tests whose packages
are missing instead, what it covers would depend on what had been installed before.

The sample has the `WHOLE_MODULES`, and a share of the other tests, which are chosen by their names. It does not vary
between commits, so that a fault which it has missed does not fail an unrelated change. With `--changed-since COMMIT`,
it also has all tests of the modules that the changes since that commit are likely to break.
"""

from __future__ import annotations

import subprocess
import zlib
from collections.abc import Sequence
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]

QUICK_MODULES = (
    "contract/*",
    "simulation/*",
    "support/*",
    "unit/*",
    "faults/test_powercuts.py",
    "faults/test_verdict.py",
    "integration/cli/test_admin_commands.py",
    "integration/cli/test_client_keys.py",
    "integration/cli/test_commands.py",
    "integration/cli/test_data.py",
    "integration/cli/test_members.py",
    "integration/cli/test_releases.py",
    "integration/cli/test_run.py",
    "integration/cli/test_tx.py",
    "integration/databases/test_django.py",
    "integration/databases/test_django_row_locks.py",
    "integration/databases/test_lock_rule_django.py",
    "integration/databases/test_lock_rule_sqlalchemy.py",
    "integration/databases/test_partial_rollbacks.py",
    "integration/databases/test_postgresql.py",
    "integration/databases/test_shared_sessions.py",
    "integration/databases/test_sqlalchemy.py",
    "integration/databases/test_transactions.py",
    "integration/effects/test_mail.py",
    "integration/monitoring/test_instruments.py",
    "integration/monitoring/test_web.py",
    "integration/test_calls_over_sockets.py",
    "integration/test_local_dir.py",
    "integration/test_pytest_plugin.py",
    "integration/transports/test_zmq.py",
    "integration/web/test_refusals.py",
    "integration/web/test_server_errors.py",
    "project/test_architecture.py",
    "project/test_readme.py",
    "project/test_references.py",
)

# These tests are slow, but nothing quicker shows the same promise of the README with real processes.
QUICK_TESTS = {
    "integration/recovery/test_failure_table.py": "test_leader_dies_with_a_decision",
    "project/test_tutorial.py": "test_the_two_services_commit_or_abort_together",
}

# These modules test coordlib against libraries that the quick suite does not install.
EXCEPT_MODULES = (
    "contract/contrib/test_cpython_suites.py",
    "contract/contrib/test_eventsourcing.py",
    "contract/contrib/test_schedulers.py",
    "contract/contrib/test_tooz.py",
    "contract/ids/test_other_generators.py",
    "unit/txn/test_aborts.py",
)

# A test is a variant for another database or driver if one of its parameters or fixtures has one of these names.
OTHER_DATABASES = frozenset(
    ["asyncpg", "maria", "mariadb", "mariadb_server", "mysql", "mysql_server", "mysqldb", "psycopg2", "pymysql"]
)

# The sample includes these modules in full. They cover stored data, the three database servers and CI itself.
WHOLE_MODULES = (
    "integration/cli/test_releases.py",
    "integration/cli/test_stored_*.py",
    "integration/databases/test_transactions.py",
    "mutants/test_mutants.py",
    "project/test_ci.py",
    "project/test_patch_targets.py",
)
# The sample excludes these modules, because many of their tests take ten seconds or more.
LONG_MODULES = (
    "faults/test_pods.py",
    "faults/test_runs.py",
    "integration/test_application_servers.py",
    "project/test_service_guides.py",
    "unit/machine/test_extreme_commands.py",
)
SAMPLE_ONE_IN = 24

# A change to one of the `ADAPTERS` is likely to break the `ADAPTER_MODULES`.
ADAPTERS = (
    "coordlib/contrib/*",
    "coordlib/databases/*",
    "coordlib/frameworks.py",
    "coordlib/integrations/*",
    "coordlib/patches/*",
    "coordlib/sql/*",
)
ADAPTER_MODULES = (
    "integration/databases/*",
    "integration/effects/*",
    "integration/test_patches.py",
    "integration/web/*",
    "unit/databases/*",
)


def _module_of(path: Path) -> str:
    return path.relative_to(TESTS).as_posix()


def _matches(module: str, patterns: Sequence[str]) -> bool:
    return any(fnmatch(module, pattern) for pattern in patterns)


def _is_in_quick_modules(module: str) -> bool:
    return module not in EXCEPT_MODULES and _matches(module, QUICK_MODULES)


def has_quick_tests(path: Path) -> bool:
    module = _module_of(path)
    return module in QUICK_TESTS or _is_in_quick_modules(module)


def is_quick(test: pytest.Function) -> bool:
    if _is_for_another_database(test):
        return False
    module = _module_of(test.path)
    if QUICK_TESTS.get(module) == test.originalname:
        return True
    return _is_in_quick_modules(module) and test.get_closest_marker("slow") is None


def _is_for_another_database(test: pytest.Function) -> bool:
    names = set(test.fixturenames)
    if hasattr(test, "callspec"):
        names.update(test.callspec.id.lower().split("-"))
    return not names.isdisjoint(OTHER_DATABASES)


@cache
def affected_modules(commit: str, root: Path = TESTS.parent) -> tuple[str, ...]:
    """Return patterns for the test modules that the changes since `commit`, committed or not, are likely to break."""

    def files_from_git(*arguments: str) -> list[str]:
        done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
        if done.returncode:
            raise pytest.UsageError(f"cannot list the changes since {commit!r}: {done.stderr.strip()}")
        return done.stdout.splitlines()

    changed = files_from_git("diff", "--name-only", "--no-renames", commit, "--")
    changed += files_from_git("ls-files", "--others", "--exclude-standard")
    modules = [path.removeprefix("tests/") for path in changed if Path(path).full_match("tests/**/test_*.py")]
    if any(_matches(path, ADAPTERS) for path in changed):
        modules += ADAPTER_MODULES
    return tuple(modules)


def is_affected(path: Path, config: pytest.Config) -> bool:
    """Return True if `--changed-since` asks for all tests of the module at `path`."""
    commit = config.getoption("--changed-since")
    return commit is not None and _matches(_module_of(path), affected_modules(commit))


def is_in_sample(test: pytest.Function) -> bool:
    module = _module_of(test.path)
    if _matches(module, WHOLE_MODULES) or is_affected(test.path, test.config):
        return True
    if _matches(module, LONG_MODULES):
        return False
    return zlib.crc32(f"{module} {test.name}".encode()) % SAMPLE_ONE_IN == 0
