"""Check that the tutorial works as printed, except for installing and step 5. Only the ports are replaced."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from coordlib.testing.databases import PostgreSQLServer, postgresql_binaries
from coordlib.testing.ports import free_port
from tests.support.database_servers import running

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/start/tutorial.md").read_text("utf-8")

# The tutorial's reader watches sales.log. Here, `watch` waits until each named shop has logged a new sale.
WATCH = """
sales() { grep -cs "customer of $1" sales.log || true; }
watch() { for shop; do before=$(sales $shop); until (($(sales $shop) + 0 > before + 0)); do sleep 0.1; done; done; }
"""
WAITS = {"start c\n": "watch a b c\n", "a.pid)\n": "watch b c\n", "start a\n": "watch a\n"}

FAILING_ORDER = """
until (: < /dev/tcp/127.0.0.1/{port}) 2> /dev/null; do sleep 0.1; done
sed 's/raise_for_status()/&; raise RuntimeError("on purpose")/' orders.py > failing.py
python failing.py 2>&1 | grep 'RuntimeError: on purpose'
"""
WAIT_FOR_CHARGE = "until psql billing -c 'TABLE charges' | grep 250; do sleep 0.1; done\n"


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
def test_the_ids_and_the_tests_work(tmp_path: Path) -> None:
    (tmp_path / "tickets.py").write_text(blocks("python", PAGE)[0])
    steps = PAGE[PAGE.index("## 6.") : PAGE.index("## 7.")] + PAGE[PAGE.index("## 8.") : PAGE.index("## Next")]
    script = "".join(blocks("sh", steps)).replace("pip install pytest\n", "")
    output = follow(steps, script, tmp_path)
    assert output.startswith("".join(blocks("text", steps))) and " 2 passed " in output, output


@pytest.mark.slow
def test_the_two_services_commit_or_abort_together(tmp_path: Path) -> None:
    port = free_port()
    steps = PAGE[PAGE.index("## 7.") : PAGE.index("## 8.")].replace("8001", str(port))
    (script,) = blocks("sh", steps)
    script = re.sub(r"pip install .*\n", "", script)
    # Wait for Flask, place an order that raises after its call, and then follow the page.
    assert script.count("python orders.py") == script.count("kill $!") == 1
    script = script.replace("python orders.py", FAILING_ORDER.format(port=port) + "python orders.py")
    script = script.replace("kill $!", WAIT_FOR_CHARGE + "kill $!")
    with running(PostgreSQLServer) as server:
        settings = conninfo_to_dict(server.dsn())
        variables = " ".join(
            f"PG{name.upper()}={settings[name]}" for name in ("host", "port", "user") if name in settings
        )
        exports = f"export {variables} PATH=$PATH:{postgresql_binaries()} COORDLIB_LOCAL_DIR=.coordlib\n"
        follow(steps, exports + script, tmp_path)
        with psycopg.connect(server.dsn("sales")) as sales, psycopg.connect(server.dsn("billing")) as billing:
            ((order, customer),) = sales.execute("TABLE orders").fetchall()
            assert customer == "ada"
            assert billing.execute("TABLE charges").fetchall() == [(order, 250)]
