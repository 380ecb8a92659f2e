"""Check that the code in the README works as printed."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.ports import free_port
from tests.support.database_servers import running
from tests.support.programs import until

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


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.slow
def test_the_two_services_commit_together_from_separate_processes(tmp_path: Path) -> None:
    port = free_port()
    for name, source in zip(("billing.py", "orders.py"), PYTHON_BLOCKS[1:], strict=True):
        (tmp_path / name).write_text(source.replace("8001", str(port)))
    with running(lambda: PostgreSQLServer(fsync="on")) as server:

        def query(database: str, sql: str) -> list[tuple[object, ...]]:
            with psycopg.connect(server.dsn(database), autocommit=True) as connection:
                cursor = connection.execute(sql)
                return cursor.fetchall() if cursor.description else []

        for database, create_table in re.findall(r"psql (\w+) -c '(CREATE .*)'", README):
            query("postgres", f"CREATE DATABASE {database}")
            query(database, create_table)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")}
        environment |= {"COORDLIB_LOCAL_DIR": ".coordlib", "PGHOST": str(server.directory), "PGUSER": "coordlib"}
        flask = [sys.executable, "-m", "flask", "--app", "billing", "run", "--port", str(port)]
        with subprocess.Popen(flask, cwd=tmp_path, env=environment) as billing:
            try:
                until(lambda: _is_listening(port))
                subprocess.run([sys.executable, "orders.py"], cwd=tmp_path, env=environment, timeout=60, check=True)
                ((order, customer),) = query("sales", "TABLE orders")
                until(lambda: query("billing", "TABLE charges") == [(order, 250)])
                assert customer == "ada"
            finally:
                billing.terminate()
