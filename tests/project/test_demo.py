"""Run the demo with real processes, and check that its accounts balance and that it leaves nothing behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.support.programs import ROOT, until

pytestmark = pytest.mark.slow


@contextmanager
def started(directory: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    paths = os.pathsep.join([str(ROOT), str(ROOT / "transports")])
    with subprocess.Popen(
        [sys.executable, "-m", "examples.demo", *arguments],
        env={**os.environ, "PYTHONPATH": paths, "TMPDIR": str(directory), "DEMO_OF_TEST": str(directory)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as demo:
        try:
            yield demo
        finally:
            demo.kill()


def processes_of(directory: Path) -> list[int]:
    """Return the ids of the running processes that belong to the demo started for `directory`."""
    processes = psutil.process_iter(["environ"], ad_value={})
    return [process.pid for process in processes if process.info["environ"].get("DEMO_OF_TEST") == str(directory)]


def test_the_books_balance_after_all_scenes(tmp_path: Path) -> None:
    with started(tmp_path, "--scenes", "leader", "service", "disk") as demo:
        out, err = demo.communicate()
    assert (demo.returncode, err) == (0, ""), out
    assert out.count("kill -9") == 3
    assert out.endswith("The books balance.\n")
    assert max(map(len, out.splitlines())) <= 100
    assert (processes_of(tmp_path), list(tmp_path.iterdir())) == ([], [])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_demo_leaves_no_process(tmp_path: Path, number: int) -> None:
    with started(tmp_path) as demo:
        assert demo.stdout is not None
        assert any("is the leader" in line for line in demo.stdout)
        assert len(processes_of(tmp_path)) >= 9
        demo.send_signal(number)
        _, err = demo.communicate()
    if number == signal.SIGINT:
        assert (demo.returncode, err, list(tmp_path.iterdir())) == (130, "demo: interrupted\n", [])
    # After SIGKILL, the demo's children exit because their stdin closes. Their members then exit too.
    until(lambda: not processes_of(tmp_path), 90)
