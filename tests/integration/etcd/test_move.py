"""Tests of `coordlib move` and of restoring a backup into etcd, with real servers and directories."""

from __future__ import annotations

import itertools
import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordlib import Cluster, StartError, UsageError
from coordlib.cli import main
from coordlib.node.etcd_log.client import EtcdClient
from coordlib.node.etcd_log.layout import CLOSED, LEADER, record_key
from coordlib.node.etcd_log.requests import DeleteOp, GetOp, PutOp, Txn
from coordlib.node.process.stored_cluster import StoredCluster
from tests.support.clusters import SECRET
from tests.support.command_line import Members
from tests.support.etcd import etcdctl, servers
from tests.support.programs import until

pytestmark = pytest.mark.slow


class Operator:
    def __init__(self, url: str, capsys: pytest.CaptureFixture[str]) -> None:
        self.url = url
        self._capsys = capsys

    def run(self, environment: dict[str, str], *arguments: str) -> str:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            main([*arguments, "--timeout=0.1"])
        return "".join(self._capsys.readouterr())

    def move(self, direction: str, members: Members, name: str = "solo") -> str:
        return self.run(
            members.environment,
            "move",
            f"--{direction}={self.url}",
            f"--node={name}",
            f"--data-dir={members.directory / name}",
        )

    def member(self) -> Cluster:
        return Cluster("shop", log=self.url, secret=SECRET)


@pytest.fixture
def operator(etcd_url: str, capsys: pytest.CaptureFixture[str]) -> Operator:
    return Operator(etcd_url, capsys)


def check_and_write(cluster: Cluster, earlier: list[tuple[int, int, int]]) -> None:
    """
    Check that the data from previous calls has survived, and then write more.

    `earlier` holds the fencing token, id and revision from each previous call. Assert that the new values are greater,
    and append them to `earlier`.
    """
    stock, flags = cluster.map("stock"), cluster.map("flags", consistency="eventual")
    assert len(stock) == len(flags) == len(earlier)
    with cluster.lock("invoice", timeout=0) as grant:
        numbers = (grant.token, int(cluster.ids().mint()), stock.put(str(len(earlier)), os.urandom(300_000)))
    flags[str(len(earlier))] = True
    flags.flush()
    orders = cluster.stream("orders")
    assert [event.data["number"] for event in orders.read()] == list(range(len(earlier)))
    orders.append([("Placed", {"number": len(earlier), "padding": bytes(300_000)})])
    assert all(old < new for before in earlier for old, new in zip(before, numbers, strict=True))
    earlier.append(numbers)


def can_start(cluster: Cluster) -> bool:
    try:
        with cluster:
            return True
    except StartError as error:
        assert "give that address as log" in str(error) or "is closed" in str(error)
        return False


def test_a_cluster_moves_to_etcd_and_back(cli_members: Members, operator: Operator, tmp_path: Path) -> None:
    done: list[Any] = []
    check_and_write(cli_members.clusters["a"], done)
    cli_members.close("c")
    check_and_write(cli_members.clusters["a"], done)
    cli_members.close()
    assert "NOT complete" in operator.move("to", cli_members, "a")
    assert "at a or b" in operator.move("to", cli_members, "c")  # a quorum has voted, but c's log is out of date
    assert not can_start(operator.member())
    assert "is complete" in operator.move("to", cli_members, "a")
    target = Members(["solo"], tmp_path / "back")
    with operator.member() as cluster:
        check_and_write(cluster, done)
        assert "is complete" in operator.move("to", cli_members, "b")
        assert "the cluster is running" in operator.move("from", target)
    assert not any(can_start(cli_members.make(name)) for name in "abc")
    assert "is not empty" in operator.move("from", cli_members, "a")
    assert "moved into" in operator.move("from", target)
    assert "it has moved" in operator.move("from", Members(["solo"], tmp_path / "twice"))
    assert not can_start(operator.member())
    with target.make("solo") as cluster:
        check_and_write(cluster, done)
    assert "has a cluster under" in operator.move("to", target)
    assert can_start(target.make("solo"))
    operator.url += "/twice"
    assert "moved to" in operator.move("to", cli_members, "a")


def test_a_move_from_a_directory_without_a_member_leaves_etcd_usable(operator: Operator, tmp_path: Path) -> None:
    assert "is not the directory of a member" in operator.move("to", Members(["solo"], tmp_path))
    assert can_start(operator.member())


