"""
Tests of how `MemberDirectory` copes with damaged files, a full disk and unsafe permissions.

Processes on the same host use this directory to share one member.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from coordlib.config.model import MemberSettings
from coordlib.errors import StartError
from coordlib.node.process.directory import ATTACHED_PREFIX, RUN_NAME, MemberDirectory, Run
from coordlib.node.process.versions import MemberVersion
from tests.support.clusters import SECRET


@pytest.fixture
def directory(tmp_path: Path) -> MemberDirectory:
    members = {"n1": "tcp://n1:7400"}
    return MemberDirectory(
        MemberSettings(cluster="shop", node="n1", members=members, secrets=(SECRET,), data_dir=str(tmp_path))
    )


def test_a_run_record_with_a_wrong_checksum_is_ignored(directory: MemberDirectory) -> None:
    assert directory.write_run(Run(problem="first"))
    assert directory.read_run() == Run(problem="first")
    file = Path(directory.path, RUN_NAME)
    file.write_bytes(file.read_bytes().replace(b"first", b"other"))
    assert directory.read_run() == Run()


def test_a_partly_written_run_record_is_reported_as_not_saved(
    directory: MemberDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:-1], offset))
    assert not directory.write_run(Run(is_running=True))
    assert directory.read_run() == Run()


@pytest.mark.parametrize("content", [b"", b"7", b"{}"])
def test_a_damaged_attachment_does_not_hide_the_others(directory: MemberDirectory, content: bytes) -> None:
    damaged, intact = MemberVersion({}, ["a"]), MemberVersion({}, ["b"])
    locks = [directory.attach(version)[0] for version in (damaged, intact)]
    Path(directory.path, ATTACHED_PREFIX + damaged.name).write_bytes(content)
    assert directory.attached() == [intact]
    for lock in locks:
        lock.release()


def test_a_runtime_directory_that_other_users_can_write_to_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    settings = MemberSettings(
        cluster="shop",
        node="",
        members={},
        secrets=(SECRET,),
        data_dir=None,
        log="etcd://127.0.0.1:2379",
        runtime_dir=str(tmp_path),
    )
    with pytest.raises(StartError, match="not a private directory of this user"):
        MemberDirectory(settings).make()
    assert list(tmp_path.iterdir()) == []
