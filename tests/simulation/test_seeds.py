"""A few seeds of the simulator: every promise holds, and each run is reproducible."""

from __future__ import annotations

import subprocess
import sys

import pytest

SEEDS = range(10, 18)
"""Among them are shards (10), changes of the members (14), and the log in etcd (17)."""
TWICE = 2


@pytest.mark.timeout(600)
def test_some_seeds_keep_every_promise_and_are_reproducible() -> None:
    """Clusters with all faults. Some seeds run again with another PYTHONHASHSEED, and must give the same trace."""
    command = [sys.executable, "-m", "tests.simulation.campaign"]
    run = subprocess.run(
        [*command, "--seeds", f"{SEEDS[0]}-{SEEDS[-1]}", "--twice", str(TWICE)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.returncode == 0, f"{run.stdout[-6000:]}\n{run.stderr[-2000:]}"
    assert f"{len(SEEDS)} seeds" in run.stdout
    assert f"{TWICE} seeds run again" in run.stdout
