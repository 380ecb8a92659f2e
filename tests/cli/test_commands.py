"""Smaller commands (keys, doctor), help texts, and errors without tracebacks."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import coordlib
from coordlib.cli import main
from coordlib.cli.app import _parser
from coordlib.cli.doctor import _file_system_problem
from coordlib.wire.keys import ClusterKeys
from tests.cli.conftest import Members, free_endpoint


def test_keys_new_prints_a_new_valid_secret(
    capsys: pytest.CaptureFixture[str],
) -> None:
    secrets = set()
    for _ in range(2):
        assert main(["keys", "new"]) == 0
        secrets.add(capsys.readouterr().out.strip())
    assert len(secrets) == 2
    for secret in secrets:
        ClusterKeys.from_secrets((secret,), "shop").wipe()


def test_version_and_wrong_arguments_exit_like_argparse(capsys: pytest.CaptureFixture[str]) -> None:
    for arguments, code in ((["--version"], 0), (["conquer"], 2), ([], 2), (["status", "--timeout=soon"], 2)):
        with pytest.raises(SystemExit) as caught:
            main(arguments)
        assert code == caught.value.code
    assert coordlib.__version__ in capsys.readouterr().out


def test_the_help_lists_every_command_and_the_common_ones_first(capsys: pytest.CaptureFixture[str]) -> None:
    text = subprocess.check_output([sys.executable, "-m", "coordlib", "--help"], text=True)
    listed = re.findall(r"^  (\w+)  ", text, re.MULTILINE)
    (commands,) = (action.choices for action in _parser()._actions if action.dest == "command")
    assert (listed[0], sorted(listed)) == ("status", sorted(commands or ()))
    for command in listed:
        with pytest.raises(SystemExit) as caught:
            main([command, "--help"])
        assert caught.value.code == 0
        assert f"usage: coordlib {command}" in capsys.readouterr().out


def doctor_environment(monkeypatch: pytest.MonkeyPatch, secret: str, endpoint: str, directory: Path) -> None:
    monkeypatch.setenv("COORDLIB_CLUSTER", "shop")
    monkeypatch.setenv("COORDLIB_NODE", "a")
    monkeypatch.setenv("COORDLIB_MEMBERS", f"a={endpoint},b={free_endpoint()}")
    monkeypatch.setenv("COORDLIB_SECRET", secret)
    monkeypatch.setenv("COORDLIB_DATA_DIR", str(directory))


def test_doctor_finds_no_problem_on_a_good_machine(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It measures the disk, warns of an even number of members, and leaves nothing behind."""
    main(["keys", "new"])
    secret = capsys.readouterr().out.strip()
    doctor_environment(monkeypatch, secret, free_endpoint(), tmp_path / "not" / "yet")
    assert main(["doctor"]) == 0
    out = capsys.readouterr().out
    for words in (
        "has CURVE",
        "address is free",
        "fdatasync takes",
        "2 members tolerate no more",
    ):
        assert words in out
    assert "FAIL" not in out
    assert list(tmp_path.iterdir()) == []


def test_doctor_reports_problems(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str], solo: Members
) -> None:
    """A port in use, a directory that cannot be written, and invalid settings."""
    (tmp_path / "file").write_text("")
    monkeypatch.setattr("coordlib.cli.doctor.tempfile.NamedTemporaryFile", _refuse)
    doctor_environment(monkeypatch, solo.secret, solo.endpoints["solo"], tmp_path)
    assert main(["doctor"]) == 1
    out = capsys.readouterr().out
    for words in ("FAIL listening", "FAIL data_dir", "warn member 'b'"):
        assert words in out
    monkeypatch.setenv("COORDLIB_NODE", "nobody")
    assert main(["doctor"]) == 1
    assert "FAIL settings" in capsys.readouterr().out


def test_doctor_examines_a_running_member(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], solo: Members
) -> None:
    """Its port is not "taken". A wrong secret and the directory of another cluster are failures."""
    settings = {"COORDLIB_NODE": "solo", "COORDLIB_DATA_DIR": str(solo.directory / "solo")}
    for name, value in {**solo.environment, **settings}.items():
        monkeypatch.setenv(name, value)
    assert main(["doctor"]) == 0
    assert "ok   cluster: solo leads term 1" in capsys.readouterr().out
    monkeypatch.setenv("COORDLIB_CLUSTER", "other")
    assert main(["doctor"]) == 1
    out = capsys.readouterr().out
    for words in ("FAIL data_dir", "FAIL cluster: cannot talk", "COORDLIB_SECRET"):
        assert words in out


def test_doctor_lets_the_members_check_their_events(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    main(["keys", "new"])
    secret, endpoint = capsys.readouterr().out.strip(), free_endpoint()
    for name, value in {"CLUSTER": "shop", "SECRET": secret, "ENDPOINTS": endpoint}.items():
        monkeypatch.setenv(f"COORDLIB_{name}", value)
    with coordlib.Cluster(
        "shop", node="a", members={"a": endpoint}, secret=secret, data_dir=tmp_path / "a", isolation="thread"
    ) as cluster:
        cluster.stream("prices").append(("Set", {"tea": "costs 100"}))
        assert main(["doctor", "--events"]) == 0
        assert "ok   events of a: all are intact" in capsys.readouterr().out
        (path,) = tmp_path.rglob("*.events")
        with path.open("r+b") as file:
            file.seek(file.read().index(b"100"))
            file.write(b"9")
        assert main(["doctor", "--events"]) == 1
        assert f"FAIL events of a: {path}: event number 1 is damaged" in capsys.readouterr().out
        with pytest.raises(coordlib.EventDamaged):
            list(cluster.stream("prices").read())


def test_doctor_examines_a_client(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], solo: Members
) -> None:
    for name, value in solo.environment.items():
        monkeypatch.setenv(name, value)
    assert main(["doctor"]) == 0
    assert "solo leads" in capsys.readouterr().out
    monkeypatch.setenv("COORDLIB_ENDPOINTS", free_endpoint())
    assert main(["doctor"]) == 1
    assert "FAIL cluster: nobody answers" in capsys.readouterr().out


def test_doctor_notices_a_lost_directory(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], three: Members
) -> None:
    three.close("c")
    for name, value in {**three.environment, "COORDLIB_NODE": "c"}.items():
        monkeypatch.setenv(name, value)
    for directory in ("c", "empty"):
        monkeypatch.setenv("COORDLIB_DATA_DIR", str(three.directory / directory))
        main(["doctor"])
        assert ("members replace c" in capsys.readouterr().out) == (directory == "empty")


@pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="needs a file system in memory")
def test_doctor_warns_of_a_directory_in_memory() -> None:
    assert "tmpfs" in _file_system_problem("/dev/shm")


def _refuse(**_: object) -> object:
    raise PermissionError(13, "Permission denied")
