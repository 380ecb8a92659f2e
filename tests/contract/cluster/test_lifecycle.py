"""Tests of constructing, configuring, starting, restarting and closing a cluster object."""

from __future__ import annotations

import asyncio
import errno
import gc
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest.mock import patch

import pytest

import coordlib
from coordlib.api.cluster.registrations import Registration
from coordlib.databases import SQLite
from coordlib.errors import InvariantViolation, StorageFailed
from coordlib.testing.ports import free_endpoints, free_port
from tests.support.clusters import OTHER_SECRET, SECRET, single_member
from tests.support.locks import wait_for_waiters
from tests.support.programs import Background, in_threads, open_descriptors, service_of, until


def member_without_quorum(directory: Path) -> dict[str, Any]:
    """Return the settings of a member whose only peer is down."""
    return single_member(directory, members=free_endpoints(["n1", "n2"]), start_timeout=0.5)


def test_constructing_starts_nothing(tmp_path: Path) -> None:
    threads, descriptors = threading.enumerate(), open_descriptors()
    clusters = [
        coordlib.Cluster(**single_member(tmp_path / "data")),
        coordlib.AsyncCluster(**single_member(tmp_path / "data")),
        coordlib.Cluster(**single_member(tmp_path / "data", isolation="process")),
        coordlib.connect("tcp://127.0.0.1:1", cluster="shop", secret=SECRET),
        coordlib.local(),
    ]
    assert len(clusters) == 5
    assert set(threading.enumerate()) <= set(threads)  # idle threads left by other tests may have exited
    assert open_descriptors() == descriptors
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "method", ["process.memory_supervisor.MemorySupervisor._check_member", "member.driver.MemberDriver._open"]
)
def test_a_bug_in_a_background_thread_is_raised_by_the_start(method: str) -> None:
    cluster = coordlib.local()
    with (
        patch(f"coordlib.node.{method}", side_effect=KeyError("oops")),
        pytest.raises(InvariantViolation, match=r"a bug in coordlib.*oops"),
    ):
        cluster.start()
    with cluster:
        assert cluster.counter("hits").add(1) == 1


def test_a_disk_error_while_the_member_opens_its_directory_is_raised_by_the_start(tmp_path: Path) -> None:
    cluster = coordlib.Cluster(**single_member(tmp_path, isolation="thread"))
    with (
        patch("coordlib.node.member.driver.mark_shard", side_effect=OSError(errno.EIO, "Input/output error")),
        pytest.raises(StorageFailed, match="Input/output error"),
    ):
        cluster.start()
    with cluster:
        assert cluster.counter("hits").add(1) == 1


def test_any_first_use_starts_a_cluster_object() -> None:
    uses: list[Callable[[coordlib.Cluster], object]] = [
        lambda cluster: cluster.map("m").put("k", 1),
        lambda cluster: cluster.lock("a").acquire(),
        lambda cluster: cluster.ids().mint(),
        lambda cluster: cluster.stats(),
    ]
    for use in uses:
        cluster = coordlib.local()
        use(cluster)
        cluster.close()
    cluster = coordlib.local()
    in_threads(8, partial(uses[0], cluster))
    assert cluster.map("m")["k"] == 1
    assert cluster.is_ready()
    cluster.close()

    async def check() -> None:
        cluster = coordlib.AsyncCluster.local()
        await cluster.map("m").put("k", 1)
        await cluster.close()

    asyncio.run(check())


def test_pending_registrations_share_one_thread(tmp_path: Path) -> None:
    cluster, before = coordlib.Cluster(**member_without_quorum(tmp_path)), set(threading.enumerate())
    cluster.host_services(wait=False)
    for number in range(5):
        cluster.participant(f"s{number}")(object())
    names = [thread.name for thread in set(threading.enumerate()) - before]
    cluster.close(timeout=0)
    assert names.count("coordlib-registrations") == 1


