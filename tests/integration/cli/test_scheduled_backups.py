"""Run the backup script of docs/operate/backups.md under `sh`, and check backups as that page describes."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coordlib import Cluster, cbor
from coordlib.storage.backups import read_backup
from coordlib.wire.messages import Piece
from tests.support.command_line import CommandLine, Members
from tests.support.programs import ROOT

PAGE = (ROOT / "docs/operate/backups.md").read_text("utf-8")
(SCRIPT,) = re.findall(r"```sh\n(#!/bin/sh\n.*?)```", PAGE, re.S)
(KUBERNETES_LINE,) = re.findall(r"^coordlib\(\) .*\n", PAGE, re.M)
(MARK,) = re.findall(r"`coordlib (maps put .*?)`", PAGE)
COORDLIB = shlex.join([sys.executable, "-m", "coordlib"])
OLD_NAMES = [f"shop-200101{day:02}T000000Z.backup" for day in range(1, 21)]


class Cron:
    """The script, and its directory, which starts with more old backups than the script keeps."""

    def __init__(self, directory: Path) -> None:
        self.backups = directory / "backups"
        self.backups.mkdir()
        for name in OLD_NAMES:
            (self.backups / name).write_text(name)
            os.utime(self.backups / name, (0, 0))
        self.script = SCRIPT.replace("/backups", shlex.quote(str(self.backups)))
        self._programs = directory / "bin"
        self._programs.mkdir()
        self.install("coordlib", f'exec {COORDLIB} "$@"')

    def install(self, name: str, source: str) -> None:
        (self._programs / name).write_text(f"#!/bin/sh\n{source}\n")
        (self._programs / name).chmod(0o700)

    def run(self) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PATH": f"{self._programs}:{os.defpath}"}
        command = ["/bin/sh", "-c", self.script]
        return subprocess.run(command, env=environment, umask=0o022, capture_output=True, text=True, check=False)

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in sorted(self.backups.iterdir())}


@pytest.fixture(params=["host", "kubernetes"])
def cron(request: pytest.FixtureRequest, tmp_path: Path) -> Cron:
    cron = Cron(tmp_path)
    if request.param == "kubernetes":
        cron.script = cron.script.replace("\n", f"\n{KUBERNETES_LINE}", 1)
        cron.install("kubectl", '[ "$1 $2 $3" = "exec shop-0 --" ] && shift 3 && exec "$@"')
    return cron


@pytest.fixture
def members(cli: CommandLine, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Members]:
    members = Members(["a"], tmp_path, shards=getattr(request, "param", 1))
    cli.use(members)
    members.start(["a"])
    yield members
    members.discard()


@pytest.mark.slow
def test_the_last_good_backup_survives_the_loss_of_the_volume(cron: Cron, members: Members, cli: CommandLine) -> None:
    cli(MARK)
    members.clusters["a"].map("orders")[1] = "apples"
    assert cron.run().returncode == 0
    good_files = cron.files()
    *kept, newest = good_files
    assert kept == OLD_NAMES[-13:]
    assert (cron.backups / newest).stat().st_mode & 0o777 == 0o600

    members.close()
    shutil.rmtree(members.directory / "a")
    members.start(["a"])
    # The second time, the new cluster holds more than the lost one did.
    for padding in ("", "x" * 100_000):
        members.clusters["a"].map("orders")[2] = padding
        result = cron.run()
        assert result.returncode == 1 and "has no key 'marker'" in result.stderr
        files = cron.files()
        assert {name: files[name] for name in files if not name.endswith(".unmarked")} == good_files
        assert len(files) > len(good_files)

    members.close()
    shutil.rmtree(members.directory / "a")
    cli.use(members, "a")
    cli(f"restore {cron.backups / newest} --original-is-stopped --timeout 0.1")
    members.start(["a"])
    assert members.clusters["a"].map("orders").snapshot() == {1: "apples"}
    assert cron.run().returncode == 0


@pytest.mark.parametrize("members", [1, 3], indirect=True)
def test_a_job_with_one_file_keeps_the_backup_of_a_lost_volume(
    members: Members, cli: CommandLine, tmp_path: Path
) -> None:
    file = tmp_path / "nightly"
    members.clusters["a"].map("orders")[1] = "apples"
    cli(f"backup {file}")

    members.close()
    shutil.rmtree(members.directory / "a")
    members.start(["a"])
    assert f"The new backup was saved as {file}." in cli.refusal(f"backup {file}")

    members.close()
    shutil.rmtree(members.directory / "a")
    cli.use(members, "a")
    cli(f"restore {file} --original-is-stopped --timeout 0.1")
    members.start(["a"])
    assert members.clusters["a"].map("orders").snapshot() == {1: "apples"}
    assert "move that file away" in cli.refusal(f"backup {file}")
    file.rename(tmp_path / "old")
    cli(f"backup {file}")


def test_a_run_during_an_outage_fails_and_changes_no_file(cron: Cron, members: Members, cli: CommandLine) -> None:
    cli(MARK)
    members.close()
    cron.install("coordlib", f'exec {COORDLIB} "$@" --timeout 0.1')
    before = cron.files()
    result = cron.run()
    assert result.returncode != 0 and "coordlib backup: " in result.stderr
    assert cron.files() == before


def test_a_run_that_is_terminated_leaves_no_partial_file(cron: Cron) -> None:
    cron.install("coordlib", "echo partial; kill $PPID")
    before = cron.files()
    assert cron.run().returncode != 0
    assert cron.files() == before


def _fill(cluster: Cluster) -> None:
    for tag in "abcdef":
        cluster.map(f"{{{tag}}}")["key"] = "x" * 10_000
        cluster.stream(f"{{{tag}}}").append(("Placed", {}))
    presence = cluster.map("presence", consistency="eventual")
    presence["ada"] = "x" * 1000
    presence.flush()


@pytest.mark.parametrize("members", [1, 3], indirect=True)
def test_checking_a_backup_shows_the_date_and_size_of_all_shards(
    members: Members, cli: CommandLine, tmp_path: Path
) -> None:
    file = tmp_path / "backup"
    cli.use(members, "a")
    cli(f"backup {file}")
    assert re.search(r"from 20\d\d-.* 0 events and 0 bytes of eventual maps", cli.refusal(f"restore {file}"))

    _fill(members.clusters["a"])
    cli(f"backup {file}")
    os.utime(file, (0, 0))
    dates_ms = [piece[-1] for piece in map(cbor.decode, read_backup(str(file))) if piece[0] == Piece.HEADER]
    message = cli.refusal(f"restore {file}")
    assert datetime.fromtimestamp(max(dates_ms) // 1000, UTC).isoformat() in message
    sizes = re.search(r"holds ([\d,]+) bytes of replicated state, 6 events and 1,0\d\d bytes", message)
    assert sizes and int(sizes[1].replace(",", "")) > 60_000
