"""
Check that `coordlib keys rotate` refuses any step that would lock a process out of the cluster.

See also tests/faults/test_pods.py.
"""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.cli.keys import _member_obstacles
from coordlib.monitoring.health import Survey
from tests.support.command_line import CommandLine, Members
from tests.support.platforms import NEEDS_SHARED_PORTS
from tests.support.programs import until


@NEEDS_SHARED_PORTS
def test_each_step_waits_for_all_members_and_clients(solo: Members, tmp_path: Path, cli: CommandLine) -> None:
    cli.use(solo)
    file, stale = tmp_path / "secret", tmp_path / "stale"
    for path in (file, stale):
        path.write_text(f"#shop\n{solo.secret}\n")
    file.chmod(0o640)

    def keys(line: str, code: int, path: Path = file) -> str:
        before = path.read_text()
        output = cli(f"keys {line} --secret-file {path}", code) + cli.errors
        assert code == 0 or path.read_text() == before
        assert "coord1-" not in output
        return output

    def restart(*secrets: str) -> None:
        solo.close()
        solo.clusters["solo"] = solo.make("solo", secret=secrets)
        solo.clusters["solo"].start()

    assert "nothing to finish" in keys("rotate --finish", 2)
    keys("rotate", 0)
    comment, new, old = file.read_text().split()
    assert (comment, old, file.stat().st_mode & 0o777) == ("#shop", solo.secret, 0o640)
    assert "member 'solo' has other secrets" in keys("rotate --finish", 1)

    with coordlib.connect(secret=[new, old], name="early") as early:  # falls back to the old secret for now
        restart(new, old)
        early.counter("hits").add()
        assert "a newer secret than you" in keys("rotate", 1, stale)
        with coordlib.connect(secret=old, name="forgotten"):
            assert "client 'forgotten' uses the old secret" in keys("rotate --finish", 1)
            stale.write_text(file.read_text())
            keys("rotate --finish --ignore-clients", 0, stale)
        until(lambda: solo.clusters["solo"].stats()["keys"]["old_clients"] == [])
        assert "a new secret already" in keys("rotate", 2)
        keys("rotate --finish", 0)
        assert file.read_text().split() == ["#shop", new]
        keys("status", 1)
        restart(new)
        assert early.counter("hits").add() == 2
    assert "only this secret" in keys("status", 0)
    with pytest.raises(coordlib.StartError):
        coordlib.connect(secret=old, start_timeout=0.5).start()


def test_a_rotation_keeps_the_comments_of_a_file_from_another_editor(
    solo: Members, tmp_path: Path, cli: CommandLine
) -> None:
    cli.use(solo)
    file = tmp_path / "secret"
    file.write_text(f"# shop\r\n  # production\r\n{solo.secret} # first\r\n", encoding="utf-8-sig")
    cli(f"keys rotate --secret-file {file}")
    *comments, _new, old = file.read_text().splitlines()
    assert (comments, old) == (["# shop", "  # production"], f"{solo.secret} # first")


def test_a_member_with_unknown_secrets_stops_a_rotation() -> None:
    status = {"term": 1, "leader": "a", "members": {name: {"endpoint": ""} for name in "abc"}}
    unreported, silent = _member_obstacles(
        Survey("shop", {"a": {**status, "keys": {"ids": ["1"]}}, "b": status}), ["1"]
    )
    assert "'b' does not report" in unreported
    assert "'c' does not answer" in silent


def test_a_rotation_needs_a_secret_file(cli: CommandLine) -> None:
    assert "give --secret-file" in cli.refusal("keys rotate")


def test_a_rotation_that_cannot_write_keeps_the_old_secret_and_leaves_no_files(
    solo: Members, tmp_path: Path, cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli.use(solo)
    file = tmp_path / "keys" / "secret"
    file.parent.mkdir()
    file.write_text(solo.secret)
    monkeypatch.setattr("os.fchown", Mock(side_effect=PermissionError(errno.EPERM, "Operation not permitted")))
    cli(f"keys rotate --secret-file {file}", 2)
    assert f"cannot replace {file}: Operation not permitted" in cli.errors
    assert (file.read_text(), list(file.parent.iterdir())) == (solo.secret, [file])