def test_a_failed_registration_is_retried_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.api.cluster.registrations.RETRY_SECONDS", 0.04)
    times: list[float] = []
    cluster = coordlib.local()

    def fail() -> None:
        times.append(time.monotonic())
        raise OSError("the database is down")

    cluster._node.registrar.declare(Registration("a database", fail))
    with cluster:
        until(lambda: len(times) >= 5)
    assert times[4] - times[3] > 0.3


def test_a_multiprocessing_child_does_not_leak_closed_cluster_objects() -> None:
    """Leaks would add up in a long-lived worker that opens a new cluster object for each task."""

    def work() -> None:
        references = []
        for _ in range(3):
            with coordlib.local() as cluster:
                references.append(weakref.ref(cluster._node))
        del cluster
        gc.collect()
        sys.exit(sum(reference() is not None for reference in references))

    child = get_context("fork").Process(target=work)
    child.start()
    child.join(20)
    assert child.exitcode == 0


def test_a_child_of_multiprocessing_keeps_its_locks_until_its_threads_have_ended() -> None:
    context = get_context("fork")
    was_held = context.Event()

    def work() -> None:
        grant = coordlib.local().lock("a").acquire()

        def outlive_the_target() -> None:
            threading.main_thread().join()
            if grant is not None and not grant.lost:
                was_held.set()

        threading.Thread(target=outlive_the_target).start()

    child = context.Process(target=work)
    child.start()
    child.join(20)
    assert (child.exitcode, was_held.is_set()) == (0, True)


def test_a_closed_cluster_object_can_be_restarted_with_its_data_but_without_its_grants() -> None:
    with coordlib.local() as cluster:
        ids, grant = cluster.ids(), cluster.lock("a").acquire()
        maps: list[Any] = [cluster.map("m"), cluster.map("s", consistency="sequential")]
        maps.append(cluster.map("e", consistency="eventual"))
        for one in maps:
            one["k"] = 1
        first = ids.mint()
    uses: list[Any] = [ids.mint, *(partial(one.get, "k") for one in maps)]
    for use in uses:
        with pytest.raises(coordlib.ClusterClosed):
            use()
    with cluster:
        assert [one["k"] for one in maps] == [1, 1, 1]
        assert ids.mint() > first
        assert grant and grant.lost
        with cluster.lock("a", timeout=0) as again:
            assert again.token > grant.token


def test_watches_services_and_resources_survive_a_restart(tmp_path: Path) -> None:
    cluster, changes = coordlib.local(), SimpleQueue[Any]()
    database = cluster.resource(SQLite("shop", tmp_path / "shop.db"))
    cluster.participant("names")(service_of(upper=str.upper))
    cluster.map("m").watch(on_change=changes.put)
    for number in range(3):
        with cluster:
            cluster.map("m")["k"] = number
            assert changes.get(timeout=10).value == number
            cluster.host_services()
            assert cluster.service("names").upper("a") == "A"
            with cluster.transaction() as transaction:
                transaction.enlist(database).execute(f"create table t{number} (a)")
    database.close()
    assert changes.empty()


def test_an_async_cluster_can_be_restarted_in_another_event_loop() -> None:
    """A web application's tests often share one cluster object, although each test has its own event loop."""
    cluster = coordlib.AsyncCluster.local()
    waiting: list[asyncio.Future[Any]] = []

    async def main(number: int) -> None:
        async with cluster:
            if not number:
                cluster.map("m").watch(since=0, on_change=lambda change: waiting.pop().set_result(change.value))
            waiting.append(called := asyncio.get_running_loop().create_future())
            await cluster.map("m").put("k", number)
            assert await asyncio.wait_for(called, 10) == number

    for number in range(2):
        asyncio.run(main(number))


