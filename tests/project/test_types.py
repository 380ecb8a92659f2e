"""
Check that mypy and pyright accept correct uses of the public API, and report each mistake on its line.

The programs are in `typed_programs`, where a `type: ignore` comment marks each mistake.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = [Path(__file__).with_name("typed_programs") / name for name in ("correct.py", "mistaken.py")]


def run(*arguments: str | Path, cwd: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", *arguments], cwd=cwd, stdout=subprocess.PIPE, text=True, check=False)


@pytest.mark.timeout(300)  # without the cache that `make lint` leaves, mypy first has to read the whole library
def test_mypy_reports_exactly_the_mistakes() -> None:
    """In strict mode, mypy fails if a line lacks the very error that its comment ignores."""
    result = run("mypy", "--strict", *PROGRAMS, cwd=ROOT)
    assert result.returncode == 0, result.stdout


def test_pyright_reports_exactly_the_mistakes(tmp_path: Path) -> None:
    settings = {"enableTypeIgnoreComments": False, "reportUnnecessaryComparison": "error"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    for program in PROGRAMS:
        shutil.copy(program, tmp_path)
    # With --outputjson, the launcher also does not go online to look for a newer version.
    result = run("pyright", "--outputjson", "--pythonpath", sys.executable, cwd=tmp_path)
    reported = {
        (Path(problem["file"]).name, problem["range"]["start"]["line"] + 1): problem["message"]
        for problem in json.loads(result.stdout)["generalDiagnostics"]
    }
    mistakes = {
        (program.name, number): line
        for program in PROGRAMS
        for number, line in enumerate(program.read_text("utf-8").splitlines(), 1)
        if "# type: ignore" in line
    }
    assert {place: message for place, message in reported.items() if place not in mistakes} == {}
    assert [line for place, line in mistakes.items() if place not in reported] == []
