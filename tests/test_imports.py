"""A short script spends most of its time on imports. It must not load what it does not use."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import coordlib
from coordlib.testing.ports import free_endpoints
from tests.clusters import SECRET

SCRIPT = """
import sys
import cbor2, zmq
before = set(sys.modules)
import coordlib
with coordlib.connect(cluster="shop", endpoints=[sys.argv[1]], secret=sys.argv[2]) as cluster, cluster.lock("door"):
    pass
print(*sys.modules.keys() - before)
"""

NOT_FOR_A_LOCK = (
    *(
        "decimal",
        "importlib.metadata",
        "multiprocessing",
        "sqlite3",
        "uuid",
    ),
    *("coordlib.api.core.values", "coordlib.api.maps", "coordlib.api.streams", "coordlib.api.transactions"),
    *("coordlib.node.etcd", "coordlib.node.log", "coordlib.node.member", "coordlib.node.process"),
    *("coordlib.ids", "coordlib.monitoring", "coordlib.raft.rawnode", "coordlib.storage", "coordlib.txn"),
)


def test_a_client_that_takes_a_lock_imports_no_member_and_no_other_feature(tmp_path: Path) -> None:
    members = free_endpoints(["a"])
    command = [sys.executable, "-c", SCRIPT, members["a"], SECRET]
    with coordlib.Cluster(
        "shop", node="a", members=members, secret=SECRET, data_dir=tmp_path, isolation="thread"
    ):
        imported = set(subprocess.check_output(command, text=True, timeout=60).split())
    assert "coordlib.api.locks.lock" in imported
    assert imported.intersection(NOT_FOR_A_LOCK) == set()


FIRST_USES = """
import datetime, sys
import coordlib
from coordlib import fork

class Finder:
    def find_spec(self, name, *_):
        if not fork.importing._is_owned():
            print(name)

with coordlib.local() as cluster:
    sys.meta_path.insert(0, Finder())
    cluster.map("times")["now"] = datetime.datetime.now()
    cluster.backup(sys.argv[1])
    del sys.meta_path[0]
"""


def test_a_fork_waits_for_the_imports_of_a_first_use(tmp_path: Path) -> None:
    """A child that is forked during the import of another thread would wait for ever when it needs the module."""
    command = [sys.executable, "-c", FIRST_USES, str(tmp_path / "backup")]
    assert subprocess.check_output(command, text=True, timeout=60).split() == []
