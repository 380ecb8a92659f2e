"""Tests of readers that resume from a revision, position or version that they obtained before a restore."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import coordlib
import coordlib.types
from coordlib import cbor
from coordlib.node.loop import wall_ms
from coordlib.node.process.restore import restore
from coordlib.sharding import shard_of
from coordlib.storage.backups import read_backup
from coordlib.wire.messages import Piece
from tests.support.command_line import Members
from tests.support.programs import until

NAMES = [next(name for name in "abcdefgh" if shard_of(name, 2) == index) for index in range(2)]


def back_up(members: Members) -> list[bytes]:
    members.clusters["solo"].admin.backup(members.directory / "backup")
    return list(read_backup(str(members.directory / "backup")))


def restored(members: Members, pieces: list[bytes]) -> coordlib.Cluster:
    members.close()
    shutil.rmtree(members.directory / "solo")
    restore(iter(pieces), str(members.directory / "solo"), "shop", "solo", wall_ms(), shards=members.shards)
    members.start(["solo"])
    return members.clusters["solo"]


def append(cluster: coordlib.Cluster, count: int, stream: str = "order") -> int:
    return cluster.stream(stream).append([("Paid", {})] * count).position


def is_lost(error: object) -> bool:
    return isinstance(error, coordlib.RevisionCompacted) and error.is_lost


def test_resuming_fails_from_a_lost_position_and_succeeds_from_a_restored_one(solo: Members) -> None:
    cluster = solo.clusters["solo"]
    revision, position = cluster.map("admins").put("ada", True), append(cluster, 2)
    pieces, lost = back_up(solo), []
    # A restore loses every position issued after the backup, even one issued between two restores of that backup.
    for _ in range(2):
        lost.append((cluster.map("admins").put("eve", True), append(cluster, 3)))
        cluster = restored(solo, pieces)
    admins = cluster.map("admins")
    with pytest.raises(coordlib.RevisionCompacted, match="no version 5"):
        next(cluster.stream("order").read(after=5))
    admins["bob"], newest = True, append(cluster, 9)
    for since, after in lost:
        for reader in (
            admins.watch(since=since),
            admins.watch("ada", since=since),
            cluster.subscribe(after=after, types=["Other"]),
            cluster.events(after=after),
        ):
            with pytest.raises(coordlib.RevisionCompacted, match="is lost") as caught:
                next(reader)
        assert len(list(cluster.events(after=caught.value.oldest - 1))) == 9
        with pytest.raises(coordlib.RevisionCompacted, match="is lost"):
            admins.at(since)["ada"]
    assert next(admins.watch(since=revision)).key == "bob"
    assert newest - 8 == next(cluster.subscribe(after=position)).position
    calls: list[Any] = []
    with admins.watch(since=lost[0][0], on_change=calls.append, on_reload=partial(calls.append, "reload")):
        until(lambda: len(calls) == 3)
    assert [getattr(call, "key", call) for call in calls] == ["reload", "ada", "bob"]

    async def follow() -> None:
        async with coordlib.AsyncCluster.connect(
            list(solo.endpoints.values()), cluster="shop", secret=solo.secret
        ) as client:
            for reader in (client.map("admins").watch(since=lost[0][0]), client.subscribe(after=lost[0][1])):
                with pytest.raises(coordlib.RevisionCompacted, match="is lost"):
                    await anext(reader)

    asyncio.run(follow())


def test_a_view_with_lost_events_waits_for_a_rebuild(solo: Members, tmp_path: Path) -> None:
    """
    A restore can lose events that a projection has already applied to its view, which makes the view incorrect.

    That projection must not apply new events until the view is rebuilt. A projection that never applied the lost events
    keeps running.
    """
    connect = partial(sqlite3.connect, tmp_path / "views.db")
    seen: list[int] = []

    def projection(name: str) -> coordlib.types.Projection:
        handlers = {"Paid": lambda event, _: seen.append(event.version)}
        return solo.clusters["solo"].projection(name, handlers, into=connect)

    with projection("behind") as behind:
        assert behind.wait(append(solo.clusters["solo"], 1))
    pieces = back_up(solo)
    lost = append(solo.clusters["solo"], 1)
    with projection("ahead") as ahead:
        assert ahead.wait(lost)
    newest, seen[:] = append(restored(solo, pieces), 3), []
    behind, ahead = projection("behind"), projection("ahead")
    assert 3 == behind.lag() == ahead.lag()
    with behind, ahead:
        assert behind.wait(newest)
        until(lambda: is_lost(ahead.error))
        assert not ahead.wait(newest, timeout=0)
        with pytest.raises(coordlib.RevisionCompacted, match="is lost"):
            behind.wait(lost)
    assert seen == [2, 3, 4]
    with closing(connect()) as connection:
        connection.executescript("DELETE FROM coordlib_projections")
    with ahead:
        assert ahead.wait(newest)


@pytest.fixture
def sharded(tmp_path: Path) -> Iterator[Members]:
    members = Members(["solo"], tmp_path, shards=2)
    members.start(["solo"])
    yield members
    members.close()


@pytest.mark.slow
@pytest.mark.parametrize("index", range(2))
def test_consumers_restored_to_a_later_point_than_their_events_skip_no_new_events(sharded: Members, index: int) -> None:
    """
    Shards are backed up at different moments, so a restored consumer's position can refer to events that were lost.

    A consumer group continues with the new events, and so does a projection that stores no view. A projection that
    stores its view in a map stops with an error. A new consumer group also fails if told to start after a lost event.
    """
    stream, name = f"{{{NAMES[index]}}}", NAMES[1 - index]
    seen: list[int] = []
    handlers = {"Paid": lambda event, *_: seen.append(event.version)}

    def consumers(cluster: coordlib.Cluster) -> tuple[Any, ...]:
        view = cluster.projection("view", handlers, into=cluster.map(name))
        return cluster.consumer_group(name, handlers), cluster.projection(name, handlers), view

    def by_shard(pieces: list[bytes]) -> list[list[bytes]]:
        second = max(place for place, piece in enumerate(pieces) if cbor.decode(piece)[0] == Piece.HEADER)
        return [pieces[:second], pieces[second:]]

    cluster = sharded.clusters["solo"]
    append(cluster, 1, stream)
    earlier, lost = by_shard(back_up(sharded)), append(cluster, 2, stream)
    for consumer in consumers(cluster):
        with consumer:
            assert consumer.wait(lost)
    parts = by_shard(back_up(sharded))
    parts[index] = earlier[index]
    cluster = restored(sharded, [*parts[0], *parts[1]])
    newest, seen[:] = append(cluster, 3, stream), []
    *continuing, view = consumers(cluster)
    for consumer in continuing:
        assert consumer.lag() == 3
        with consumer:
            assert consumer.wait(newest)
        assert consumer.lag() == 0
    with view, cluster.consumer_group("other", handlers, after=lost) as group:
        until(lambda: is_lost(view.error) and is_lost(group.error))
    assert seen == [2, 3, 4] * 2
    with pytest.raises(coordlib.RevisionCompacted, match="is lost") as caught:
        list(cluster.events(after=lost))
    assert [event.version for event in cluster.events(after=caught.value.oldest - 1)] == [2, 3, 4]
