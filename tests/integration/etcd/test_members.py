"""Tests of members that keep their log in real etcd servers, as seen by applications and operators."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import httpx
import pytest

from coordlib import Cluster, ConfigError, CoordError, Overloaded, StartError
from coordlib.cli import main
from coordlib.cli.http import serving
from coordlib.testing.etcd import EtcdCluster
from coordlib.testing.ports import free_port
from tests.support.clusters import OTHER_SECRET, SECRET, assert_start_fails
from tests.support.etcd import PASSWORD, Secured, etcdctl, servers
from tests.support.programs import until

pytestmark = pytest.mark.slow
ROOT = Path(__file__).resolve().parents[3]

FORKS = """
import os, sys, coordlib
cluster = coordlib.Cluster(
    "shop", log=sys.argv[1], secret=sys.argv[2], bind=sys.argv[3], node="web", election_timeout=(3, 4.5)
)
visits = cluster.counter("visits")
visits.add(1)
for _ in range(3):
    if not os.fork():
        visits.add(1)
        sys.exit(0)
print([os.wait()[1] for _ in range(3)], visits.add(1), cluster.stats()["term"])
"""

OUTLIVES_MAIN = """
import sys, threading, coordlib
cluster = coordlib.Cluster("shop", log=sys.argv[1], secret=sys.argv[2], isolation="thread")
cluster.start()
def work():
    threading.main_thread().join()
    client = cluster._node.driver.supervisor._server.driver._client
    for server in client._servers:
        client._loop.call_soon_threadsafe(server.disconnect)
    print(cluster.counter("visits").add(1))
