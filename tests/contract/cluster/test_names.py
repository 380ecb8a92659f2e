"""Check that an instance of a `str` subclass, such as an enum member, is accepted wherever a name is expected."""

from __future__ import annotations

import enum
from pathlib import Path

import pytest

import coordlib
from coordlib.databases.sqlite import SQLite
from coordlib.testing.ports import free_port
from tests.support.clusters import SECRET


class Name(str, enum.Enum):  # noqa: UP042  # unlike a StrEnum, it formats as "Name.A"
    A = "a"


A = Name.A


def test_an_enum_names_a_lock(cluster: coordlib.Cluster) -> None:
    locks = [cluster.lock(A), cluster.rlock(A), cluster.semaphore(A), cluster.multilock([A, "a"])]
    for lock in [*locks, cluster.rwlock(A).write()]:
        with lock:
            assert cluster.lock("a").locked()
    assert cluster.locked(A)(lambda: cluster.lock("a").locked())()


@pytest.mark.slow
def test_an_enum_names_a_recipe(cluster: coordlib.Cluster) -> None:
    with cluster.election(A):
        assert cluster.election("a").leader()
        assert cluster.leader_only(A)(lambda: True)()
    assert cluster.once_per(A, 60) and not cluster.once_per("a", 60)
    cluster.barrier(A, 2).abort()
    assert cluster.barrier("a", 2).broken
    cluster.latch(A, 2).count_down(A)
    cluster.latch("a", 2).count_down("a")
    assert cluster.latch("a", 2).remaining() == 1
    cluster.group(A).join(member=A)
    assert list(cluster.group("a").members()) == ["a"]


def test_an_enum_names_maps_counters_and_id_generators(cluster: coordlib.Cluster) -> None:
    cluster.map(A)[A] = 1
    cluster.counter(A).add()
    assert (cluster.map("a").snapshot(), cluster.counter("a").value()) == ({"a": 1}, 1)
    assert cluster.ids(A) is cluster.ids("a")
    assert cluster.ids(A).mint()


def test_an_enum_names_events_and_their_consumers() -> None:
    class Door(coordlib.Aggregate):
        @coordlib.event(A)
        def opened(self) -> None:
            pass

    with coordlib.local() as cluster:
        cluster.stream(A).append((A, {}))
        with cluster.aggregates(Door).edit(A) as door:
            door.opened()
        assert cluster.aggregates(Door).get("a").version == 1
        first, last = cluster.events(types=[A])
        assert (first.stream, first.type, last.type) == ("a", "a", "a")
        with cluster.projection(A, {A: id}), cluster.consumer_group(A, {A: id}):
            assert cluster.projection("a", {"a": id}).wait(last.position, timeout=60)
            assert cluster.consumer_group("a", {"a": id}).wait(last.position, timeout=60)


def test_an_enum_names_a_cluster_a_member_a_service_and_a_database(tmp_path: Path) -> None:
    class Service:
        def a(self) -> str:
            return "called"

    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with (
        coordlib.Cluster(A, node=A, members={A: endpoint}, secret=SECRET, data_dir=tmp_path / "d") as host,
        coordlib.connect(endpoint, cluster=A, name=A, secret=SECRET) as client,
    ):
        host.participant(A)(Service)
        host.host_services()
        assert client.service("a").call("a") == client.service(A).call(A) == "called"
        assert [member.name for member in client.admin.members.list()] == ["a"]
    assert f"{SQLite(A, tmp_path / 'db').name}" == "a"
