"""Tests of permissions and corruption detection for every file in a member's data directory."""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import coordlib
from coordlib.config.model import MemberSettings, Tuning
from coordlib.errors import StorageCorrupt
from coordlib.testing.ports import free_port
from tests.support.clusters import SECRET, entries, member_of
from tests.support.services import Shelf

VALUE = "costs 100"
FILES_WITHOUT_DATA = r"lock|turns|member\.json|attached-.*|.*-commits|.*\.tmp"


def member(directory: Path, transport: str = "memory") -> coordlib.Cluster:
    """Return a single-member cluster that uses small log segments and takes snapshots frequently."""
    endpoint = f"memory://{directory}" if transport == "memory" else f"tcp://127.0.0.1:{free_port()}"
    with patch.multiple(
        "coordlib.api.cluster.base",
        Tuning=partial(Tuning, snapshot_entries=10),
        MemberSettings=partial(MemberSettings, segment_size_bytes=65_536),
    ):
        return coordlib.Cluster(
            "shop",
            node="a",
            members={"a": endpoint},
            secret=SECRET,
            data_dir=directory,
            transport=transport,
            isolation="thread",
            heartbeat=0.01,
            election_timeout=(0.05, 0.1),
        )


def write_everything(cluster: coordlib.Cluster) -> None:
    cluster.participant("shelf")(Shelf(VALUE))
    cluster.host_services()
    cluster.stream("prices").append(("Set", {"tea": VALUE}))
    prices = cluster.map("offers", consistency="eventual")
    prices["tea"] = VALUE
    prices.flush()
    cluster.map("prices")["tea"] = VALUE
    index = entries(cluster)
    while cluster.stats()["snapshot_index"] < index:
        cluster.counter("entries").add()


def read_everything(cluster: coordlib.Cluster) -> list[Any]:
    cluster.participant("shelf")(Shelf(VALUE))
    cluster.host_services()
    eventual = cluster.map("offers", consistency="eventual")
    return [
        cluster.map("prices")["tea"],
        eventual["tea"],
        *(event.data["tea"] for event in cluster.stream("prices").read()),
    ]


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """Yield a world-readable data directory, like one created by systemd or Docker, with the umask set to 0."""
    before = os.umask(0)
    (tmp_path / "a").mkdir(0o755)
    yield tmp_path / "a"
    os.umask(before)


def flip_bits(data: bytes) -> bytes:
    """Flip one bit in each occurrence of `VALUE` in `data`, or in the last non-zero byte if `VALUE` does not occur."""
    if VALUE.encode() in data:
        return data.replace(VALUE.encode(), b"costs 900")
    place = max(0, len(data.rstrip(b"\0")) - 1)
    return data[:place] + bytes(byte ^ 8 for byte in data[place : place + 1]) + data[place + 1 :]


@pytest.mark.slow
def test_every_file_is_private_and_no_flipped_bit_is_served(directory: Path, tmp_path: Path) -> None:
    """
    A corrupt file must never cause a member to return wrong data.

    The test corrupts one file at a time, and tries to start the member. Some files are deleted at shutdown, so the test
    takes those from a copy of the running member's directory.
    """
    killed, closed = tmp_path / "killed", tmp_path / "closed"

    def copy_and_list_modes() -> dict[str, int]:
        shutil.copytree(directory, killed, ignore=shutil.ignore_patterns("socket"))
        return {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}

    with member(directory, "zmq") as cluster:
        write_everything(cluster)
        # Run on the member's thread, so that no file is created or deleted during the copy.
        modes = member_of(cluster).ask(copy_and_list_modes, 30)
    assert modes == dict.fromkeys(modes, 0o600)
    directory.rename(closed)
    harmless = set()
    for name, original in {path.name: path for path in (*killed.iterdir(), *closed.iterdir())}.items():
        shutil.copytree(original.parent, directory)
        (directory / name).write_bytes(flip_bits(original.read_bytes()))
        with closing(member(directory)) as cluster, suppress(StorageCorrupt):
            cluster.start()
            assert read_everything(cluster) == [VALUE] * 3, name
            harmless.add(name)
        shutil.rmtree(directory)
    assert {name for name in harmless if not re.fullmatch(FILES_WITHOUT_DATA, name)} == set()
    assert "member.json" in harmless
