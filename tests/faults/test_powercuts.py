"""Check that the log loses no acknowledged data in ten power cuts. `make powercuts` runs a thousand."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.powercuts import EXIT_IMPOSSIBLE
from tests.support.platforms import needs_linux


@needs_linux("loop devices")
def test_power_cuts_lose_no_acknowledged_data(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.faults.powercuts", "--cuts=10", "--seed=3", f"--dir={tmp_path}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    if done.returncode == EXIT_IMPOSSIBLE and os.environ.get("REQUIRE_FAULTS") != "1":
        pytest.skip(f"NO POWER WAS CUT: {done.stderr.strip()}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "10 power cuts" in done.stdout
    assert list(tmp_path.iterdir()) == []
