"""Tests of the check that reports writes to a locked table after a read without a lock."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.databases import sql
from tests.support.programs import ROOT

APP = ROOT / "tests/support/unlocked_writes_app.py"


@pytest.mark.parametrize(("db", "folder"), [("postgres", "site-packages"), ("maria", "src")], indirect=["db"])
def test_each_unlocked_write_is_reported_once_with_both_lines_and_nothing_else_is(
    db: Any, folder: str, tmp_path: Path
) -> None:
    """In site-packages, the application's location does not distinguish it from a library."""
    db.stack.callback(sql, db.observer, "DROP TABLE IF EXISTS checked_label, checked_bin")
    (location := tmp_path / folder).mkdir()
    app = shutil.copy(APP, location)
    command = [sys.executable, "-c", "import unlocked_writes_app; unlocked_writes_app.main()", db.url]
    environment = os.environ | {"PYTHONPATH": str(location)}
    results = json.loads(subprocess.check_output(command, cwd=ROOT, env=environment, timeout=120))
    places = {
        mark: f"{app}:{number}"
        for number, line in enumerate(APP.read_text().splitlines(), 1)
        for mark in re.findall(r"[#,] (read|write): (\w+)", line)
    }
    assert list(results) == ["wsgi", "asgi", "test case", "fastapi", "joined"]
    assert "atomic()" in results["wsgi"]["autocommit_recount"][0]
    wrong = []
    for mode, handlers in results.items():
        for name, reports in handlers.items():
            expected = []
            # A distributed transaction keeps its locks when a session commits or is closed.
            if ("read", name) in places and (mode != "joined" or name == "identity_map"):
                read, write = places["read", name], places["write", name]
                expected = [f"/{name} wrote to checked_bin at {write} after reading it without a lock at {read}"]
            if [each.partition(" ")[2].partition(". ")[0] for each in reports] != expected:
                wrong.append(f"{mode} {name}: {reports}")
    assert not wrong, "\n".join(wrong)