def test_close_frees_threads_descriptors_the_port_and_the_directory(tmp_path: Path) -> None:
    with coordlib.local():
        pass  # create the per-process singletons before counting
    arguments = single_member(tmp_path / "data")
    with coordlib.Cluster(**arguments) as first:
        first.map("m")["k"] = 1
    threads, descriptors = threading.enumerate(), open_descriptors()
    with coordlib.Cluster(**arguments) as second:
        assert second.map("m")["k"] == 1
    assert set(threading.enumerate()) <= set(threads)  # idle threads left by other tests may have exited
    assert open_descriptors() == descriptors


def test_close_ends_waiting_requests() -> None:
    with coordlib.local() as cluster:
        cluster.lock("a").acquire()
        waiter = Background(cluster.lock("a").acquire)
        wait_for_waiters(cluster.lock("a"), 1)
    with pytest.raises(coordlib.CoordError):
        waiter.result()


# -- failures to start -------------------------------------------------------------------------------------


def assert_fails_to_start(arguments: dict[str, Any], *words: str) -> None:
    """Assert that starting a cluster raises a `StartError` that contains all of `words`, and leaks no thread."""
    threads = set(threading.enumerate())
    cluster = coordlib.Cluster(**arguments)
    with pytest.raises(coordlib.StartError) as caught:
        cluster.start()
    for word in words:
        assert word in str(caught.value), caught.value
    assert {t for t in threading.enumerate() if t.name.startswith("coordlib")} <= threads


