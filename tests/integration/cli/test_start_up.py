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

LIST_IMPORTS = """
import sys
from coordlib.cli import main
assert main() == 0
print(*sys.modules)
"""

LATE_IMPORTS = """
import sys
from coordlib.api.cluster.node import ClusterNode
from coordlib.cli import main

loaded = set()
wait_for_start = ClusterNode.wait_for_start

def record_and_wait(*arguments):
    loaded.update(sys.modules)
    ClusterNode.wait_for_start = wait_for_start
    wait_for_start(*arguments)

ClusterNode.wait_for_start = record_and_wait
assert main() == 0
print(*(name for name in sys.modules.keys() - loaded if name.startswith("coordlib")))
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
@pytest.mark.parametrize(
    ("command", "unused"),
    [
        ("status", ["api"]),
        ("maps list", ["api.cluster.base", "api.transactions", "api.streams", "api.buffer.write_buffer"]),
        ("locks run door -- true", ["api.cluster.base", "api.transactions", "api.maps", "cli.status", "cli.maps"]),
    ],
)
def test_a_command_on_a_client_imports_only_the_features_that_it_uses(
    command: str, unused: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDLIB_MODE", "client")
    imported = set(output_of(LIST_IMPORTS, *command.split()).split())
    assert "coordlib.node.client.driver" in imported
    assert imported.isdisjoint(f"coordlib.{name}" for name in [*unused, "node.member", "node.process"])
    assert "asyncio" not in imported


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("mode", ["client", "member"])
def test_locks_run_imports_nothing_of_coordlib_once_it_waits(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the time it has the lock, the installed files may belong to another release."""
    monkeypatch.setenv("COORDLIB_MODE", mode)
    assert output_of(LATE_IMPORTS, "locks", "run", "door", "--", "true").split() == []
