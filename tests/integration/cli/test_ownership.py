"""
Tests of file ownership on a host with several users.

Commands run as root must not create files in another user's data directory. coordlib must also reject symbolic links
and secrets that another user has planted.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import coordlib
from coordlib.config.model import MemberSettings
from coordlib.node.process.directory import MemberDirectory
from coordlib.storage.backups import BackupWriter
from coordlib.storage.os_errors import directory_error
from tests.support.clusters import SECRET
from tests.support.command_line import CommandLine, Members

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")

SERVICE = 54321
BACKUP = Path(__file__).parent / "fixtures" / "format-1.backup"


def chown_to_service(directory: Path) -> None:
    for path in (directory, *directory.rglob("*")):
        os.lchown(path, SERVICE, SERVICE)


def owners(directory: Path) -> set[int]:
    return {path.lstat().st_uid for path in (directory, *directory.rglob("*"))}


@contextmanager
def as_service() -> Iterator[None]:
    os.seteuid(SERVICE)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.parametrize("state", ["missing", "empty", "used"])
def test_commands_run_as_root_leave_no_files_in_the_directory_of_a_service(
    cli: CommandLine, tmp_path: Path, state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = Members(["a"], tmp_path)
    if state == "empty":
        (tmp_path / "a").mkdir()
    elif state == "used":
        members.start(["a"])
        members.close()
    chown_to_service(tmp_path)
    cli.use(members, "a")
    for line in (
        "serve",
        f"restore {BACKUP} --original-is-stopped",
        "repair --majority-is-lost",
        "move --from etcd://127.0.0.1:1",
    ):
        assert f"belongs to the user {SERVICE}" in cli.refusal(line)
    with pytest.raises(coordlib.StartError, match="Run this as that user"):
        members.start(["a"])
    cli("doctor", int(state == "used"))
    monkeypatch.setattr("signal.signal", lambda *_: None)  # keep the command from installing handlers
    cli.set(start_timeout=0.1)
    cli("locks run nightly -- true", 125)
    assert f"belongs to the user {SERVICE}" in cli.errors
    assert owners(tmp_path) == {SERVICE}


def test_root_does_not_start_a_local_cluster_in_the_directory_of_another_user(
    cli: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("signal.signal", lambda *_: None)  # keep the command from installing handlers
    chown_to_service(tmp_path)
    cli.set(local_dir=tmp_path / "local")
    cli("locks run nightly -- true", 125)
    assert f"mkdir -p {tmp_path}/local" in cli.errors
    assert not list(tmp_path.iterdir())


def test_a_file_that_the_service_cannot_read_is_reported_with_a_chown_command(cli: CommandLine) -> None:
    with TemporaryDirectory() as name:  # the service user cannot access pytest's directories
        chown_to_service(Path(name))
        (Path(name) / "lock").touch(0o600)
        with as_service():
            with pytest.raises(PermissionError) as caught:
                Path(name, "lock").read_bytes()
            assert f"`chown -R {SERVICE} {name}`" in str(directory_error(name, caught.value))
        cli.use(Members(["a"], Path(name)), "a")
        cli.set(data_dir=name)
        assert f"`chown -R {SERVICE} {name}`" in cli("doctor", 1)


def test_a_link_that_another_user_has_planted_is_not_followed(
    cluster: coordlib.Cluster, cli: CommandLine, tmp_path: Path
) -> None:
    shared, target = tmp_path / "shared", tmp_path / "target"
    target.mkdir()
    shared.mkdir()
    shared.chmod(0o777)
    (shared / "a").symlink_to(target)
    (shared / "backup").symlink_to(target / "file")
    os.mkfifo(shared / "pipe")
    for path in shared.iterdir():
        os.lchown(path, SERVICE, SERVICE)
    assert "symbolic link of the user" in cli.refusal(f"backup {shared}/backup")
    assert "any user could have put it there" in cli.refusal(f"backup {shared}/pipe")
    with pytest.raises(coordlib.StartError, match="any user could have put it there"):
        Members(["a"], shared).start(["a"])
    assert not list(target.iterdir())


def test_a_planted_link_is_found_behind_a_trusted_link(tmp_path: Path) -> None:
    (tmp_path / "ours").symlink_to("theirs")
    (tmp_path / "theirs").symlink_to("target")
    os.lchown(tmp_path / "theirs", SERVICE, SERVICE)
    with pytest.raises(PermissionError, match="theirs is a symbolic link of the user"):
        BackupWriter(str(tmp_path / "ours"))
    assert {path.name for path in tmp_path.iterdir()} == {"ours", "theirs"}


def test_a_local_cluster_refuses_a_secret_that_another_user_has_planted() -> None:
    with TemporaryDirectory() as name:  # the service user cannot access pytest's directories
        Path(name).chmod(0o777)
        Path(name, "secret").write_text(SECRET)
        os.chown(Path(name, "secret"), SERVICE + 1, SERVICE + 1)
        with as_service(), pytest.raises(coordlib.ConfigError, match="any user could have put it there"):
            coordlib.Cluster.from_env({"COORDLIB_LOCAL_DIR": name})


def test_a_flock_on_the_data_directory_does_not_block_attaching(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    descriptor = os.open(tmp_path, os.O_RDONLY)
    request.addfinalizer(lambda: os.close(descriptor))
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    settings = MemberSettings(
        cluster="shop", node="a", members={"a": "tcp://a:1"}, secrets=(SECRET,), data_dir=str(tmp_path)
    )
    with monkeypatch.context() as patch:
        patch.setattr("time.sleep", lambda _: pytest.fail("waited for a lock that any user could hold"))
        assert MemberDirectory(settings).attached() == []