def test_a_port_in_use_is_named_in_the_error(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        assert_fails_to_start(
            single_member(tmp_path / "d", members={"n1": f"tcp://127.0.0.1:{port}"}), str(port), "taken"
        )


def test_the_error_names_members_that_do_not_answer(tmp_path: Path) -> None:
    assert_fails_to_start(member_without_quorum(tmp_path / "d"), "n2", "does not answer", "0.5 s")


def test_a_member_logs_that_it_is_waiting_for_the_others(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.node.loop.NO_QUORUM_MS", 100)
    cluster = coordlib.Cluster(**member_without_quorum(tmp_path / "d"), isolation="thread")
    cluster.start(wait=False)
    until(lambda: "a new one forms" in caplog.text)
    with pytest.raises(coordlib.StartError) as caught:
        cluster.start()
    records = [record for record in caplog.records if getattr(record, "event", "") == "node.no-quorum"]
    (text,) = [record.getMessage() for record in records if getattr(record, "node", "") == "n1"]
    assert "a new one forms when all 2 members run at once" in text
    assert text.count("'n2'") == str(caught.value).count("'n2'") == 1


def test_an_unusable_directory_is_named_in_the_error(tmp_path: Path) -> None:
    # Use a regular file rather than a read-only directory, because root ignores permissions.
    (tmp_path / "d").write_text("")
    assert_fails_to_start(single_member(tmp_path / "d"), str(tmp_path / "d"), "data_dir")


def test_another_nodes_directory_is_refused(tmp_path: Path) -> None:
    with coordlib.Cluster(**single_member(tmp_path / "d")):
        pass
    port = free_port()
    other = single_member(tmp_path / "d", node="n9", members={"n9": f"tcp://127.0.0.1:{port}"})
    assert_fails_to_start(other, "n1", "n9")
    assert_fails_to_start(single_member(tmp_path / "d", cluster="other"), "shop", "other")


def test_a_failed_start_may_be_tried_again(tmp_path: Path) -> None:
    (tmp_path / "d").write_text("")
    cluster = coordlib.Cluster(**single_member(tmp_path / "d"))
    with pytest.raises(coordlib.StartError):
        cluster.start()
    (tmp_path / "d").unlink()
    with cluster:
        cluster.map("m")["k"] = 1


def test_a_client_that_reaches_no_member_names_its_endpoints_in_the_error() -> None:
    port = free_port()
    client = coordlib.connect(f"tcp://127.0.0.1:{port}", cluster="shop", secret=SECRET, start_timeout=0.5)
    with pytest.raises(coordlib.StartError, match=str(port)):
        client.start()


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"secret": None}, "secret"),
        ({"secret": ""}, "secret"),
        ({"secret": "short"}, "secret"),
        ({"members": {}}, "members"),
        ({"members": {"n2": "tcp://127.0.0.1:7400"}}, "n1"),
        ({"members": {"n1": "127.0.0.1"}}, "tcp://"),
        ({"members": {"n1": "tcp://127.0.0.1:99999"}}, "tcp://"),
        ({"members": {"n1": "tcp://10.0.0.1:1", "n2": "tcp://10.0.0.1:1"}}, "same endpoint"),
        ({"node": "no spaces please"}, "node"),
        ({"cluster": ""}, "cluster"),
        ({"heartbeat": 0.2}, "election_timeout"),
        ({"election_timeout": (0.3, 0.31)}, "election_timeout"),
        ({"session_ttl": 0.5}, "session_ttl"),
        ({"session_ttl": float("nan")}, "session_ttl"),
        ({"drift_bound": 0.5}, "drift_bound"),
        ({"isolation": "both"}, "isolation"),
        ({"reads": "dirty"}, "reads"),
        ({"data_dir": None, "members": {"n1": "tcp://a:1", "n2": "tcp://b:1"}}, "data_dir"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_invalid_settings_are_refused_at_construction(changes: dict[str, Any], word: str) -> None:
    with pytest.raises(coordlib.ConfigError) as caught:
        coordlib.Cluster(**single_member(Path("/nowhere"), **changes))
    assert word in str(caught.value)
    assert SECRET not in str(caught.value)


def test_an_unknown_transport_is_refused_at_construction() -> None:
    with pytest.raises(coordlib.errors.TransportNotFound, match="zmq"):
        coordlib.Cluster(**single_member(None, transport="pigeons"))


# -- from the environment and from files -------------------------------------------------------------------

ENVIRONMENT = {
    "COORDLIB_CLUSTER": "shop",
    "COORDLIB_NODE": "a",
    "COORDLIB_MEMBERS": "a=tcp://10.0.0.1:7400, b=tcp://10.0.0.2:7400",
    "COORDLIB_SECRET": SECRET,
    "COORDLIB_DATA_DIR": "/var/lib/shop",
    "COORDLIB_SESSION_TTL": "5",
    "COORDLIB_ELECTION_TIMEOUT": "0.5,1",
}


def test_a_member_can_be_configured_from_the_environment() -> None:
    cluster = coordlib.Cluster.from_env(ENVIRONMENT)
    assert isinstance(cluster, coordlib.Cluster)
    assert isinstance(coordlib.AsyncCluster.from_env(ENVIRONMENT), coordlib.AsyncCluster)


def test_connect_reads_missing_arguments_from_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ENDPOINTS", "CLUSTER", "MEMBERS", "SECRET", "SECRET_FILE"):
        monkeypatch.delenv(f"COORDLIB_{name}", raising=False)
    with pytest.raises(coordlib.ConfigError, match="endpoint"):
        coordlib.connect(cluster="shop", secret=SECRET)
    with pytest.raises(coordlib.ConfigError, match="secret"):
        coordlib.connect("tcp://127.0.0.1:1", cluster="shop")
    arguments = single_member(tmp_path / "d")
    monkeypatch.setenv("COORDLIB_CLUSTER", "shop")
    monkeypatch.setenv("COORDLIB_SECRET", f"{SECRET}, {OTHER_SECRET}")
    monkeypatch.setenv("COORDLIB_MEMBERS", f"n1={arguments['members']['n1']}")
    with coordlib.Cluster(**arguments), coordlib.connect() as client:
        client.map("m")["k"] = 1
    monkeypatch.setenv("COORDLIB_ENDPOINTS", "tcp://127.0.0.1:1")
    with pytest.raises(coordlib.StartError, match="nothing answers"):
        coordlib.connect(start_timeout=0.3).start()


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"COORDLIB_NODE": ""}, "COORDLIB_NODE"),
        ({"COORDLIB_MEMBERS": "a"}, "COORDLIB_MEMBERS"),
        ({"COORDLIB_SESSION_TTL": "soon"}, "COORDLIB_SESSION_TTL"),
        ({"COORDLIB_COLOUR": "red"}, "COORDLIB_COLOUR: the known names are COORDLIB_BIND"),
        ({"COORDLIB_SESION_TTL": "5"}, "COORDLIB_SESION_TTL: did you mean COORDLIB_SESSION_TTL?"),
        ({"COORDLIB_CLUSTER": "", "COORDLIB_CLUTSER": "shop"}, "did you mean COORDLIB_CLUSTER?"),
        ({"COORDLIB_PORT": "7400"}, "COORDLIB_PORT"),
        ({"COORDLIB_SECRET": ""}, "COORDLIB_SECRET"),
        ({"COORDLIB_ELECTION_TIMEOUT": "1"}, "election_timeout"),
        ({"COORDLIB_BOOTSTRAP": "maybe"}, "COORDLIB_BOOTSTRAP"),
    ],
)
def test_an_invalid_environment_is_refused(changes: dict[str, str], word: str) -> None:
    with pytest.raises(coordlib.ConfigError, match=word):
        coordlib.Cluster.from_env({**ENVIRONMENT, **changes})