threading.Thread(target=work).start()
"""


def python(*arguments: str) -> str:
    ended = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "Traceback" not in ended.stderr, ended.stderr
    return ended.stdout


def test_a_member_whose_port_is_taken_listens_at_another_one(etcd_url: str, caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = f"tcp://127.0.0.1:{other.getsockname()[1]}"
        with Cluster("shop", log=etcd_url, secret=SECRET, node="web", bind=taken, isolation="thread") as cluster:
            assert cluster.counter("visits").add(1) == 1
            until(lambda: f"another process listens at {taken}" in caplog.text)


def test_tokens_continue_from_the_date_if_the_log_is_lost(etcd_url: str) -> None:
    tokens = []
    for url in (etcd_url, f"{etcd_url}-empty"):
        with Cluster("shop", log=url, secret=SECRET, isolation="thread") as cluster, cluster.lock("report") as grant:
            tokens.append(grant.token)
    assert tokens[0] < tokens[1]


def test_a_member_does_not_start_at_an_address_of_another_machine(etcd_url: str) -> None:
    with pytest.raises(StartError, match="does not belong to this machine"):
        Cluster("shop", log=etcd_url, secret=SECRET, bind="tcp://192.0.2.1:7400", isolation="thread").start()


def test_a_member_does_not_start_if_the_name_of_etcd_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "unknown name")))
    with pytest.raises(StartError, match="are unknown, or there is no route to them"):
        Cluster("shop", log="etcd://etcd.invalid:2379", secret=SECRET, isolation="thread").start()


def test_forked_workers_share_one_member(etcd_url: str) -> None:
    assert python("-c", FORKS, etcd_url, SECRET, f"tcp://127.0.0.1:{free_port()}") == "[0, 0, 0] 5 1\n"


def test_host_names_are_resolved_after_the_main_thread_has_exited(etcd_url: str) -> None:
    assert python("-c", OUTLIVES_MAIN, etcd_url.replace("127.0.0.1", "localhost"), SECRET) == "1\n"


def test_locks_and_watches_survive_the_death_of_the_etcd_leader(etcd: EtcdCluster, etcd_url: str) -> None:
    first, second = (Cluster("shop", log=etcd_url, secret=SECRET, session_ttl=30) for _ in range(2))
    with first, second, second.lock("invoice") as grant, second.map("stock").watch() as changes:
        etcd.leader().kill()
        try:
            second.map("stock").put("apples", 1, guard=grant)
            assert next(changes).key == "apples"
            assert first.map("stock")["apples"] == 1
        finally:
            etcd.start()


def test_an_etcd_user_needs_access_only_to_the_clusters_prefix(secured: Secured) -> None:
    # Large values force several snapshots, so that saving snapshots and dropping old records are covered too.
    value = os.urandom(900_000)
    with Cluster("shop", log=secured.url, secret=SECRET) as cluster:
        snapshots: set[int] = set()
        while len(snapshots) < 3:
            cluster.map("files")["large"] = value
            snapshots.add(cluster.stats()["snapshot_index"])
        assert PASSWORD not in repr((cluster, cluster.stats(), vars(cluster._node.driver)))
    with Cluster("shop", log=secured.url, secret=SECRET) as cluster:
        assert cluster.map("files")["large"] == value
    with pytest.raises(StartError, match="--prefix readwrite /coordlib/other/"):
        Cluster("other", log=secured.url, secret=SECRET).start()
    with pytest.raises(StartError, match="another secret"):
        Cluster("shop", log=secured.url, secret=OTHER_SECRET).start()


def test_a_start_without_etcd_says_why(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster("shop", log="etcd://127.0.0.1:1", secret=SECRET, start_timeout=0.2)
    assert_start_fails(cluster, "etcd at 127.0.0.1:1: it refuses connections")
    monkeypatch.setitem(sys.modules, "coordlib.node.etcd_log.driver", None)
    with pytest.raises(ConfigError, match=r"coordlib\[etcd\]"):
        Cluster("shop", log="etcd://127.0.0.1:1", secret=SECRET)


def test_gevent_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda name: True))
    with pytest.raises(ConfigError, match="gevent"):
        Cluster("shop", log="etcd://127.0.0.1:1", secret=SECRET, isolation="thread").start()


def test_a_full_etcd_is_reported_and_writes_resume_after_compaction() -> None:
    with (
        servers("--quota-backend-bytes=2000000", count=1) as etcd,
        Cluster("shop", log=etcd.url, secret=SECRET, request_timeout=2) as cluster,
    ):
        stock = cluster.map("stock")
        stock["apples"] = 1
        with pytest.raises(subprocess.CalledProcessError):
            while True:
                etcdctl(etcd, "put filler", "x" * 400_000)
        with pytest.raises(CoordError):
            stock["pears"] = 1
        with pytest.raises(Overloaded, match="etcd is full"):
            stock["plums"] = 1
        assert stock["apples"] == 1
        assert "etcd is full" in str(cluster.stats()["problems"])
        until(lambda: "etcd is full" in str(cluster.stats()["etcd"]))
        revision = json.loads(etcdctl(etcd, "del filler -w json"))["header"]["revision"]
        for command in (f"compact --physical {revision}", "defrag --cluster", "alarm disarm"):
            etcdctl(etcd, command)
        until(lambda: not cluster.stats()["problems"])
        stock["apples"] += 1
        assert stock["apples"] == 2


def test_status_doctor_and_monitoring_report_on_etcd(
    etcd_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(command: str, code: int) -> str:
        assert main(command.split()) == code, capsys.readouterr()
        return "".join(capsys.readouterr())

    url, token = etcd_url.replace("//", "//127.0.0.1:1,"), "t" * 16
    for name, value in {"CLUSTER": "shop", "SECRET": SECRET, "LOG": url, "ELECTION_TIMEOUT": "3,4.5"}.items():
        monkeypatch.setenv(f"COORDLIB_{name}", value)
    assert "no member of cluster 'shop' is running" in run("status", 2)
    findings = run("doctor", 1)
    assert "FAIL log: etcd at 127.0.0.1:1" in findings and "warn cluster: no member runs" in findings
    assert "never been compacted" in findings and "`bind`" in findings
    with monkeypatch.context() as patch:
        patch.setenv("COORDLIB_BIND", "tcp://192.0.2.1:7400")
        assert "`bind`" not in run("doctor", 1)
    with pytest.raises(ConfigError, match="set COORDLIB_ENDPOINTS"):
        Cluster.connect()
    with (
        Cluster.from_env() as cluster,
        serving(cluster.asgi(token=token), "127.0.0.1:0") as site,
        httpx.Client(base_url=site, trust_env=False, headers={"Authorization": f"Bearer {token}"}) as browser,
    ):
        assert f"log: {url}; 3 of 4 servers answer" in run("status", 0)
        assert "leads term 1" in run("doctor", 1)
        assert "the states of at least two members" in run("doctor --state", 1)
        page, metrics = browser.get("/overview").json(), browser.get("/metrics").text
    assert page["problems"] == ["etcd at 127.0.0.1:1: it refuses connections: is it running?"]
    assert [table["title"] for table in page["tables"][:2]] == ["The log is in etcd", "Locks"]
    assert 'coordlib_log_info{log="etcd"} 1' in metrics
    assert 'coordlib_etcd_healthy{server="127.0.0.1:1"} 0' in metrics
    assert "FAIL cluster: no member runs" in run("doctor", 1)
    monkeypatch.setenv("COORDLIB_SECRET", OTHER_SECRET)
    assert "another secret" in run("doctor", 1)


def test_a_member_starts_although_the_name_of_its_runtime_directory_is_taken(
    etcd_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with Cluster("shop", log=etcd_url, secret=SECRET):
        (name,) = tmp_path.glob("coordlib-*")
    until(lambda: not name.exists())
    name.symlink_to(tmp_path)
    # The usual name is taken, so the member falls back to another directory.
    with Cluster("shop", log=etcd_url, secret=SECRET) as first:
        name.unlink()
        # Later cluster objects must find the member there, even though the usual name is free again.
        with Cluster("shop", log=etcd_url, secret=SECRET) as second:
            assert first.stats()["node"] == second.stats()["node"]


def test_doctor_checks_the_cluster_as_a_client_if_it_has_a_client_key(
    etcd_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    for name, value in {"CLUSTER": "shop", "SECRET": SECRET, "LOG": etcd_url, "ENDPOINTS": endpoint}.items():
        monkeypatch.setenv(f"COORDLIB_{name}", value)
    assert main(["keys", "client", "dashboard", "--read-only"]) == 0
    monkeypatch.setenv("COORDLIB_SECRET", capsys.readouterr().out.strip())
    with Cluster("shop", log=etcd_url, secret=SECRET, bind=endpoint):
        assert main(["doctor"]) == 0
    assert "a client of cluster 'shop'" in capsys.readouterr().out


def test_a_member_and_doctor_warn_about_a_release_with_known_bugs(
    etcd_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("coordlib.node.etcd_log.releases._BUGS", [((3,), (99,), "has a bug")])
    for name, value in {"CLUSTER": "shop", "SECRET": SECRET, "LOG": etcd_url, "ISOLATION": "thread"}.items():
        monkeypatch.setenv(f"COORDLIB_{name}", value)
    with Cluster.from_env():
        until(lambda: "has a bug. Upgrade" in caplog.text)
        main(["doctor"])
    assert "has a bug. Upgrade" in capsys.readouterr().out
