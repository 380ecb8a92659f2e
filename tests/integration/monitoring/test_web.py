"""Tests of the monitoring endpoints over HTTP: health probes, token authentication and the cluster overview."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlsplit
from urllib.request import urlopen

import anyio
import httpx
import pytest

import coordlib
from coordlib.api.base import ask_gen
from coordlib.cli.http import CONNECTIONS_MAX, serving
from coordlib.machine.transactions import NO_DEADLINE, Transactions
from coordlib.monitoring.overview_table import ROWS_MAX
from coordlib.txn.gtid import join_gtid
from coordlib.wire.messages import RequestKind
from tests.support.clusters import SECRET
from tests.support.command_line import free_endpoint, start_members
from tests.support.programs import ROOT, Program, until
from tests.support.status_site import TOKEN, Site, site_of

GUIDE = (ROOT / "docs/operate/monitoring.md").read_text(encoding="utf-8")
OWNER = f"local.{os.getpid()}"


def test_only_the_probes_and_the_empty_page_are_public(site: Site) -> None:
    for token in ("", TOKEN[:-1], TOKEN + "x", "ü"):
        assert {site.ask(path, token=token)[0] for path in ("livez", "readyz", "", "page.js")} == {200}
        assert {site.ask(path, token=token)[0] for path in ("metrics", "overview")} == {401}
        assert site.ask("break-lock", method="POST", token=token)[0] == 401


def test_without_a_configured_token_protected_endpoints_are_forbidden(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDLIB_HTTP_TOKEN", "")
    with site_of(cluster.asgi()) as site:
        assert [site.ask(path, token="")[0] for path in ("readyz", "metrics", "overview")] == [200, 403, 403]


@pytest.mark.parametrize("token", ["", "short", "with a space in the middle", b"x" * 20, SECRET])
def test_a_bad_token_is_refused(token: Any) -> None:
    with pytest.raises(coordlib.ConfigError, match="HTTP token"):
        coordlib.connect(free_endpoint(), cluster="shop", secret=SECRET).asgi(token=token)


def test_the_error_names_the_package_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "coordlib.monitoring.web", raising=False)
    monkeypatch.setitem(sys.modules, "anyio", None)
    with pytest.raises(coordlib.ConfigError, match=r"pip install 'coordlib\[http\]'"):
        coordlib.local().asgi()


def test_the_overview_has_the_state_but_no_values(cluster: coordlib.Cluster, site: Site) -> None:
    cluster.map("rates")["private"] = "private"
    cluster.stream("order-1").append([("Paid", {"card": "private"})] * 30)

    def wait() -> None:
        with cluster.lock("report"):
            pass

    with ThreadPoolExecutor() as pool, cluster.lock("report") as grant:
        for _ in range(4):
            pool.submit(wait)
        expected = ["report", OWNER, f"{OWNER}, {OWNER}, {OWNER} and 1 more", str(grant.token)]
        until(lambda: site.table("Locks")["rows"][0][:4] == expected)
    assert site.table("Maps")["rows"][0][:2] == ["rates", "1"]
    assert site.table("Streams")["rows"] == [["order-1", "30", "30"]]
    assert [int(row[2]) for row in site.table("Recent events")["rows"]] == list(range(30, 10, -1))
    assert "private" not in site.ask("overview")[1]
    assert site.overview()["totals"]["Sessions"] == "1"  # the status page does not open a session


def test_the_overview_has_shared_locks_groups_and_latches(cluster: coordlib.Cluster, site: Site) -> None:
    for member in ("a", "b"):
        cluster.group("wörk/ers").join(None, member=member)
    cluster.latch("import", 3).count_down()
    with cluster.semaphore("pool", 3), cluster.semaphore("pool", 3):
        assert site.table("Locks")["rows"][0][:3] == ["pool", f"{OWNER}, {OWNER}", "-"]
    expected = [["wörk/ers", "group", "2 joined"], ["start", "barrier", "1 waiting"], ["import", "latch", "1 done"]]
    with ThreadPoolExecutor() as pool:
        pool.submit(cluster.barrier("start", 2).wait, timeout=30)
        until(lambda: site.table("Groups, barriers and latches")["rows"] == expected)
        cluster.barrier("start", 2).wait()


def test_only_an_old_unfinished_transaction_is_a_problem(cluster: coordlib.Cluster, site: Site) -> None:
    node = cluster._node

    def commit(age_ms: int) -> str:
        now_ms = node.run(ask_gen(node, RequestKind.QUERY, Transactions.clock.encode()))[0]
        gtid = join_gtid(now_ms - age_ms, node.driver.view.session_id, 1)
        body = Transactions.decide.encode(gtid, NO_DEADLINE, [("orders-db", "local", b"1")])
        node.run(ask_gen(node, RequestKind.COMMAND, body))
        return gtid.hex()

    def stuck() -> list[list[str]]:
        return [row[:2] for table in site.overview()["tables"] if table["is_problem"] for row in table["rows"]]

    commit(0)
    assert stuck() == [] and "unfinished" not in str(site.overview()["problems"])
    old = commit(300_000)
    until(lambda: stuck() == [[old, "orders-db"]] and "unfinished" in str(site.overview()["problems"]))
    age_ms = cluster.stats()["transactions"]["pending_oldest_ms"]
    until(lambda: cluster.stats()["transactions"]["pending_oldest_ms"] > age_ms)  # grows even while the log is idle


def test_the_leader_counts_commits_and_aborts_that_are_not_in_the_log(cluster: coordlib.Cluster, site: Site) -> None:
    until(lambda: site.overview()["rates"] == {"commits": 0, "aborts": 0})
    for _ in range(2):
        with cluster.transaction():
            cluster.map("rates").get("eur")
    with pytest.raises(KeyError), cluster.transaction():
        cluster.map("rates")["eur"]
    driver: Any = cluster._node.driver
    session = driver._kernel.session
    driver.ask(lambda: setattr(session, "_next_keep_alive", 0), 5)  # send the next keep-alive immediately
    driver.ask(lambda: session.timer.set(0), 5)
    names = ("transactions_committed_total", "transactions_aborted_total")
    until(lambda: [site.metrics()[name] for name in names] == [2, 1])


def test_a_prefix_finds_names_beyond_the_first_rows(cluster: coordlib.Cluster, site: Site) -> None:
    for name in (*(f"a{number}" for number in range(ROWS_MAX + 1)), "b", "bü", "c"):
        cluster.map(name)[1] = 1
    table = site.table("Maps")
    assert (len(table["rows"]), table["has_more"]) == (ROWS_MAX, True)
    for prefix, names in (("b", ["b", "bü"]), ("bü", ["bü"]), ("c\0", ["c"]), ("\U0001f512" * 500, [])):
        assert [row[0] for row in site.table("Maps", prefix)["rows"]] == names


def test_only_a_writable_page_breaks_a_lock_and_only_the_grant_that_it_saw(
    cluster: coordlib.Cluster, site: Site
) -> None:
    def break_(where: Site, token: object) -> int:
        return where.ask(f"break-lock?name=report&token={token}&", method="POST")[0]

    lock = cluster.lock("report")
    with lock as earlier:
        pass
    grant = lock.acquire()
    assert grant is not None
    with site_of(cluster.asgi(read_only=False)) as writable:
        assert [break_(site, grant.token), break_(writable, earlier.token), break_(writable, "x")] == [403, 409, 400]
        assert lock.locked()
        assert break_(writable, grant.token) == 200
        until(lambda: not lock.locked())
    with pytest.raises(coordlib.ConfigError, match="True or False"):
        cluster.asgi(read_only=None)  # type: ignore[arg-type]


def test_a_node_that_has_stopped_is_not_alive(cluster: coordlib.Cluster, site: Site) -> None:
    def fail() -> None:
        raise coordlib.errors.StorageFailed("the disk is gone")

    driver: Any = cluster._node.driver
    driver._ask_later(lambda *_: fail())
    until(lambda: not driver.is_running)
    assert [site.ask("livez")[0], site.ask("readyz")[0], site.metrics()["up"]] == [503, 503, 0]


@pytest.mark.slow
def test_a_client_of_a_cluster_that_was_recreated_is_not_alive(tmp_path: Path) -> None:
    endpoint = free_endpoint()
    settings: dict[str, Any] = {"cluster": "shop", "node": "a", "members": {"a": endpoint}, "secret": SECRET}
    with (
        coordlib.Cluster(**settings, data_dir=tmp_path / "old", isolation="thread") as old,
        coordlib.connect(endpoint, cluster="shop", secret=SECRET) as client,
        site_of(client.asgi()) as site,
    ):
        old.close()
        until(lambda: site.ask("readyz")[0] == 503)
        assert site.ask("livez")[0] == 200
        with coordlib.Cluster(**settings, data_dir=tmp_path / "new", isolation="thread"):
            until(lambda: site.ask("livez")[0] == 503)
        client.close(timeout=0)


def test_the_overview_names_the_host_of_a_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "web-7.example.com")
    with (
        closing(start_members(["a"], tmp_path)) as members,
        coordlib.connect(members.endpoints["a"], cluster="shop", secret=SECRET) as client,
        site_of(client.asgi()) as site,
        client.lock("report"),
    ):
        assert site.table("Locks")["rows"][0][1].startswith(f"web-7.{os.getpid()}-")


def test_a_member_that_is_behind_is_not_ready(cluster: coordlib.Cluster, site: Site) -> None:
    driver: Any = cluster._node.driver
    driver.ask(lambda: driver._kernel.session.freshness.leader_indexes.extend([1000, 1000]), 5)
    assert site.ask("readyz") == (503, "the member is catching up\n")


async def _probe(application: Any) -> int:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(application)) as client:
        response = await client.get("http://shop/readyz")
        return response.status_code


def test_probes_that_arrive_during_a_check_share_the_next_one_even_if_some_are_cancelled(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    healthy = cluster.stats()
    statuses: SimpleQueue[dict[str, Any]] = SimpleQueue()
    stats = Mock(side_effect=lambda: statuses.get(timeout=30))
    monkeypatch.setattr(cluster, "_stats", stats)
    application = cluster.asgi()

    async def probe_often() -> list[int]:
        arrivals = asyncio.Semaphore(0)

        async def counted(*arguments: Any) -> None:
            arrivals.release()
            await application(*arguments)

        probes = [asyncio.create_task(_probe(counted)) for _ in range(20)]
        for _ in probes:
            await arrivals.acquire()
        probes[0].cancel()
        await asyncio.wait(probes[:1])
        statuses.put(healthy)
        statuses.put({})
        return await asyncio.gather(*probes[1:])

    with site_of(application) as site, ThreadPoolExecutor(1) as pool:
        first = pool.submit(site.ask, "readyz")
        until(lambda: stats.called)
        assert asyncio.run(probe_often()) == [503] * 19
        assert first.result() == (200, "ok\n")
    assert stats.call_count == 2


@pytest.mark.parametrize("backend", ["asyncio", pytest.param("trio", marks=pytest.mark.slow)])
def test_an_unexpected_error_fails_only_its_own_readiness_check(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch, backend: str
) -> None:
    monkeypatch.setattr(cluster, "_stats", Mock(side_effect=[ZeroDivisionError, cluster.stats()]))
    application = cluster.asgi()
    with pytest.raises(ZeroDivisionError):
        anyio.run(_probe, application, backend=backend)
    assert anyio.run(_probe, application, backend=backend) == 200


def test_closing_the_cluster_stops_the_status_pages_thread(cluster: coordlib.Cluster, site: Site) -> None:
    site.overview()
    cluster.close()
    until(lambda: not any(thread.name.startswith("coordlib-page") for thread in threading.enumerate()))
    assert {site.ask(path)[0] for path in ("livez", "readyz", "overview")} == {503}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [pytest.param("attached", marks=pytest.mark.slow), "client"])
def test_the_page_follows_a_cluster_into_an_outage(tmp_path: Path, kind: str) -> None:
    """Without a quorum, a node is alive but not ready, and its status page still shows the last known state."""
    with closing(start_members(["a", "b", "c"], tmp_path)) as members:
        client = coordlib.connect(members.endpoints["a"], cluster="shop", secret=SECRET)
        with client if kind == "client" else members.make("a") as cluster, site_of(cluster.asgi()) as site:
            cluster.map("rates")["eur"] = 1
            until(lambda: site.overview()["health"] == "healthy" and site.ask("readyz")[0] == 200)
            members.close("c")
            until(lambda: site.overview()["health"] == "degraded")
            assert site.overview()["members"][2]["role"] == "no answer"
            members.close("b")
            until(lambda: site.ask("readyz")[0] == 503 and site.metrics()["has_leader"] == 0)
            until(lambda: site.overview()["health"] == "unavailable")
            assert site.ask("livez")[0] == 200
            assert site.table("Maps")["rows"][0][0] == "rates"
            cluster.close(timeout=0)


@pytest.mark.slow
def test_the_examples_in_the_monitoring_guide_run_and_its_metrics_exist(tmp_path: Path) -> None:
    # Run the examples in a subprocess, because Django's settings and the Prometheus registry are global.
    fastapi, django, *others = re.findall(r"^```python\n(.*?)^```", GUIDE, flags=re.M | re.S)
    serve = "print(servers.enter_context(serving(application, '127.0.0.1:0')), flush=True)"
    begin = (
        "import contextlib, django.conf; from coordlib.cli.http import serving\n"
        "from django.urls import path; from django.http import HttpResponse\n"
        "django.conf.settings.configure(ROOT_URLCONF='__main__', ALLOWED_HOSTS=['*'])\n"
        "urlpatterns = [path('shop', lambda request: HttpResponse('django'))]\n"
        "servers = contextlib.ExitStack(); cluster.start()"
    )
    settings = {"CLUSTER": "shop", "NODE": "a", "MEMBERS": f"a={free_endpoint()}", "SECRET": SECRET}
    settings |= {"DATA_DIR": str(tmp_path / "data"), "HTTP_TOKEN": TOKEN}
    code = "\n".join([begin, *others, fastapi, serve, django, serve, "time.sleep(100)"])
    with Program(code, {f"COORDLIB_{name}": value for name, value in settings.items()}) as program:
        for url in (program.line(), program.line()):
            site = Site(f"{url}coordlib/")
            assert {site.ask(path)[0] for path in ("", "page.css", "livez", "readyz", "overview")} == {200}
            assert set(re.findall(r"coordlib_\w+", GUIDE)) <= set(re.findall(r"\w+", site.ask("metrics")[1]))
        assert Site(url).ask("shop") == (200, "django")


def test_idle_connections_neither_accumulate_nor_block_a_probe() -> None:
    with coordlib.local() as cluster, serving(cluster.asgi(), "127.0.0.1:0") as url, ExitStack() as stack:
        address = ("127.0.0.1", urlsplit(url).port or 0)
        idle = [stack.enter_context(socket.create_connection(address, 60)) for _ in range(CONNECTIONS_MAX)]
        with urlopen(f"{url}livez") as response:
            assert response.status == 200
        assert idle[0].recv(1) == b""
