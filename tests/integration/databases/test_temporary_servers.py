"""Check that temporary database servers report startup errors clearly and leave nothing behind."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn

import psutil
import pytest

from coordlib.errors import CoordError, UsageError
from coordlib.testing import databases, programs, servers
from coordlib.testing.databases import DatabaseServer, MariaDBServer, MySQLServer, PostgreSQLServer, ServerMissing
from tests.support.platforms import install_command


class Sleeper(DatabaseServer):
    """A server process that does nothing."""

    answers = True

    def _create(self) -> None:
        self._run_setup(["true"])

    def _command(self) -> list[str]:
        return ["sleep", "1000"]

    def _is_ready(self) -> bool:
        return self.answers


class Interrupted(Sleeper):
    """A server whose startup is interrupted by Ctrl-C."""

    pid = 0

    def _is_ready(self) -> NoReturn:
        assert self._process is not None
        type(self).pid = self._process.pid
        raise KeyboardInterrupt


@pytest.fixture(autouse=True)
def server_parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Configure temporary servers to run as the current user and keep their files in `tmp_path`. Return `tmp_path`."""
    monkeypatch.setattr(servers, "_unprivileged_user", lambda names: None)
    monkeypatch.setattr(servers, "_parent_directory", lambda user: str(tmp_path))
    return tmp_path


def test_a_server_can_crash_and_restart_and_leaves_nothing(server_parent: Path) -> None:
    with Sleeper() as server:
        assert server.is_running
        assert server.directory.parent == server_parent
        server.kill()
        assert not server.is_running
        server.restart()
        assert server.is_running
        with pytest.raises(UsageError, match="is already running"):
            server.start()
    server.close()
    assert not server.is_running
    assert list(server_parent.iterdir()) == []
    with pytest.raises(UsageError, match="is closed"):
        server.start()


def test_a_start_that_is_interrupted_leaves_nothing(server_parent: Path) -> None:
    with pytest.raises(KeyboardInterrupt), Interrupted():
        pass
    assert Interrupted.pid
    assert not psutil.pid_exists(Interrupted.pid)
    assert list(server_parent.iterdir()) == []


def test_a_creation_that_is_interrupted_leaves_nothing(server_parent: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pids: list[int] = []

    class Slow(Sleeper):
        def _create(self) -> None:
            self._run_setup(["sleep", "1000"])

    wait = subprocess.Popen.wait

    def interrupted(process: subprocess.Popen[bytes], timeout: float | None = None) -> int:
        if not pids:
            pids.append(process.pid)
            raise KeyboardInterrupt
        return wait(process, timeout)

    monkeypatch.setattr(subprocess.Popen, "wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        Slow()
    assert not psutil.pid_exists(pids[0])
    assert list(server_parent.iterdir()) == []


def test_a_start_runs_no_fork_hooks(server_parent: Path) -> None:
    """An interrupt inside a fork hook is lost, and can leave the `logging` module locked forever."""
    forks: list[int] = []
    os.register_at_fork(before=lambda: forks.append(1))
    with Sleeper() as server:
        assert server.is_running
    assert forks == []


def test_a_failed_creation_says_why_and_leaves_nothing(server_parent: Path) -> None:
    class Failing(Sleeper):
        def _create(self) -> None:
            self._run_setup(["ls", "/nothing-is-here"])

    with pytest.raises(CoordError, match=r"ls failed \([12]\):\n.*nothing-is-here"):
        Failing()
    assert list(server_parent.iterdir()) == []


def test_a_server_that_exits_during_startup_shows_its_log(server_parent: Path) -> None:
    class Ending(Sleeper):
        answers = False

        def _command(self) -> list[str]:
            return ["sh", "-c", "echo no such luck; exit 3"]

    with pytest.raises(CoordError, match="Ending did not start:\nno such luck"), Ending():
        pass
    assert list(server_parent.iterdir()) == []


@pytest.mark.parametrize(
    ("kind", "apt", "brew"),
    [(PostgreSQLServer, "postgresql", "postgresql"), (MariaDBServer, "mariadb-server", "mariadb")],
)
def test_a_missing_server_is_named_in_one_line(
    kind: type[DatabaseServer], apt: str, brew: str, server_parent: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "_FOLDERS", ())
    monkeypatch.setattr(databases, "_POSTGRESQL_FOLDERS", ())
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ServerMissing, match=f"^[^\n]* not installed: {install_command(apt=apt, brew=brew)}$"):
        kind()
    assert list(server_parent.iterdir()) == []


def test_mysql_and_mariadb_are_not_mistaken_for_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mariadb, mysql = tmp_path / "first", tmp_path / "second"
    for folder, version in ((mariadb, "10.11.19-MariaDB"), (mysql, "8.4.2")):
        folder.mkdir()
        (folder / "mysqld").write_text(f"#!/bin/sh\necho mysqld Ver {version}\n")
        (folder / "mysqld").chmod(0o755)
    monkeypatch.setattr(programs, "_FOLDERS", ())

    monkeypatch.setenv("PATH", str(mariadb))
    with pytest.raises(ServerMissing, match="MySQL's mysqld is not on the PATH"):
        MySQLServer()
    monkeypatch.setenv("PATH", str(mysql))
    with pytest.raises(ServerMissing, match="mariadbd is not installed"):
        MariaDBServer()
    monkeypatch.setenv("PATH", f"{mariadb}:{mysql}")
    with pytest.raises(CoordError, match=r"did not start:\nmysqld Ver 8\.4\.2"), MySQLServer():
        pass


def test_importing_the_module_needs_neither_drivers_nor_pytest() -> None:
    program = (
        "import sys\n"
        "for name in ('psycopg', 'pymysql', 'sqlalchemy', 'pytest'):\n"
        "    sys.modules[name] = None\n"
        "import coordlib.testing, coordlib.testing.databases"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_the_server_directory_is_accessible_to_its_user_and_short_enough_for_a_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()
    user: Any = object()
    private = tmp_path / "private"
    private.mkdir(mode=0o700)
    for name in (str(private), "/tmp/" + "x" * 60):
        monkeypatch.setattr("tempfile.gettempdir", lambda name=name: name)
        assert servers._parent_directory(user) in map(os.path.realpath, ("/tmp", "/var/tmp"))
    monkeypatch.setattr(servers, "_PARENT_CHARACTERS_MAX", 0)
    with pytest.raises(CoordError, match="TMPDIR"):
        servers._parent_directory(user)
