"""
Run a few seeds of the campaign to check that every guarantee holds.

One of the seeds runs twice, to check that the simulation is reproducible.
"""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("seed", "twice"),
    [
        pytest.param(10, 1, id="shards", marks=pytest.mark.slow),
        pytest.param(14, 0, id="members", marks=pytest.mark.slow),
        pytest.param(17, 0, id="etcd"),
    ],
)
def test_a_seed_keeps_every_guarantee(seed: int, twice: int) -> None:
    command = [sys.executable, "-m", "tests.simulation.campaign"]
    run = subprocess.run(
        [*command, "--seeds", f"{seed}-{seed}", "--twice", str(twice)], capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, f"{run.stdout[-6000:]}\n{run.stderr[-2000:]}"
    assert "1 seeds" in run.stdout
    assert ("1 seeds run again" in run.stdout) == bool(twice)
