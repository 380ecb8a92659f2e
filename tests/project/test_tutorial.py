"""Check that steps 2 to 4 of the tutorial work as printed, in one shell. Only the ports are replaced."""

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

PAGE = (Path(__file__).parents[2] / "docs/start/tutorial.md").read_text("utf-8")

# The tutorial's reader watches sales.log. Here, `watch` waits until each named shop has logged a new sale.
WATCH = """
sales() { grep -cs "customer of $1" sales.log || true; }
watch() { for shop; do before=$(sales $shop); until (($(sales $shop) + 0 > before + 0)); do sleep 0.1; done; done; }
"""
WAITS = {"start c\n": "watch a b c\n", "a.pid)\n": "watch b c\n", "start a\n": "watch a\n"}


@pytest.mark.slow
def test_the_shops_survive_a_kill(tmp_path: Path) -> None:
    steps = PAGE[PAGE.index("## 2.") : PAGE.index("## 5.")]
    for number, port in enumerate([free_port() for _ in range(3)], 7401):
        steps = steps.replace(f"127.0.0.1:{number}", f"127.0.0.1:{port}")
    for source, name in re.findall(r"```python\n(# (\S+).*?)```", steps, re.S):
        (tmp_path / name).write_text(source)
    script = "".join(re.findall(r"```sh\n(.*?)```", steps, re.S))
    for end, wait in WAITS.items():
        assert script.count(end) == 1
        script = script.replace(end, end + wait)
    with subprocess.Popen(
        ["bash", "-ec", WATCH + script + "wait"],
        cwd=tmp_path,
        env={"PATH": f"{Path(sys.executable).parent}:{os.defpath}"},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            output, _ = shell.communicate(timeout=100)
        finally:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a group of zombies
                os.killpg(shell.pid, signal.SIGKILL)
    first, _, last = re.findall(r"```text\n(.*?)```", steps, re.S)
    assert shell.returncode == 0 and output.startswith(first) and output.endswith(last), output
