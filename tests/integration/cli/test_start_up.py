"""Check what the `coordlib` command does to start quickly, and that none of it affects an application's process."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

PROJECT = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))["project"]

ENTRY_POINTS = {
    "script": f"sys.exit(pkgutil.resolve_name({PROJECT['scripts']['coordlib']!r})())",
    "-m coordlib": "runpy.run_module('coordlib', run_name='__main__')",
    "-m coordlib.cli": "runpy.run_module('coordlib.cli', run_name='__main__')",
}

WITH_A_PROBE_AS_THE_SUBCOMMAND = """
import atexit, gc, pkgutil, runpy, sys, types

def is_frozen(candidate):
    return not any(each is candidate for each in gc.get_objects())

def run(arguments):
    print("running:", gc.isenabled(), is_frozen(run))
    loaded_later = []
    atexit.register(lambda: print("exiting:", is_frozen(loaded_later)))
    return 0

sys.modules["coordlib.cli.status"] = types.SimpleNamespace(
    add_arguments=lambda parser: print("importing:", gc.isenabled()), run=run
)
"""

APPLICATION = """
import gc
frozen = gc.get_freeze_count()
import coordlib
from coordlib.cli import main
with coordlib.local() as cluster, cluster.lock("door"):
    assert main(["keys", "new"]) == 0
assert gc.isenabled() and gc.get_freeze_count() <= frozen
"""

LOCKS_RUN = """
import sys
from coordlib.cli import main
assert main(["locks", "run", "door", "--", "true"]) == 0
print(*sys.modules)
"""


def output_of(program: str, *arguments: str) -> str:
    return subprocess.check_output([sys.executable, "-c", program, *arguments], text=True, timeout=60)


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_the_command_freezes_what_it_has_imported_and_collects_garbage_while_it_runs(entry_point: str) -> None:
    output = output_of(WITH_A_PROBE_AS_THE_SUBCOMMAND + ENTRY_POINTS[entry_point], "status")
    assert output.splitlines() == ["importing: False", "running: True True", "exiting: True"]


def test_neither_the_library_nor_a_call_of_main_changes_the_garbage_collector() -> None:
    output_of(APPLICATION)


@pytest.mark.usefixtures("cluster")
def test_locks_run_imports_no_other_command_and_no_member_on_a_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORDLIB_MODE", "client")
    imported = set(output_of(LOCKS_RUN).split())
    commands = {name.removeprefix("coordlib.cli.") for name in imported if name.startswith("coordlib.cli.")}
    assert commands == {"app", "client", "locks", "locks_run", "options", "output", "settings", "standby"}
    assert imported.isdisjoint(
        {"asyncio", "coordlib.monitoring.health", "coordlib.node.member", "coordlib.node.process"}
    )
