"""
Tests of `coordlib transfer`, `backup`, `restore` and `repair` on real members.

One test also checks that the cluster replaces a hung leader.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import coordlib
from coordlib.node.loop import wall_ms
from coordlib.node.process.restore import restore
from coordlib.storage.backups import BackupWriter, read_backup
from tests.support.clusters import member_of, no_handover
from tests.support.command_line import CommandLine, Members, start_members
from tests.support.programs import until

QUICK = "--timeout 0.1"
COMMAND = (sys.executable, "-m", "coordlib")


def fill(cluster: coordlib.Cluster) -> None:
    cluster.map("rates")["eur"] = 1.09
    cluster.map("rates").put("worker", 1, ephemeral=True)
    cluster.stream("order").append([("Placed", {"number": number}) for number in range(3)])
    cluster.map("presence", consistency="eventual")["ann"] = "here"
    cluster.lock("held").acquire()


def check(cluster: coordlib.Cluster) -> None:
    assert cluster.map("rates").snapshot() == {"eur": 1.09}
    assert [event.version for event in cluster.stream("order").read()] == [1, 2, 3]
    assert cluster.map("presence", consistency="eventual").snapshot() == {"ann": "here"}
    assert not cluster.lock("held").locked()
    with cluster.transaction():
        cluster.stream("other").append(("Placed", {}))


def issue_numbers(cluster: coordlib.Cluster) -> tuple[int, ...]:
    """Return a newly issued fencing token, id and revision."""
    with cluster.lock("x") as grant:
        return grant.token, cluster.ids().mint(), cluster.map("later").put("key", 1)


def test_a_restore_keeps_all_data_and_never_reissues_a_token_id_or_revision(
    solo: Members, cli: CommandLine, tmp_path: Path
) -> None:
    """The same backup is restored twice, because values issued after the first restore must not be reissued either."""
    file = tmp_path / "backup"
    fill(solo.clusters["solo"])
    cli.use(solo, "solo")
    cli(f"backup {file}")
    assert file.stat().st_mode & 0o777 == 0o600
    assert "--original-is-stopped" in cli.refusal(f"restore {file}")
    assert "is running" in cli.refusal(f"restore {file} --original-is-stopped")
    line = f"restore {file} --original-is-stopped {QUICK}"
    for _ in range(2):
        before = issue_numbers(solo.clusters["solo"])
        leased_until = datetime.now(UTC) + timedelta(minutes=10)  # the end of the longest possible window of ids
        solo.close()
        assert "belongs to a member" in cli.refusal(line)
        shutil.rmtree(solo.directory / "solo")
        cli(line)
        solo.start(["solo"])
        check(solo.clusters["solo"])
        assert not solo.clusters["solo"].map("later")
        for new, old in zip(issue_numbers(solo.clusters["solo"]), before, strict=True):
            assert new > old
        # A process of the original cluster can keep minting until its window ends.
        ids = solo.clusters["solo"].ids()
        assert ids.inspect(ids.mint()).time > leased_until


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "source"), [("-", "-"), pytest.param("/dev/stdout", "/dev/stdin", marks=pytest.mark.slow)]
)
def test_a_backup_streams_through_pipes_and_a_truncated_stream_changes_nothing(
    solo: Members, cli: CommandLine, tmp_path: Path, target: str, source: str
) -> None:
    fill(solo.clusters["solo"])
    cli.use(solo, "solo")
    backup = subprocess.run([*COMMAND, "backup", target], capture_output=True, check=True, cwd=tmp_path)
    assert f"{len(backup.stdout):,} bytes" in backup.stderr.decode()
    solo.close()
    shutil.rmtree(tmp_path / "solo")
    line = [*COMMAND, "restore", source, "--original-is-stopped", *QUICK.split()]
    truncated = subprocess.run(line, input=backup.stdout[:-1], capture_output=True, check=False)
    assert (truncated.returncode, list(tmp_path.iterdir())) == (2, [])
    assert b"damaged or incomplete" in truncated.stderr
    subprocess.run(line, input=backup.stdout, check=True)
    solo.start(["solo"])
    check(solo.clusters["solo"])


def test_a_backup_passes_through_a_named_pipe(cluster: coordlib.Cluster, cli: CommandLine, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with ThreadPoolExecutor() as pool:
        pieces = pool.submit(read_backup, str(pipe))
        cli(f"backup {pipe}")
        assert list(pieces.result())


@pytest.mark.slow
@pytest.mark.parametrize(("make", "reason"), [(os.pipe, "Broken pipe"), (os.openpty, "is a terminal")])
def test_a_backup_fails_if_standard_output_cannot_take_it(
    cluster: coordlib.Cluster, make: Callable[[], tuple[int, int]], reason: str
) -> None:
    with ExitStack() as stack:
        reader, writer = (stack.enter_context(open(end, "rb", buffering=0)) for end in make())
        if not reader.isatty():
            reader.close()
        ended = subprocess.run([*COMMAND, "backup", "-"], stdout=writer, stderr=subprocess.PIPE, check=False)
    assert ended.returncode == 2 and reason in ended.stderr.decode()


@pytest.mark.slow
@pytest.mark.parametrize(("redirection", "code"), [("2>&-", 0), ("2>&1", 2)])
def test_no_message_ends_up_inside_a_streamed_backup(
    cluster: coordlib.Cluster, tmp_path: Path, redirection: str, code: int
) -> None:
    line = f"{shlex.join(COMMAND)} backup - >backup {redirection}"
    assert subprocess.run(line, shell=True, cwd=tmp_path, check=False).returncode == code
    assert code or list(read_backup(str(tmp_path / "backup")))


def test_a_backup_of_the_first_format_is_restored(cli: CommandLine, tmp_path: Path) -> None:
    """
    Backups from earlier releases must remain readable, so never regenerate `format-1.backup`.

    That file contains the data written by `fill()`.
    """
    members = Members(["a"], tmp_path)
    file = Path(__file__).parent / "fixtures" / "format-1.backup"
    cli.use(members, "a")
    cli(f"restore {file} --original-is-stopped {QUICK}")
    with members.make("a") as cluster:
        check(cluster)


def test_no_member_starts_from_an_unfinished_restore(tmp_path: Path) -> None:
    async def back_up() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            await cluster.admin.backup(tmp_path / "backup")

    asyncio.run(back_up())
    header, *_ = read_backup(str(tmp_path / "backup"))
    with pytest.raises(coordlib.UsageError, match="clock of this machine"):
        restore(iter([header]), str(tmp_path / "a"), "shop", "a", wall_ms() - 3_600_000)
    with pytest.raises(coordlib.CoordError, match="ends too early"):
        restore(iter([header]), str(tmp_path / "a"), "shop", "a", wall_ms())
    with pytest.raises(coordlib.StartError, match="unfinished restore"):
        Members(["a"], tmp_path).start(["a"])


def test_any_damage_to_a_backup_file_is_detected_before_it_is_used(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    with closing(BackupWriter(str(path))) as file:
        file.write(b"first")
        file.finish()
    with closing(BackupWriter(str(path))) as file:
        file.write(b"unfinished")
    assert (list(read_backup(str(path))), list(tmp_path.iterdir())) == ([b"first"], [path])
    data = path.read_bytes()
    for place, byte in enumerate(data):
        for damaged in (data[:place], data[:place] + bytes([byte ^ 1]) + data[place + 1 :], data + b"x"):
            path.write_bytes(damaged)
            with pytest.raises(coordlib.CoordError, match=r"damaged|not a backup|upgrade"):
                read_backup(str(path))


@pytest.mark.slow
def test_a_repair_is_refused_until_a_majority_is_lost(cli_members: Members, cli: CommandLine) -> None:
    cli.use(cli_members, "a")
    assert cli("transfer a") == "a leads"
    fill(cli_members.clusters["a"])
    repair = "repair --majority-is-lost"
    assert "in use" in cli.refusal(repair)
    cli_members.close("a")
    before = issue_numbers(cli_members.clusters["b"])
    assert "is running" in cli.refusal(repair)
    cli_members.close("c")
    until(lambda: not cli_members.clusters["b"].stats()["leader"])
    assert "no repair is needed" in cli.refusal(f"{repair} --timeout 4")
    cli_members.close("b")
    assert "2 of 3 members are missing: b, c" in cli(f"repair {QUICK}", 2)
    output = cli(f"{repair} {QUICK}")
    assert "LOSES" in output
    cli_members.start(["a"])
    # A surviving member cannot rejoin with its old data directory.
    with pytest.raises(coordlib.StartError, match=r"before a restore|another cluster"):
        cli_members.make("b").start()
    for name in "bc":
        shutil.rmtree(cli_members.directory / name)
        cli_members.clusters[name] = cli_members.make(name)
        cli_members.clusters[name].start(wait=False)
    cli(output.partition("     coordlib ")[2].splitlines()[0])
    cli_members.close("a")
    check(cli_members.clusters["b"])
    for new, old in zip(issue_numbers(cli_members.clusters["c"]), before, strict=True):
        assert new > old


@pytest.mark.slow
def test_a_repair_asks_members_that_the_settings_do_not_name(cli_members: Members, cli: CommandLine) -> None:
    """
    A repair must be refused while the cluster is still running.

    Here, the local settings list only one peer, which is down. The command has to discover the remaining members.
    """
    newcomer = Members(["d"], cli_members.directory)
    newcomer.endpoints["a"] = cli_members.endpoints["a"]
    with closing(newcomer.make("d")) as cluster:
        cluster.start(wait=False)
        cli_members.clusters["a"].admin.members.add("d", newcomer.endpoints["d"], learner=True)
        cluster.start()
        cluster.map("m", consistency="sequential")["k"] = 1  # the new member has now received the log
    cli_members.close("a")
    cli_members.clusters["b"].counter("n").add()
    cli.use(newcomer, "d")
    assert "is running" in cli.refusal("repair --majority-is-lost --timeout 4")


@pytest.mark.slow
def test_a_repair_is_refused_if_another_survivor_has_a_newer_log(tmp_path: Path, cli: CommandLine) -> None:
    with closing(start_members(list("abcde"), tmp_path)) as members:
        members.close("a")
        members.clusters["b"].map("rates", consistency="sequential")["eur"] = 1.09
        with no_handover():
            members.close("c", "d", "e")
        until(lambda: not members.clusters["b"].stats()["leader"])
        cli.use(members, "a")
        assert "b has a newer log than a" in cli.refusal("repair --majority-is-lost --timeout 4")
    assert "4 of 5 members are missing" in cli(f"repair {QUICK}", 2)


@pytest.mark.parametrize(
    ("line", "settings", "words"),
    [
        ("repair --majority-is-lost", {}, "is not the directory of a member"),
        ("repair --majority-is-lost", {"data_dir": ""}, "data_dir is missing"),
        ("repair --majority-is-lost", {"log": "etcd://127.0.0.1:1"}, "needs the settings of a member with a disk"),
        ("move --to etcd://127.0.0.1:1", {"shards": 2}, "a log in etcd has no shards"),
    ],
)
def test_an_offline_command_with_unsuitable_settings_creates_no_files(
    tmp_path: Path, cli: CommandLine, line: str, settings: dict[str, object], words: str
) -> None:
    cli.use(Members(["a"], tmp_path), "a")
    cli.set(**settings)
    assert words in cli.refusal(line)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("stuck", ["write", pytest.param("apply", marks=pytest.mark.slow)])
def test_a_leader_that_hangs_is_replaced(cli_members: Members, monkeypatch: pytest.MonkeyPatch, stuck: str) -> None:
    """A leader that hangs keeps its connections open, so the other members cannot rely on seeing a disconnection."""
    name = cli_members.clusters["a"].stats()["leader"]
    other = cli_members.clusters["b" if name == "a" else "a"]
    driver = member_of(cli_members.clusters[name])
    component = driver._storage if stuck == "write" else driver._kernel.group.machine
    original, unblocked = getattr(component, stuck), threading.Event()
    monkeypatch.setattr(component, stuck, lambda *arguments: unblocked.wait() and original(*arguments))
    try:
        # A write that is sent to the hung leader must run exactly once.
        assert other.counter("n").add() == 1
        assert other.stats()["leader"] != name
        # The hung leader's own application must keep working.
        assert cli_members.clusters[name].counter("n").add() == 2
    finally:
        unblocked.set()
