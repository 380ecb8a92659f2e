"""Tests of the development cluster that COORDLIB_LOCAL_DIR creates."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import coordlib
from coordlib.cli.app import main


def test_the_error_for_missing_settings_suggests_a_local_directory() -> None:
    with pytest.raises(coordlib.ConfigError, match=r"missing settings.*COORDLIB_LOCAL_DIR"):
        coordlib.Cluster.from_env({})


def test_cluster_objects_with_the_same_directory_share_a_cluster_that_outlives_them(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("COORDLIB_LOCAL_DIR", str(tmp_path / "new"))
    monkeypatch.setenv("COORDLIB_ISOLATION", "thread")
    with coordlib.Cluster.from_env() as first, coordlib.Cluster.from_env() as second, first.lock("job"):
        assert second.lock("job").locked()
        second.map("m")["k"] = 1
    with coordlib.connect() as client:
        assert client.map("m")["k"] == 1
    monkeypatch.setenv("COORDLIB_MODE", "client")
    with coordlib.Cluster.from_env() as worker:
        assert worker.map("m")["k"] == 1


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_client_keeps_its_name(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, shards: int) -> None:
    monkeypatch.setenv("COORDLIB_LOCAL_DIR", str(tmp_path))
    monkeypatch.setenv("COORDLIB_ISOLATION", "thread")
    monkeypatch.setenv("COORDLIB_SHARDS", str(shards))
    with coordlib.connect(name="worker-7") as client:
        for name in "abcd":
            with client.lock(name):
                assert [holder.owner for holder in client.lock(name).contenders()] == ["worker-7"]


@pytest.mark.slow
def test_a_short_script_gets_the_lock_of_a_holder_that_has_died_with_its_member(tmp_path: Path) -> None:
    settings = {"COORDLIB_LOCAL_DIR": str(tmp_path), "COORDLIB_ISOLATION": "thread", "COORDLIB_SESSION_TTL": "2"}
    holder = f"import coordlib, os; coordlib.Cluster.from_env({settings}).lock('job').acquire(); os._exit(0)"
    subprocess.run([sys.executable, "-c", holder], check=True, timeout=60)
    with coordlib.Cluster.from_env(settings) as cluster, cluster.try_lock("job") as grant:
        assert grant is not None


@pytest.mark.parametrize(
    ("has_snapshot", "shards"), [(True, 1), (False, 1), pytest.param(True, 2, marks=pytest.mark.slow)]
)
def test_tokens_rise_after_the_directory_has_been_put_back_or_lost(
    tmp_path: Path, has_snapshot: bool, shards: int
) -> None:
    data = tmp_path / "data"
    settings = {"COORDLIB_LOCAL_DIR": str(data), "COORDLIB_ISOLATION": "thread", "COORDLIB_SHARDS": str(shards)}

    def take_tokens() -> list[int]:
        with coordlib.Cluster.from_env(settings) as cluster:
            tokens = []
            for name in "abcd":
                with cluster.lock(name) as grant:
                    tokens.append(grant.token)
            lease = cluster.lease("import")
            held = lease.acquire(ttl=60)
            assert held is not None
            lease.release(held.key)
            return [*tokens, held.token]

    take_tokens()
    shutil.copytree(data, tmp_path / "snapshot", ignore=shutil.ignore_patterns("*.sock"))
    before = take_tokens()
    shutil.rmtree(data)
    if has_snapshot:
        shutil.copytree(tmp_path / "snapshot", data)
    assert all(old < new < 2**53 for old, new in zip(before, take_tokens(), strict=True))


def test_the_status_command_works_while_no_application_is_running(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COORDLIB_LOCAL_DIR", str(tmp_path))
    monkeypatch.setenv("COORDLIB_ISOLATION", "thread")
    assert main(["status", "--timeout", "30"]) == 0
    assert "leader" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
@pytest.mark.parametrize("directory", [".coordlib", "."])
def test_git_ignores_the_files_of_the_cluster_but_not_those_of_the_application(directory: str, tmp_path: Path) -> None:
    (tmp_path / "app.py").touch()
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    with coordlib.Cluster.from_env({"COORDLIB_LOCAL_DIR": str(tmp_path / directory), "COORDLIB_SHARDS": "2"}):
        untracked = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=tmp_path)
    assert untracked.split() == [b"app.py"]
