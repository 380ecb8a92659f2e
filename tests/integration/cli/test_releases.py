"""
Check that this version can read the data directory and the backup of every release.

`releases/` holds these and other samples for each release, and the modules `test_stored_*.py` check the others. To
record all samples for the current version, run `python -m tests.integration.cli.test_releases`, which needs etcd,
PostgreSQL, MariaDB and MySQL. It keeps the files that exist. Never delete those of a version that has been published.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import coordlib
from tests.support.command_line import CommandLine, Members
from tests.support.releases import basics
from tests.support.releases.catalogue import SAMPLES, record_missing
from tests.support.releases.files import RELEASES, each_release, unpack


def test_the_current_version_has_every_sample() -> None:
    found = {path.name for path in RELEASES.glob(f"{coordlib.__version__}/*")}
    assert found == set(SAMPLES), "run `python -m tests.integration.cli.test_releases`, and commit its files"


@pytest.mark.slow
def test_recording_adds_a_missing_sample_and_keeps_the_others(tmp_path: Path) -> None:
    release = tmp_path / "release"
    release.mkdir()
    existing = SAMPLES.keys() - {"data.tar.gz"}
    for name in existing:
        (release / name).write_text("published")
    record_missing(release)
    assert {(release / name).read_text() for name in existing} == {"published"}
    unpack(release / "data.tar.gz", tmp_path)
    with Members(["a"], tmp_path).make("a") as cluster:
        basics.check(cluster)


@pytest.mark.slow
@each_release("data.tar.gz")
def test_a_member_starts_from_the_data_directory(sample: Path, tmp_path: Path) -> None:
    unpack(sample, tmp_path)
    with Members(["a"], tmp_path).make("a") as cluster:
        basics.check(cluster)


@pytest.mark.slow
@each_release("backup")
def test_the_backup_is_restored(sample: Path, cli: CommandLine, tmp_path: Path) -> None:
    members = Members(["a"], tmp_path)
    cli.use(members, "a")
    cli(f"restore {sample} --original-is-stopped --timeout 0.1")
    with members.make("a") as cluster:
        basics.check(cluster)


@each_release("backup")
def test_checking_the_backup_shows_its_date_and_contents(sample: Path, cli: CommandLine, tmp_path: Path) -> None:
    cli.use(Members(["a"], tmp_path), "a")
    message = cli.refusal(f"restore {sample}")
    assert re.search(r"from 20\d\d-.* holds [1-9][\d,]+ bytes of replicated state, 3 events and [1-9]", message)


if __name__ == "__main__":
    record_missing(RELEASES / coordlib.__version__)
