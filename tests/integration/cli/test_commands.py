"""Tests of `coordlib doctor`, `coordlib keys new`, the help text and argument errors."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import coordlib
from coordlib.cli import main
from coordlib.cli.app import _parser
from coordlib.cli.doctor.disk import _file_system_problem
from coordlib.machine.locks import Locks
from coordlib.node.member.kernel import MemberKernel
from coordlib.wire.keys import ClusterKeys
from tests.support.command_line import CommandLine, Members, free_endpoint
from tests.support.platforms import needs_linux
from tests.support.programs import until


def test_keys_new_prints_a_new_valid_secret(cli: CommandLine) -> None:
    first, second = cli("keys new"), cli("keys new")
    assert first != second
    ClusterKeys.from_secrets((first, second), "shop").wipe()


def test_version_and_wrong_arguments_exit_like_argparse(capsys: pytest.CaptureFixture[str]) -> None:
    for arguments, code in ((["--version"], 0), (["conquer"], 2), ([], 2), (["status", "--timeout=soon"], 2)):
        with pytest.raises(SystemExit) as caught:
            main(arguments)
        assert code == caught.value.code
    assert coordlib.__version__ in capsys.readouterr().out


@pytest.mark.parametrize("count", [0, 1 << 62])
def test_a_row_limit_that_is_out_of_range_is_refused(capsys: pytest.CaptureFixture[str], count: int) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["maps", "list", "-n", str(count)])
    assert "must be a positive number" in capsys.readouterr().err


@pytest.mark.slow
def test_a_command_fails_quietly_if_the_reader_of_its_output_has_exited() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        result = subprocess.run(
            [sys.executable, "-m", "coordlib", "keys", "new"], stdout=pipe, stderr=subprocess.PIPE, check=False
        )
    assert (result.returncode, result.stderr) == (2, b"")


@pytest.mark.slow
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


@pytest.mark.parametrize("group", ["", "consumers", "ids", "keys", "locks", "maps", "members", "streams", "tx"])
def test_a_group_without_a_command_lists_its_commands(capsys: pytest.CaptureFixture[str], group: str) -> None:
    with pytest.raises(SystemExit, match="0"):
        main([*group.split(), "--help"])
    help_text = capsys.readouterr().out
    with pytest.raises(SystemExit, match="2"):
        main(group.split())
    assert capsys.readouterr() == ("", help_text)


def test_doctor_warns_of_a_relative_data_directory(
    tmp_path: Path, cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli.use(Members(["a"], tmp_path), "a")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COORDLIB_DATA_DIR", "data")
    assert "warn data_dir data: a process with another working directory" in cli("doctor")


def test_doctor_passes_on_a_healthy_machine_and_leaves_no_files(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a", "b"], tmp_path / "not" / "yet"), "a")
    out = cli("doctor")
    for words in ("has CURVE", "address is free", "fdatasync takes", "2 members tolerate no more"):
        assert words in out
    assert "max_prepared_transactions" in out
    assert "FAIL" not in out
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_doctor_reports_a_busy_port_an_unwritable_directory_and_invalid_settings(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cli: CommandLine, solo: Members
) -> None:
    monkeypatch.setattr("coordlib.cli.doctor.disk.tempfile.TemporaryFile", _refuse)
    cli.use(solo)
    cli.set(node="a", members=f"a={solo.endpoints['solo']},b={free_endpoint()}", data_dir=tmp_path)
    out = cli("doctor", 1)
    for words in ("FAIL listening", "FAIL data_dir", "warn member 'b'"):
        assert words in out
    cli.set(node="nobody")
    assert "FAIL settings" in cli("doctor", 1)


@pytest.mark.slow
def test_doctor_examines_a_running_member(cli: CommandLine, solo: Members) -> None:
    cli.use(solo, "solo")
    # The member's port is in use, but by the member itself, which is not a problem.
    assert "ok   cluster: solo leads term 1" in cli("doctor")
    cli.set(cluster="other")
    out = cli("doctor", 1)
    for words in ("FAIL data_dir", "FAIL cluster: cannot talk", "COORDLIB_SECRET"):
        assert words in out


@pytest.mark.slow
def test_doctor_detects_damaged_events(cluster: coordlib.Cluster, cli: CommandLine, tmp_path: Path) -> None:
    cluster.stream("prices").append(("Set", {"tea": "costs 100"}))
    assert "ok   events of solo: all are intact" in cli("doctor --events")
    (path,) = tmp_path.rglob("*.events")
    with path.open("r+b") as file:
        file.seek(file.read().index(b"100"))
        file.write(b"9")
    assert f"FAIL events of solo: {path}: event number 1 is damaged" in cli("doctor --events", 1)
    with pytest.raises(coordlib.errors.EventDamaged):
        list(cluster.stream("prices").read())


@pytest.mark.slow
def test_doctor_names_the_member_whose_state_differs(
    cli: CommandLine, cli_members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli.use(cli_members)
    cli.set(secret=cli("keys client dashboard --read-only"))
    until(lambda: all(m["is_up"] for c in cli_members.clusters.values() for m in c.stats()["members"].values()))
    assert "ok   state: a, b, c agree at log index" in cli("doctor --state")
    status = MemberKernel.status
    wrong_counts = {"b": 7}
    older: set[str] = set()

    def faulty_status(kernel: MemberKernel, now: int) -> dict[str, object]:
        kernel.group.machine.kind(Locks).grants = wrong_counts.get(kernel.node_id, 0)
        return status(kernel, now) | {"has_digests": kernel.node_id not in older}

    monkeypatch.setattr(MemberKernel, "status", faulty_status)
    assert "FAIL state: b differs from the majority (a, c)" in cli("doctor --state", 1)
    older.add("c")
    assert "no state has a majority: a versus b." in cli("doctor --state", 1)
    wrong_counts.clear()
    out = cli("doctor --state")
    assert "warn state: c was not compared" in out and "ok   state: a, b agree" in out


def test_doctor_warns_of_a_slow_disk_and_a_low_limit_on_open_files(
    cli: CommandLine, solo: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.cli.doctor.disk.SLOW_SYNC_MS", -1)
    monkeypatch.setattr("coordlib.system.open_files_max", lambda: 256)
    cli.use(solo, "solo")
    out = cli("doctor")
    assert "warn open files: at most 256" in out
    assert "can cost this member the leadership" in out


@pytest.mark.slow
def test_doctor_fails_for_events_and_states_that_it_could_not_check(cli: CommandLine, cli_members: Members) -> None:
    cli.use(cli_members, "a")
    cli_members.close("c")
    out = cli("doctor --events --state", 1)
    assert "FAIL events of c: not checked" in out and "FAIL state: c was not compared" in out
    cli_members.discard()
    out = cli("doctor --events --state", 1)
    assert "FAIL events: not checked, because no member answers" in out and "FAIL state: not compared" in out


def test_doctor_examines_a_client(cli: CommandLine, solo: Members) -> None:
    cli.use(solo)
    assert "solo leads" in cli("doctor")
    cli.set(endpoints=free_endpoint())
    assert "FAIL cluster: nothing answers" in cli("doctor", 1)


@pytest.mark.slow
def test_doctor_notices_a_lost_directory(cli: CommandLine, cli_members: Members) -> None:
    cli_members.close("c")
    until(lambda: cli_members.clusters["a"].stats()["leader"] in ("a", "b"))
    cli.use(cli_members, "c")
    assert "members replace c" not in cli("doctor", 1)
    cli.set(data_dir=cli_members.directory / "empty")
    assert "members replace c" in cli("doctor", 1)


@pytest.mark.slow
def test_doctor_fails_while_a_member_or_the_whole_cluster_is_down(cli: CommandLine, cli_members: Members) -> None:
    cli_members.close("c")
    cli.use(cli_members)
    assert f"FAIL cluster: c at {cli_members.endpoints['c']} does not answer" in cli("doctor", 1)
    cli_members.close()
    cli.use(cli_members, "a")
    assert "no member answers. Start the members" in cli("doctor", 1)


def test_doctor_fails_for_every_problem_that_the_status_lists(
    cli: CommandLine, solo: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.monitoring.health.IN_DOUBT_MS_MAX", -1)
    cli.use(solo, "solo")
    assert "FAIL cluster: a transaction has been unfinished" in cli("doctor", 1)


@pytest.mark.slow
def test_a_host_name_on_loopback_is_diagnosed_by_doctor_and_at_startup(
    cli: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    look_up = socket.getaddrinfo
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, *rest, **more: look_up("127.0.0.1" if host in ("web", b"web") else host, *rest, **more),
    )
    members = Members(["a"], tmp_path)
    members.endpoints = {"a": free_endpoint().replace("127.0.0.1", "web"), "b": "tcp://192.0.2.1:7400"}
    diagnosis = "listens only at the loopback address 127.0.0.1, because 'web' resolves to it"
    cli.use(members, "a")
    assert f"FAIL members: this member {diagnosis}" in cli("doctor", 1)
    with pytest.raises(coordlib.StartError, match=diagnosis):
        members.make("a", start_timeout=2).start()
    cli.set(bind=members.endpoints["a"].replace("web", "0.0.0.0"))
    assert "listens only" not in cli("doctor")


@needs_linux("/dev/shm")
def test_doctor_warns_of_a_directory_in_memory() -> None:
    assert "tmpfs" in _file_system_problem("/dev/shm")


def _refuse(**_: object) -> object:
    raise PermissionError(13, "Permission denied")
