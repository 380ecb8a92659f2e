"""Real etcd for tests. They are skipped if it is not installed. With REQUIRE_ETCD=1 they fail instead."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

from coordlib.testing.etcd import EtcdCluster


def require_etcd() -> None:
    if not (shutil.which("etcd") and shutil.which("etcdctl")):
        end = pytest.fail if os.environ.get("REQUIRE_ETCD") == "1" else pytest.skip
        end("etcd is not installed: apt-get install etcd-server etcd-client")


def servers(*options: str, count: int = 3) -> EtcdCluster:
    require_etcd()
    if count == 1:
        options += ("--heartbeat-interval=10", "--election-timeout=100")  # it starts sooner
    return EtcdCluster(*options, count=count)


def etcdctl(etcd: EtcdCluster, command: str, typed: str = "") -> str:
    arguments = ["etcdctl", f"--endpoints={etcd.servers[0].address}", *command.split()]
    return subprocess.check_output(arguments, input=typed, text=True, timeout=30)
