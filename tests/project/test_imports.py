"""Check that a process imports only the parts of coordlib that it needs, so that short scripts start quickly."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import coordlib
from coordlib.testing.ports import free_endpoints
from tests.support.clusters import SECRET

SCRIPT = """
import sys
import cbor2, zmq
before = set(sys.modules)
import coordlib
with coordlib.connect(cluster="shop", endpoints=[sys.argv[1]], secret=sys.argv[2]) as cluster, cluster.lock("door"):
    pass
print(*sys.modules.keys() - before)
"""

NOT_FOR_A_CLIENT = (
    *("asyncio", "importlib.metadata", "multiprocessing", "ssl", "subprocess", "tempfile"),
    *("coordlib.monitoring", "coordlib.raft.rawnode"),
    *("coordlib.node.etcd_log", "coordlib.node.disk_log", "coordlib.node.member", "coordlib.node.process"),
)


def test_a_client_that_takes_a_lock_imports_no_member_no_monitoring_and_no_asyncio(tmp_path: Path) -> None:
    members = free_endpoints(["a"])
    command = [sys.executable, "-c", SCRIPT, members["a"], SECRET]
    with coordlib.Cluster("shop", node="a", members=members, secret=SECRET, data_dir=tmp_path, isolation="thread"):
        imported = set(subprocess.check_output(command, text=True, timeout=60).split())
    assert "coordlib.api.locks.lock" in imported
    assert imported.intersection(NOT_FOR_A_CLIENT) == set()


@pytest.mark.parametrize("module", ["coordlib", "coordlib.ids", "coordlib.cli", "coordlib.node.process.server"])
def test_programs_without_a_cluster_object_do_not_import_the_api(module: str) -> None:
    command = [sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"]
    imported = set(subprocess.check_output(command, text=True, timeout=60).split())
    assert imported.intersection(("coordlib.api", "asyncio")) == set()


FIRST_USES = """
import datetime, sys
import coordlib

class Finder:
    def find_spec(self, name, *_):
        print(name)

with coordlib.local() as cluster:
    sys.meta_path.insert(0, Finder())
    cluster.map("times")["now"] = datetime.datetime.now()
    with cluster.transaction(), cluster.lock("door"):
        cluster.stream("visits").append(("Entered", {"id": cluster.ids().mint()}))
    cluster.admin.backup(sys.argv[1])
    del sys.meta_path[0]
"""


def test_the_first_use_of_a_feature_imports_nothing(tmp_path: Path) -> None:
    """Lazy imports are unsafe: if a process forks during another thread's import, the child can deadlock."""
    command = [sys.executable, "-c", FIRST_USES, str(tmp_path / "backup")]
    assert subprocess.check_output(command, text=True, timeout=60).split() == []
