"""The demo, real but short: its proofs hold, and fail when a guarantee is broken on purpose."""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.programs import has_ended

ROOT = Path(__file__).resolve().parents[2]
SECONDS = "1.5"


def start(directory: Path, *arguments: str) -> subprocess.Popen[str]:
    paths = [str(ROOT), str(ROOT / "transports"), *filter(None, [os.environ.get("PYTHONPATH")])]
    return subprocess.Popen(
        [sys.executable, "-m", "examples.demo", "--plain", "--seconds", SECONDS, *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths), "TMPDIR": str(directory)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def run_demo(directory: Path, *arguments: str) -> tuple[int, str]:
    process = start(directory, *arguments)
    try:
        out, err = process.communicate(timeout=100)
    finally:
        process.kill()
        process.communicate()
    assert "Traceback" not in err
    assert err == ""
    return process.returncode, out


def processes_of(out: str) -> list[int]:
    """Return the process ids of all applications, members and servers that the demo has printed."""
    return [int(pid) for pids in re.findall(r": process ([\d ]+)", out) for pid in pids.split()]


@pytest.mark.slow
def test_all_proofs_hold_and_nothing_is_left_behind(tmp_path: Path) -> None:
    """
    The leader is killed, writes continue, and the member catches up. Orders over two services are atomic. No
    process and no file remains.
    """
    code, out = run_demo(tmp_path)
    assert code == 0, out
    assert out.count("proved: ") == 8
    for words in (
        "kill -9",
        "the leader, is dead",
        "without an acknowledged write",
        "caught up with index",
        "its disk is gone",
        "votes again",
        "the order is undecided",
        "both services have committed the order",
    ):
        assert words in out
    pids = processes_of(out)
    assert len(pids) == 2 * 5 + 3 + 1 + 2 + 1 + 1 + 2
    assert all(map(has_ended, pids))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_work_without_the_lock_fails_the_proof(tmp_path: Path) -> None:
    code, out = run_demo(tmp_path, "--sabotage=lock")
    assert code == 1, out
    assert "FAILED: no lock had two holders at once" in out
    assert "entered with token" in out
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_lost_write_fails_the_proof(tmp_path: Path) -> None:
    """Only this proof fails, and it names the writes."""
    code, out = run_demo(tmp_path, "--sabotage=ack", "--shards=2")
    assert code == 1, out
    assert "FAILED: every acknowledged write is on all three members" in out
    assert "was acknowledged, but is None on orders-" in out
    assert out.count("proved: ") == 3


@pytest.mark.slow
def test_committing_an_aborted_order_fails_the_proof(tmp_path: Path) -> None:
    code, out = run_demo(tmp_path, "--sabotage=order")
    assert code == 1, out
    assert "inventory has committed order o-1" in out


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.slow
def test_an_interrupted_demo_leaves_no_process(tmp_path: Path, number: int) -> None:
    """
    SIGTERM ends it within seconds and leaves no file. After SIGKILL the applications end, too,
    because their input ends, and the members with them.
    """
    process = start(tmp_path)
    assert process.stdout is not None
    lines: list[str] = []
    while "are open after" not in "".join(lines):
        lines.append(process.stdout.readline())
        assert lines[-1], process.communicate()
    pids = processes_of("".join(lines))
    assert len(pids) == 2 * 3
    process.send_signal(number)
    _, err = process.communicate(timeout=30)
    if number != signal.SIGKILL:
        assert process.returncode == 130, err
        assert "interrupted" in err
        assert list(tmp_path.iterdir()) == []
        assert all(map(has_ended, pids))
        return
    for pid in pids:
        _await_end(pid)


def _await_end(pid: int) -> None:
    """Wait for the end of a process that is not our child. pytest's timeout limits the wait."""
    try:
        file = os.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        ended, _, _ = select.select([file], [], [], 30)
        assert ended, f"process {pid} outlived the demo"
    finally:
        os.close(file)


@pytest.mark.slow
def test_an_interrupted_demo_leaves_no_database(tmp_path: Path) -> None:
    """One server runs, and the other one is being created."""
    process = start(tmp_path, "--db", "postgres")
    assert process.stdout is not None
    line = process.stdout.readline()
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=30)
    if "is not installed" in err and os.environ.get("REQUIRE_DATABASES") != "1":
        pytest.skip(err)
    assert "the PostgreSQL of inventory: process " in line, err
    assert (process.returncode, "interrupted" in err) == (130, True), err
    assert all(map(has_ended, processes_of(line)))
    assert not Path(line.split()[-1]).exists()
    assert list(tmp_path.iterdir()) == []
