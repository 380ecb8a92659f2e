"""Check that the README's examples work as printed."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
PYTHON_BLOCKS = re.findall(r"^```python\n(.*?)^```", README, flags=re.M | re.S)


def test_the_first_example_runs_without_configuration_and_leaves_no_files(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-c", PYTHON_BLOCKS[0]],
        cwd=tmp_path,
        env={"PYTHONPATH": f"{ROOT}:{ROOT / 'transports'}", "PATH": ""},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.strip() == "12"
    assert list(tmp_path.iterdir()) == []


def test_the_transaction_is_an_excerpt_of_the_tutorial() -> None:
    assert PYTHON_BLOCKS[1] in (ROOT / "docs/start/tutorial.md").read_text(encoding="utf-8")