@pytest.mark.parametrize("service", ["COORDLIB", "COORDLIB_HEADLESS", "COORDLIB_DATA_DIR"])
def test_variables_that_kubernetes_sets_for_services_are_ignored(service: str) -> None:
    """A Kubernetes Service named "coordlib" or "coordlib-something" adds COORDLIB_* variables that are not settings."""
    links = {
        "SERVICE_HOST": "10.96.0.12",
        "SERVICE_PORT": "7400",
        "SERVICE_PORT_RAFT": "7400",
        "PORT": "tcp://10.96.0.12:7400",
        "PORT_7400_TCP": "tcp://10.96.0.12:7400",
        "PORT_7400_TCP_PROTO": "tcp",
        "PORT_7400_TCP_PORT": "7400",
        "PORT_7400_TCP_ADDR": "10.96.0.12",
    }
    coordlib.Cluster.from_env({**ENVIRONMENT, **{f"{service}_{name}": value for name, value in links.items()}})


FILE = f"""
cluster = "shop"
node = "a"
secret = "{SECRET}"
data_dir = "data"
election_timeout = [0.5, 1.0]
[members]
a = "tcp://10.0.0.1:7400"
b = "tcp://10.0.0.2:7400"
"""


def test_a_member_can_be_configured_from_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COORDLIB_SECRET", raising=False)
    path = tmp_path / "coordlib.toml"
    path.write_text(FILE)
    coordlib.Cluster.from_file(path)
    path.write_text(FILE.replace(f'secret = "{SECRET}"', 'secret_file = "secret"'))
    (tmp_path / "secret").write_text(SECRET + "\n")
    coordlib.Cluster.from_file(str(path))
    path.write_text(FILE.replace(f'secret = "{SECRET}"', ""))
    with pytest.raises(coordlib.ConfigError, match="secret"):
        coordlib.Cluster.from_file(path)
    monkeypatch.setenv("COORDLIB_SECRET", SECRET)
    coordlib.Cluster.from_file(path)


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("cluster =", "TOML"),
        (FILE.replace("node", "nodes", 1), "nodes"),
        (FILE.replace('node = "a"', ""), "node"),
        (FILE.replace('"a"', '"c"'), "c"),
        (FILE.replace("[0.5, 1.0]", "7"), "election_timeout"),
    ],
)
def test_an_invalid_file_is_refused(tmp_path: Path, text: str, word: str) -> None:
    path = tmp_path / "coordlib.toml"
    path.write_text(text)
    with pytest.raises(coordlib.ConfigError, match=word):
        coordlib.Cluster.from_file(path)
    with pytest.raises(coordlib.ConfigError, match="missing"):
        coordlib.Cluster.from_file(tmp_path / "missing.toml")