def test_a_move_can_be_resumed_after_a_crash_at_any_write(
    solo: Members, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[Any] = []
    check_and_write(solo.clusters["solo"], done)
    solo.close()
    ask, writes_left = EtcdClient.ask, 0

    def ask_and_crash(client: EtcdClient, txn: Txn) -> Any:
        nonlocal writes_left
        reply = ask(client, txn)
        writes_left -= any(isinstance(operation, PutOp) for operation in txn.operations)
        if not writes_left:
            raise KeyboardInterrupt
        return reply

    monkeypatch.setattr(EtcdClient, "ask", ask_and_crash)
    for count in itertools.count(1):
        writes_left = count
        if "interrupted" not in operator.move("to", solo):
            break
        assert not (can_start(operator.member()) and can_start(solo.make("solo")))
    assert count > 6
    with operator.member() as cluster:
        check_and_write(cluster, done)
    shutil.rmtree(solo.directory)
    for count in (1, 2):
        writes_left = count
        assert "interrupted" in operator.move("from", solo)
        assert not can_start(operator.member())
    with solo.make("solo") as cluster:
        check_and_write(cluster, done)


def test_a_cluster_with_too_many_events_is_not_moved(
    solo: Members, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDLIB_ETCD_EVENTS_LIMIT", "10")
    solo.clusters["solo"].stream("orders").append([("Placed", {})])
    solo.close()
    assert "exceed etcd_events_limit" in operator.move("to", solo)
    assert can_start(solo.make("solo"))


def test_a_move_from_a_prefix_without_a_cluster_is_refused(operator: Operator, tmp_path: Path) -> None:
    assert "etcd has no cluster under" in operator.move("from", Members(["solo"], tmp_path))
    assert not (tmp_path / "solo").exists()


@pytest.mark.parametrize(
    ("change", "text"),
    [(DeleteOp(record_key(1)), "is missing"), (PutOp(LEADER, b"newcomer"), "another process has used this cluster")],
    ids=["a missing record", "a new leader"],
)
def test_a_move_from_etcd_that_could_lose_writes_changes_nothing(
    operator: Operator, tmp_path: Path, change: DeleteOp | PutOp, text: str
) -> None:
    with operator.member() as cluster:
        cluster.map("stock")["pens"] = 1
    with closing(StoredCluster(operator.url, "shop", SECRET)) as stored:
        until(lambda: not stored.endpoints())
        stored.client.ask(Txn((), (change,)))
        assert text in operator.move("from", Members(["solo"], tmp_path))
        assert not stored.client.ask(Txn((), (GetOp(CLOSED),))).items
    assert os.listdir(tmp_path / "solo") == []


def test_looking_up_the_members_of_a_closed_cluster_reports_why_it_is_closed(etcd_url: str) -> None:
    with closing(StoredCluster(etcd_url, "shop", SECRET)) as stored:
        stored.client.ask(Txn((), (PutOp(CLOSED, b"it has moved"),)))
        with pytest.raises(UsageError, match="is closed: it has moved"):
            stored.endpoints()


def test_a_backup_with_shards_is_not_restored_into_etcd(operator: Operator, tmp_path: Path) -> None:
    file = str(tmp_path / "backup")
    with Cluster.local(shards=2) as cluster:
        cluster.admin.backup(file)
    environment = {"COORDLIB_CLUSTER": "local", "COORDLIB_SECRET": SECRET, "COORDLIB_LOG": operator.url}
    assert "the backup has shards" in operator.run(environment, "restore", file, "--original-is-stopped")
    with closing(StoredCluster(operator.url, "local", SECRET)) as stored:
        assert not stored.exists()


def test_a_backup_is_restored_under_another_path(operator: Operator, tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        return operator.run(
            {"COORDLIB_CLUSTER": "shop", "COORDLIB_SECRET": SECRET, "COORDLIB_LOG": operator.url}, *arguments
        )

    done: list[Any] = []
    file = str(tmp_path / "backup")
    with operator.member() as cluster:
        check_and_write(cluster, done)
        cluster.admin.backup(file)
        check_and_write(cluster, done)
    assert "has a cluster under" in run("restore", file, "--original-is-stopped")
    operator.url += "/second"
    assert "restored" in run("restore", file, "--original-is-stopped")
    with operator.member() as cluster:
        check_and_write(cluster, done[1:])


def test_a_restore_of_etcd_is_detected_and_the_remaining_data_can_be_moved_out(
    operator: Operator, tmp_path: Path
) -> None:
    done: list[Any] = []
    target = Members(["solo"], tmp_path)
    with servers(count=1) as etcd:
        operator.url, (server,) = etcd.url, etcd.servers
        with operator.member() as cluster:
            check_and_write(cluster, done)
            etcdctl(etcd, f"snapshot save {tmp_path}/etcd.db")
            check_and_write(cluster, done)
            server.kill()
            shutil.rmtree(server.directory / "data")
            etcdctl(etcd, f"snapshot restore {tmp_path}/etcd.db --data-dir={server.directory}/data")
            etcd.start()
            until(lambda: not cluster._node.is_alive())
        assert not can_start(operator.member())
        until(lambda: "is running" not in operator.move("from", target))
    with target.make("solo") as cluster:
        check_and_write(cluster, done[1:])
