"""Check that the tutorial works as printed, except for installing and step 5. Only the ports are replaced."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from coordlib.testing.ports import free_port

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/start/tutorial.md").read_text("utf-8")

# The tutorial's reader watches sales.log. Here, `watch` waits until each named shop has logged a new sale.
WATCH = """
sales() { grep -cs "customer of $1" sales.log || true; }
watch() { for shop; do before=$(sales $shop); until (($(sales $shop) + 0 > before + 0)); do sleep 0.1; done; done; }
"""
WAITS = {"start c\n": "watch a b c\n", "a.pid)\n": "watch b c\n", "start a\n": "watch a\n"}


def blocks(language: str, steps: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", steps, re.S)


def follow(steps: str, script: str, directory: Path) -> str:
    """Save the Python files of `steps` in `directory`, run `script` there in one shell, and return its output."""
    for source in blocks("python", steps):
        (directory / source.split()[1]).write_text(source)
    with subprocess.Popen(
        ["bash", "-ec", script + "wait"],
        cwd=directory,
        env={"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            output, _ = shell.communicate(timeout=100)
        finally:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a group of zombies
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0, output
    return output


@pytest.mark.slow
def test_the_shops_survive_a_kill(tmp_path: Path) -> None:
    steps = PAGE[PAGE.index("## 2.") : PAGE.index("## 5.")]
    for number, port in enumerate([free_port() for _ in range(3)], 7401):
        steps = steps.replace(f"127.0.0.1:{number}", f"127.0.0.1:{port}")
    script = "".join(blocks("sh", steps))
    for end, wait in WAITS.items():
        assert script.count(end) == 1
        script = script.replace(end, end + wait)
    output = follow(steps, WATCH + script, tmp_path)
    first, _, last = blocks("text", steps)
    assert output.startswith(first) and output.endswith(last), output


@pytest.mark.slow
def test_the_ids_the_transaction_and_their_tests_work(tmp_path: Path) -> None:
    steps = PAGE[PAGE.index("## 6.") : PAGE.index("## Next")]
    script = "".join(blocks("sh", steps)).replace("pip install pytest\n", "")
    output = follow(steps, script, tmp_path)
    assert output.startswith("".join(blocks("text", steps))) and " 3 passed " in output, output
