"""Tests of the machinery of CI: its steps, its choice of tests, and the check for leaks."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.platforms import needs_linux
from tests.support.programs import ROOT
from tests.support.suites import ADAPTER_MODULES, ADAPTERS, LONG_MODULES, TESTS, WHOLE_MODULES, affected_modules

STEPS = """
set -euo pipefail
source "$0"
start_job background false
step first false
step second true
finish_job background
summarise
"""

LEAKS = """
import logging, socket, pytest

def leak():
    cycle = [socket.socket()]
    cycle.append(cycle)
    return cycle

@pytest.fixture
def leaking():
    return leak()

def test_in_the_body():
    leak()

def test_after_many_automatic_collections():
    kept = leak()
    [[] for _ in range(500_000)]

def test_in_a_fixture(leaking):
    pass

def test_in_a_log_record():
    logging.warning("%s", leak())

def test_innocent():
    import gc; gc.collect()

@pytest.fixture(scope="module")
def shared():
    return leak()

def test_first_user(shared):
    pass

def test_last_of_the_module():
    pass
"""


@needs_linux("the tools of CI's scripts")
def test_a_failed_step_fails_the_run_but_does_not_stop_it(tmp_path: Path) -> None:
    command = ["bash", "-c", STEPS, ROOT / ".ci/steps"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    rows = [line.split() for line in (tmp_path / "build/ci/summary").read_text().splitlines()]
    assert {row[-1]: row[0] for row in rows} == {"background": "FAILED", "first": "FAILED", "second": "passed"}
    assert done.returncode == 1


def test_a_leak_fails_the_test_that_caused_it(tmp_path: Path) -> None:
    (tmp_path / "test_leaks.py").write_text(LEAKS)
    options = ["-c", "pyproject.toml", "-p", "tests.support.leaks"]
    command = [sys.executable, "-m", "pytest", *options, tmp_path / "test_leaks.py"]
    lines = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout.splitlines()
    blamed = [line.split()[1].rpartition("::")[2] for line in lines if line.startswith(("ERROR ", "FAILED "))]
    assert blamed == [
        "test_in_the_body",
        "test_after_many_automatic_collections",
        "test_in_a_fixture",
        "test_in_a_log_record",
        "test_last_of_the_module",
    ]


def git(repository: Path, *arguments: str) -> None:
    subprocess.run(
        ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments], cwd=repository, check=True
    )


def change(repository: Path, path: str) -> None:
    (repository / path).parent.mkdir(parents=True, exist_ok=True)
    with (repository / path).open("a") as file:
        file.write("changed\n")


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """A repository with two test modules, whose only commit has the tag "base"."""
    git(tmp_path, "init")
    change(tmp_path, "tests/unit/test_edited.py")
    change(tmp_path, "tests/unit/test_untouched.py")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "--message", "base")
    git(tmp_path, "tag", "base")
    return tmp_path


def test_changed_test_modules_run_in_full_whether_or_not_they_are_committed(repository: Path) -> None:
    change(repository, "tests/unit/test_committed.py")
    change(repository, "coordlib/raft/leader.py")
    git(repository, "add", ".")
    git(repository, "commit", "--message", "next")
    change(repository, "tests/unit/test_edited.py")
    change(repository, "tests/contract/maps/test_new.py")
    expected = {"unit/test_committed.py", "unit/test_edited.py", "contract/maps/test_new.py"}
    assert set(affected_modules("base", repository)) == expected


@pytest.mark.parametrize("path", ["coordlib/databases/django/resource.py", "coordlib/integrations/orms.py"])
def test_a_changed_adapter_selects_all_tests_of_databases_and_the_web(repository: Path, path: str) -> None:
    change(repository, path)
    assert {"integration/databases/*", "integration/web/*"} <= set(affected_modules("base", repository))


def test_an_unknown_commit_is_refused(repository: Path) -> None:
    with pytest.raises(pytest.UsageError, match="cannot list the changes since 'bass'"):
        affected_modules("bass", repository)


def test_the_patterns_that_choose_tests_match_existing_files() -> None:
    assert [pattern for pattern in ADAPTERS if not any(ROOT.glob(pattern))] == []
    patterns = (*ADAPTER_MODULES, *LONG_MODULES, *WHOLE_MODULES)
    assert [pattern for pattern in patterns if not any(TESTS.glob(pattern))] == []
