"""
Check that this version can read data written by every release.

`releases/` holds a data directory and a backup for each release. To generate them for the current version, run `python
-m tests.integration.cli.test_releases`. Never regenerate the files for a version that has been published.
"""

from __future__ import annotations

import re
import tarfile
import tempfile
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pytest

import coordlib
from tests.support.command_line import CommandLine, Members

RELEASES = Path(__file__).parent / "releases"
VALUES = {
    "text": "één",
    "bytes": b"\x00\xff",
    "number": 2**62,
    "price": Decimal("1.09"),
    "time": datetime(2026, 1, 2, tzinfo=UTC),
    "nested": {"list": [1, 2.5, None, True]},
}

each_release = pytest.mark.parametrize("release", sorted(RELEASES.glob("*")), ids=lambda path: path.name)


def _new_numbers(cluster: coordlib.Cluster) -> list[int]:
    with cluster.lock("lock") as grant:
        return [int(grant.token), cluster.ids().mint(), cluster.map("revisions").put("key", 1)]


def _fill(cluster: coordlib.Cluster) -> None:
    for key, value in VALUES.items():
        cluster.map("values")[key] = value
    cluster.map("presence", consistency="eventual")["ann"] = "here"
    with cluster.transaction():
        cluster.map("stock")["apples"] = 3
        cluster.stream("order").append([("Placed", {"number": number}) for number in range(3)])
    cluster.map("numbers")["issued"] = _new_numbers(cluster)


def _check(cluster: coordlib.Cluster) -> None:
    assert cluster.map("values").snapshot() == VALUES
    assert cluster.map("presence", consistency="eventual").snapshot() == {"ann": "here"}
    assert cluster.map("stock").add("apples", 1) == 4
    assert [event.data for event in cluster.stream("order").read()] == [{"number": n} for n in range(3)]
    issued = cluster.map("numbers")["issued"]
    assert all(new > old for new, old in zip(_new_numbers(cluster), issued, strict=True))


def test_the_current_version_has_a_saved_backup_and_data_directory() -> None:
    assert {path.name for path in (RELEASES / coordlib.__version__).iterdir()} == {"backup", "data.tar.gz"}


@pytest.mark.slow
@each_release
def test_a_member_starts_from_the_data_directory(release: Path, tmp_path: Path) -> None:
    (tmp_path / "a").mkdir(mode=0o700)
    with tarfile.open(release / "data.tar.gz") as archive:
        for entry in archive:
            content = archive.extractfile(entry)
            assert content is not None
            (tmp_path / entry.name).write_bytes(content.read())
    with Members(["a"], tmp_path).make("a") as cluster:
        _check(cluster)


@pytest.mark.slow
@each_release
def test_the_backup_is_restored(release: Path, cli: CommandLine, tmp_path: Path) -> None:
    members = Members(["a"], tmp_path)
    cli.use(members, "a")
    cli(f"restore {release / 'backup'} --original-is-stopped --timeout 0.1")
    with members.make("a") as cluster:
        _check(cluster)


@each_release
def test_checking_the_backup_shows_its_date_and_contents(release: Path, cli: CommandLine, tmp_path: Path) -> None:
    cli.use(Members(["a"], tmp_path), "a")
    message = cli.refusal(f"restore {release / 'backup'}")
    assert re.search(r"from 20\d\d-.* holds [1-9][\d,]+ bytes of replicated state, 3 events and [1-9]", message)


def _write_release(release: Path) -> None:
    release.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        with Members(["a"], Path(directory)).make("a") as cluster:
            _fill(cluster)
            cluster.admin.backup(release / "backup")
        with tarfile.open(release / "data.tar.gz", "w:gz") as archive:
            for path in sorted(Path(directory, "a").iterdir()):
                # These two files only describe the process that last ran the member.
                if path.is_file() and path.name not in ("lock", "member.json"):
                    archive.add(path, f"a/{path.name}")


if __name__ == "__main__":
    _write_release(RELEASES / coordlib.__version__)
