"""Tests of behaviour that is specific to sharded clusters. The rest of the contract suite also runs on shards."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import socket
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import coordlib
from coordlib import ConfigError, Equals, Put, StartError, UsageError
from coordlib.api.base import ask_gen
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.transaction_replies import TxPage, TxRow, TxStatus
from coordlib.operations.request import AllShards, Request, wake_all
from coordlib.sharding import shard_of, tag_of
from coordlib.storage.files import DirectoryLocked
from coordlib.storage.posix import PosixFileSystem
from coordlib.testing.ports import free_endpoints
from coordlib.txn.outcomes import ALL_LISTED
from coordlib.wire.messages import RequestKind
from tests.support.clusters import SECRET, client_of
from tests.support.programs import until
from tests.support.resources import Store, resolve_gen

TAGS = [next(f"{{{n}}}" for n in range(99) if shard_of(str(n), 3) == index) for index in range(3)]
"""Name tags for a cluster with three shards: a name that contains `TAGS[i]` belongs to shard `i`."""


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local(shards=3) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: coordlib.Cluster) -> Iterator[coordlib.Cluster]:
    """Yield a client that has not been started, and so does not yet know the number of shards."""
    with closing(client_of(cluster)) as client:
        yield client


# --- names


def test_the_shard_of_a_name_never_changes() -> None:
    names = ["a", "{a}b", "b{a}{c}", "{}{a}", "{{a}}", "}a{"]
    assert [tag_of(name) for name in names] == ["a", "a", "a", "{}{a}", "{a", "}a{"]
    assert [shard_of(tag, 64) for tag in ("a", "b", "events")] == [10, 10, 0]
    assert [shard_of(f"m{number}", 4) for number in range(8)] == [0, 1, 1, 3, 2, 2, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "use",
    [
        lambda cluster, name: cluster.map(name).put("k", 1),
        lambda cluster, name: cluster.map(name, consistency="sequential").put("k", 1),
        lambda cluster, name: cluster.counter(name).add(1),
        lambda cluster, name: cluster.stream(name).append(("Paid", {})),
        lambda cluster, name: cluster.multilock([name, f"{name}-2"]).acquire(),
        lambda cluster, name: cluster.locked(name)(int)(),
        lambda cluster, name: cluster.leader_only(name)(int)(),
        lambda cluster, name: cluster.group(name).join(),
        lambda cluster, name: cluster.barrier(name, 1).wait(),
        lambda cluster, name: cluster.latch(name, 1).count_down(),
        lambda cluster, name: cluster.once_per(name, 60),
        lambda cluster, name: cluster.compare().then(Put(cluster.map(name), "k", 1)).commit(),
        lambda cluster, name: cluster.transactional(lambda: cluster.map(name).put("k", 1))(),
    ],
)
def test_the_first_use_of_a_client_goes_to_the_shard_of_the_name(
    cluster: coordlib.Cluster, client: coordlib.Cluster, use: Callable[..., object]
) -> None:
    with patch.object(Machine, "check", autospec=True, side_effect=Machine.check) as check:
        cluster.counter(f"{TAGS[2]}-marker").add()  # shows which machine belongs to the shard
        use(client, TAGS[2])
    # Every shard gets the command that opens a session, which is the only one without a session, and may get it twice.
    expected, *used = [machine for (machine, session, *_), _ in check.call_args_list if session]
    assert set(used) == {expected}


def test_the_first_lock_of_a_client_expires_after_its_ttl(cluster: coordlib.Cluster, client: coordlib.Cluster) -> None:
    client.lock(TAGS[1], ttl=0.2).acquire()
    assert cluster.lock(TAGS[1]).acquire(timeout=10)


@pytest.mark.parametrize(
    "use",
    [
        lambda cluster, a, b: a.put("k", 1, guard=cluster.lock(b.name).acquire()),
        lambda cluster, a, b: cluster.multilock([a.name, b.name]).acquire(),
        lambda cluster, a, b: cluster.compare(Equals(b, "k", 1)).otherwise(Put(a, "k", 1)).commit(),
        lambda cluster, a, b: cluster.transactional(lambda: (a.put("k", 1), b.put("k", 1)))(),
    ],
)
def test_names_in_one_atomic_operation_must_share_a_tag(client: coordlib.Cluster, use: Callable[..., object]) -> None:
    """
    A name's tag selects its shard. For example, the tag of "{eu}orders" is "eu".

    An operation that mixes tags is refused even if they happen to select the same shard. This also applies before the
    client has learned how many shards there are.
    """
    a, *others = [client.map(f"{{{n}}}") for n in range(30) if shard_of(str(n), 3) == 1]
    for b in others[:2]:
        with pytest.raises((UsageError, coordlib.TransactionAborted), match="same part in braces"):
            use(client, a, b)
    assert not a
    with coordlib.local(shards=1) as plain, closing(client_of(plain)) as early:
        use(early, early.map("{a}"), early.map("{b}"))


# --- transactions


def test_recovery_finds_a_commit_on_any_shard(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("orders"))
    with cluster.transaction() as tx:
        tx.enlist(store).append("row")
        cluster.map(TAGS[2])["k"] = 1
    cluster._node.run(resolve_gen(tx.gtid))  # the other shards record an abort
    assert (cluster.outcome(tx.gtid), store.rows) == ("committed", ["row"])
    until(lambda: not cluster.stats()["shards"][2]["transactions"]["pending"])


def test_an_abort_by_recovery_binds_every_shard(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("orders"))
    with pytest.raises(coordlib.TransactionAborted, match="resolved"), cluster.transaction() as tx:
        tx.enlist(store).append("row")
        cluster._node.run(resolve_gen(tx.gtid, to=0))
        assert cluster.outcome(tx.gtid) == "none"  # an abort on one shard does not decide the outcome
        cluster._node.run(resolve_gen(tx.gtid))
        cluster.map(TAGS[2])["k"] = 1
    assert (cluster.outcome(tx.gtid), store.rows, len(cluster.map(TAGS[2]))) == ("aborted", [], 0)


def test_a_merged_page_of_outcomes_stops_at_the_end_of_an_incomplete_shard_page() -> None:
    committed = TxRow(b"a", TxStatus.COMMITTED, reason="", revision=5, pending=[])
    resolved = TxRow(b"a", TxStatus.ABORTED, reason="resolved", revision=6, pending=[])
    incomplete = TxPage([committed], has_more=True)
    complete = TxPage([resolved, committed._replace(gtid=b"c")], has_more=False)
    assert TxPage(*ALL_LISTED.merge([incomplete, complete])) == TxPage([committed], has_more=True)


# --- events


def append_payments(cluster: coordlib.Cluster) -> list[int]:
    """Append two events to each shard, and return their positions."""
    return [cluster.stream(f"order-{tag}").append(("Paid", {})).position for tag in TAGS * 2]


def test_a_reader_can_resume_after_any_event(cluster: coordlib.Cluster, client: coordlib.Cluster) -> None:
    append_payments(cluster)
    for events in (list(islice(client.subscribe(after=0), 6)), list(client.events())):
        assert len({event.id for event in events}) == 6
        for count, last in enumerate(events, 1):
            rest = {event.id for event in events[count:]}
            assert {event.id for event in client.events(after=last.position)} == rest
            assert {event.id for event in islice(client.subscribe(after=last.position), 6 - count)} == rest
    assert [event.id for event in client.events(backward=True)] == [event.id for event in reversed(events)]


def test_a_task_waits_for_the_events_of_all_shards(cluster: coordlib.Cluster) -> None:
    async def main() -> None:
        async with client_of(cluster, coordlib.AsyncCluster) as client, client.subscribe() as events:
            for tag in reversed(TAGS):
                event, _ = await asyncio.gather(anext(events), client.stream(tag).append(("Paid", {})))
                assert event.stream == tag
            asyncio.get_running_loop().call_soon(events.close)
            assert await anext(events, None) is None

    append_payments(cluster)
    asyncio.run(main())


def test_a_consumer_group_handles_and_parks_events_of_all_shards(cluster: coordlib.Cluster) -> None:
    def handle(event: coordlib.Event) -> None:
        assert event.position != bad
        handled.append(event.position)

    handled: list[int] = []
    positions = append_payments(cluster)
    bad = positions[2]
    group = cluster.consumer_group(TAGS[1], {"Paid": handle}, attempts=2, retry_delay=0)
    assert group.lag() == 6
    with group:
        assert all(map(group.wait, positions))
    (parked,), bad = group.parked(), 0
    group.replay(parked.position)
    assert (sorted(handled), group.lag()) == (sorted(positions), 0)


def test_projections_count_each_event_once(cluster: coordlib.Cluster, tmp_path: Path) -> None:
    def open_database() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "view.db")

    totals = cluster.map(TAGS[1])
    in_map = cluster.projection("a", {"Paid": lambda _, view: view.add("paid", 1)}, into=totals)
    in_table = cluster.projection(
        "b", {"Paid": lambda _, cursor: cursor.execute("INSERT INTO paid VALUES (1)")}, into=open_database
    )
    with closing(open_database()) as database:
        database.execute("CREATE TABLE paid (n)")
        for count in (6, 12, 18):
            if count == 18:  # reset the table, so that the projection has to rebuild it
                database.executescript("DELETE FROM paid; DELETE FROM coordlib_projections WHERE name = 'b'")
            positions = append_payments(cluster)
            with in_map, in_table:
                assert all(map(in_map.wait, positions)) and all(map(in_table.wait, positions))
            assert totals["paid"] == len(database.execute("SELECT * FROM paid").fetchall()) == count


# --- the number of shards


def member(directory: Path, shards: Any, members: dict[str, str], node: str = "a", **options: Any) -> coordlib.Cluster:
    return coordlib.Cluster(
        "shop", node=node, members=members, secret=SECRET, data_dir=directory / node, shards=shards, **options
    )


@pytest.mark.parametrize(
    ("shards", "port", "text"),
    [(0, 7500, "1 to 64"), ("4", 7500, "1 to 64"), (4, 7403, "4 apart"), (4, 65534, "shard 2 of member 'b'")],
)
def test_invalid_shard_settings_are_refused(tmp_path: Path, shards: Any, port: int, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        member(tmp_path, shards, {"a": "tcp://h:7400", "b": f"tcp://h:{port}"})


@pytest.mark.parametrize(("first", "later"), [(1, 2), (2, 1), (2, 3)])
def test_a_directory_keeps_its_number_of_shards(tmp_path: Path, first: int, later: int) -> None:
    members = {"a": f"memory://{tmp_path}"}
    with member(tmp_path, first, members, transport="memory"):
        assert (tmp_path / "a").stat().st_mode & 0o777 == 0o700
    with pytest.raises(StartError, match=f"give shards={first}"):
        member(tmp_path, later, members, transport="memory").start()


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "rm -r shard-0-of-2",
        "rm shard-1-of-2/*",
        "rm shard-?-of-2/*",
        "rm shard-1-of-2/* shard-?-of-2.*",  # leaves only empty directories, as if the volumes were not mounted
        "mv shard-0-of-2 x && mv shard-1-of-2 shard-0-of-2 && mv x shard-1-of-2",
    ],
)
def test_a_member_refuses_to_start_if_a_shard_directory_is_missing_empty_or_swapped(
    tmp_path: Path, command: str
) -> None:
    members = {"a": f"memory://{tmp_path}"}
    with member(tmp_path, 2, members, transport="memory"):
        pass
    subprocess.run(command, shell=True, cwd=tmp_path / "a", check=True)
    for _ in range(2):
        with pytest.raises(StartError, match="-of-2 is missing, empty or exchanged"):
            member(tmp_path, 2, members, transport="memory").start()


def test_a_member_refuses_the_directory_of_one_shard_as_its_data_dir(tmp_path: Path) -> None:
    members = {"a": f"memory://{tmp_path}"}
    with member(tmp_path / "sharded", 2, members, transport="memory") as cluster:
        cluster.map("m")["k"] = 1
    shard = tmp_path / "sharded" / "a" / "shard-1-of-2"
    for marker in shard.glob("shard-*"):  # so that only the log shows which shard this is
        marker.unlink()
    shard.rename(tmp_path / "a")
    with pytest.raises(StartError, match=r"has the log of shard 1.*correct data_dir"):
        member(tmp_path, 1, members, transport="memory").start()
    (tmp_path / "a").rename(shard)
    with member(tmp_path / "sharded", 2, members, transport="memory") as cluster:
        assert cluster.map("m")["k"] == 1


def test_members_with_different_shard_counts_do_not_form_a_cluster(tmp_path: Path) -> None:
    members = {name: f"memory://{tmp_path}/{name}" for name in "ab"}
    with (
        closing(member(tmp_path, 2, members, transport="memory")) as a,
        closing(member(tmp_path, 1, members, "b", transport="memory")) as b,
    ):
        a.start(wait=False)
        until(lambda: "with shards=2" in str(b.stats()["problems"]))
        assert not a.stats()["cluster_uuid"]


def test_a_client_does_not_mistake_another_shard_for_the_first(cluster: coordlib.Cluster) -> None:
    client = client_of(cluster, suffix="-shard-1")
    until(lambda: "first port" in str(client.stats()["problems"]))
    assert not client.is_ready()
    client.close(timeout=0)


# --- processes


def is_running(lock: Path) -> bool:
    try:
        PosixFileSystem().lock(str(lock)).release()
    except DirectoryLocked:
        return True
    return False


@pytest.mark.slow
def test_shard_processes_are_shared_restarted_and_never_left_behind(tmp_path: Path) -> None:
    def add_and_die() -> None:
        for counter in counters:
            counter.add(1)
        os.kill(os.getpid(), signal.SIGKILL)

    def run_child() -> None:
        child = multiprocessing.get_context("fork").Process(target=add_and_die)
        child.start()
        child.join()

    cluster = member(tmp_path, 3, free_endpoints("a", 3), request_timeout=30)
    counters = [cluster.counter(tag) for tag in TAGS]
    run_child()
    locks = sorted(tmp_path.glob("a/shard-*/lock"))
    until(lambda: not any(map(is_running, locks)))
    with cluster:
        run_child()
        pids = [int(lock.read_text().split()[1]) for lock in locks]
        assert len({os.getpid(), *pids}) == 4
        with cluster.lock(TAGS[1]) as grant:
            os.kill(pids[1], signal.SIGKILL)
            assert counters[1].add(1, guard=grant) == 3
    assert not any(map(is_running, locks))


@pytest.mark.slow
def test_a_shard_is_not_restarted_without_its_directory(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with member(tmp_path, 2, free_endpoints("a", 2)) as cluster:
        lost = (tmp_path / "a/shard-1-of-2").rename(tmp_path / "lost")
        os.kill(int((lost / "lock").read_text().split()[1]), signal.SIGKILL)
        until(lambda: "shard-1-of-2 has lost its data" in caplog.text)
        cluster.close(timeout=1)
    assert set(os.listdir(tmp_path / "a/shard-1-of-2")) == {"lock", "member.json", "turns"}


@pytest.mark.slow
def test_the_start_fails_if_the_port_of_a_later_shard_is_in_use(tmp_path: Path) -> None:
    members = free_endpoints("a", 2)
    with closing(member(tmp_path, 2, members)) as cluster:
        with (
            socket.create_server(("127.0.0.1", int(members["a"].rpartition(":")[2]) + 1)),
            pytest.raises(StartError, match="taken"),
        ):
            cluster.start()
        cluster.start()
        assert cluster.is_ready()


@pytest.mark.slow
def test_a_port_in_use_fails_the_start_while_shard_0_waits_for_a_quorum(tmp_path: Path) -> None:
    members = free_endpoints("abc", 2)
    with (
        closing(member(tmp_path, 2, members)) as cluster,
        socket.create_server(("127.0.0.1", int(members["a"].rpartition(":")[2]) + 1)),
        pytest.raises(StartError, match="taken"),
    ):
        cluster.start()


def test_each_line_in_the_log_names_its_shard(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "coordlib"), coordlib.local(shards=2):
        pass
    labels = {text.partition(":")[0] for text in caplog.messages if text.startswith("local ")}
    assert labels == {"local (shard 0)", "local (shard 1)"}


# --- a shard without a leader


@contextmanager
def refusing_commands(cluster: coordlib.Cluster, index: int) -> Iterator[None]:
    """Make every command for the shard `index` fail with `NoQuorum`."""
    shard = cluster._node.shard(index)
    send = shard.send

    def refuse(request: Request) -> None:
        if request.kind == RequestKind.COMMAND:
            request.error = coordlib.NoQuorum("no leader")
            wake_all([request])
        else:
            send(request)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(shard, "send", refuse)
        yield


def test_a_change_of_members_that_reaches_only_some_shards_is_indeterminate(cluster: coordlib.Cluster) -> None:
    members = cluster.admin.members
    [only] = members.list()
    with refusing_commands(cluster, 1), pytest.raises(coordlib.CommitTimeout, match="reached only 1 of 3 shards"):
        members.promote(only.name)
    members.promote(only.name)


def test_a_command_for_all_shards_is_indeterminate_if_one_refuses_it(cluster: coordlib.Cluster) -> None:
    node = cluster._node
    command = ask_gen(node, RequestKind.COMMAND, Maps.limit_history.encode(2**23), to=AllShards(lambda replies: []))
    with refusing_commands(cluster, 1), pytest.raises(coordlib.CommitTimeout, match="in some shards only"):
        node.run(command)


def test_a_change_of_members_is_indeterminate_if_its_progress_cannot_be_read(cluster: coordlib.Cluster) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("coordlib.api.admin.members.ask_each_gen", Mock(side_effect=coordlib.NoQuorum("no leader")))
        with pytest.raises(coordlib.CommitTimeout, match=r"progress is unknown \(no leader"):
            cluster.admin.members.wait(timeout=0)


def test_a_subscription_retries_an_overloaded_shard_and_resumes_after_an_outage(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    shard, errors = cluster._node.shard(1), [coordlib.Overloaded("busy"), coordlib.NoQuorum("no leader")]
    send = shard.send

    def refuse(request: Request) -> None:
        if errors and request.kind == RequestKind.LOCAL_QUERY:
            request.error = errors.pop(0)
            wake_all([request])
        else:
            send(request)

    monkeypatch.setattr(shard, "send", refuse)
    with cluster.subscribe(after=0) as events:
        with pytest.raises(coordlib.NoQuorum, match="no leader"):
            next(events)
        cluster.stream(f"{TAGS[1]}order").append(("Paid", {}))
        assert next(events).type == "Paid"
