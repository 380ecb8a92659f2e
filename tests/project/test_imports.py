"""Check that a process imports only the parts of coordlib that it needs, so that short scripts start quickly."""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import get_type_hints

import pytest

import coordlib
from coordlib.api.cluster import features
from coordlib.machine.commands import KeyRole
from coordlib.testing.ports import free_endpoints
from coordlib.wire.keys import Claims, ClusterKeys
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

MODULES_MAX = 120
"""The number of our modules, including the transport's, that this script may load."""

NOT_FOR_A_CLIENT = (
    *("asyncio", "importlib.metadata", "multiprocessing", "sqlite3", "ssl", "subprocess", "tempfile"),
    *("coordlib.api.maps", "coordlib.api.streams", "coordlib.patches", "coordlib.sql", "coordlib.txn"),
    *("coordlib.monitoring", "coordlib.raft.rawnode"),
    *("coordlib.node.etcd_log", "coordlib.node.disk_log", "coordlib.node.member", "coordlib.node.process"),
)


def test_a_client_that_takes_a_lock_loads_only_what_a_lock_needs(tmp_path: Path) -> None:
    members = free_endpoints(["a"])
    command = [sys.executable, "-c", SCRIPT, members["a"], SECRET]
    with coordlib.Cluster("shop", node="a", members=members, secret=SECRET, data_dir=tmp_path, isolation="thread"):
        imported = set(subprocess.check_output(command, text=True, timeout=60).split())
    assert "coordlib.api.locks.lock" in imported
    assert imported.intersection(NOT_FOR_A_CLIENT) == set()
    assert sum(name.startswith("coordlib") for name in imported) <= MODULES_MAX


@pytest.mark.parametrize("module", ["coordlib", "coordlib.ids", "coordlib.cli", "coordlib.node.process.server"])
def test_programs_without_a_cluster_object_do_not_import_the_api(module: str) -> None:
    command = [sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"]
    imported = set(subprocess.check_output(command, text=True, timeout=60).split())
    assert imported.intersection(("coordlib.api", "asyncio")) == set()


def run(program: str, *arguments: object) -> list[str]:
    """Run a program in an interpreter that has loaded no feature yet, and return the words that it prints."""
    return subprocess.check_output([sys.executable, "-c", program, *map(str, arguments)], text=True, timeout=60).split()


FIRST_USES = """
import datetime, sys, threading
import coordlib
from coordlib.system import fork

class Finder:
    def find_spec(self, name, *_):
        is_foreign = name.partition(".")[0] not in {"coordlib", *sys.stdlib_module_names} and "sysconfig" not in name
        if is_foreign or not fork._loading._is_owned() or threading.current_thread() is not threading.main_thread():
            print(name)

class Importing:
    def __enter__(self):
        if fork._loading._is_owned():
            print("importing")
    def __exit__(self, *_):
        pass

with coordlib.local() as cluster:
    sys.meta_path.insert(0, Finder())
    fork.importing = Importing()
    cluster.map("times")["now"] = datetime.datetime.now()
    cluster.map("times", consistency="sequential")["now"]
    with cluster.transaction(), cluster.rlock("door"):
        cluster.stream("visits").append(("Entered", {"id": cluster.ids().mint()}))
    cluster.admin.backup(sys.argv[1])
    for name in coordlib.__all__:
        getattr(coordlib, name)
    for names in coordlib.api.cluster.features.NAMES_BY_MODULE.values():
        getattr(coordlib.api.cluster.features, names[0])
del sys.meta_path[0]
"""


def test_features_are_imported_by_their_user_under_a_lock_that_cannot_deadlock(tmp_path: Path) -> None:
    assert run(FIRST_USES, tmp_path / "backup") == []


MEMBER_AFTER_CLIENT = """
import sys
import coordlib

endpoint, secret, key, directory = sys.argv[1:]
client = coordlib.connect(endpoint, cluster="shop", secret=key)
settings = {"node": "a", "members": {"a": endpoint}, "secret": secret, "data_dir": directory}
with coordlib.Cluster("shop", isolation="thread", **settings), client:
    print(client.counter("visits").add(2))
"""


def test_a_member_permits_the_commands_of_features_that_were_loaded_after_the_client(tmp_path: Path) -> None:
    key = ClusterKeys.from_secrets([SECRET], "shop").epochs[0].make_client_key(Claims("test", KeyRole.CLIENT))
    assert run(MEMBER_AFTER_CLIENT, free_endpoints(["a"])["a"], SECRET, key, tmp_path) == ["2"]


FORK_DURING_IMPORT = """
import os, sys, threading
import coordlib.databases, coordlib.testing

use, module = sys.argv[1:]
is_importing, is_forking = threading.Event(), threading.Event()

class Finder:
    def find_spec(self, name, *_):
        if name == module:
            is_importing.set()
            is_forking.wait()

sys.meta_path.insert(0, Finder())
os.register_at_fork(before=is_forking.set)
user = threading.Thread(target=exec, args=(use, globals()))
user.start()
is_importing.wait()
if os.fork() == 0:
    is_imported = module in sys.modules and not sys.modules[module].__spec__._initializing
    print(is_imported, coordlib.Stream.__name__, flush=True)
    os._exit(0)
os.wait()
user.join()
"""

ENGINE = """
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine
coordlib.databases.{kind}("orders", {create}("postgresql+psycopg:///shop"))
"""


@pytest.mark.parametrize(
    ("use", "module"),
    [
        ("coordlib.Map", "coordlib.machine.maps"),
        ("coordlib.databases.SQLite", "coordlib.databases.sqlite"),
        ("coordlib.testing.given", "coordlib.testing.aggregates"),
        ("coordlib.independent('default')", "coordlib.databases.outside"),
        ("coordlib.defer_until_commit('huey')", "coordlib.integrations.huey"),
        ("coordlib.local()", "coordlib_memory"),
        ("coordlib.local().start()", "cryptography.hazmat.primitives.ciphers"),
        (f"coordlib.connect('tcp://localhost:1', cluster='shop', secret={SECRET!r})", "zmq.sugar"),
        (ENGINE.format(kind="SQLAlchemy", create="create_engine"), "coordlib.databases.postgresql.resource"),
        (ENGINE.format(kind="AsyncSQLAlchemy", create="create_async_engine"), "coordlib.databases.sqlalchemy.bridges"),
    ],
)
def test_a_fork_waits_for_a_feature_that_another_thread_is_importing(use: str, module: str) -> None:
    assert run(FORK_DURING_IMPORT, use, module) == ["True", "Stream"]


POOL_DURING_FORK = """
import os, sys, threading
from coordlib.system import fork
from concurrent.futures import ThreadPoolExecutor

is_importing, is_forking = threading.Event(), threading.Event()

def import_with_a_pool():
    with fork.importing, ThreadPoolExecutor() as pool:
        is_importing.set()
        is_forking.wait()
        pool.submit(print, "submitted")

sys.setswitchinterval(60)  # the other thread runs only once the fork is waiting
os.register_at_fork(before=is_forking.set)
threading.Thread(target=import_with_a_pool).start()
is_importing.wait()
if os.fork() == 0:
    os._exit(0)
os.wait()
"""


def test_a_fork_does_not_block_thread_pools_while_it_waits() -> None:
    assert run(POOL_DURING_FORK) == ["submitted"]


FIRST_USES_IN_CHILD = """
import os, sys
import coordlib
from coordlib.api.cluster import cluster, features

if os.fork() == 0:
    inherited = set(sys.modules)
    for name in coordlib.__all__:
        getattr(coordlib, name)
    for names in features.NAMES_BY_MODULE.values():
        getattr(features, names[0])
    print("new:", *(name for name in sys.modules.keys() - inherited if not name.startswith("coordlib")), flush=True)
    os._exit(0)
os.wait()
"""


def test_a_forked_child_needs_no_module_that_the_application_may_have_been_importing() -> None:
    assert run(FIRST_USES_IN_CHILD) == ["new:"]


INTERRUPTED_IMPORT = """
import coordlib
from coordlib.machine import commands

def interrupt(*_, **__):
    commands.query = query
    raise KeyboardInterrupt

query, commands.query = commands.query, lambda *_, **__: interrupt
try:
    import coordlib.machine.counters
except KeyboardInterrupt:
    with coordlib.local() as cluster:
        print(cluster.counter("visits").add(2))
"""


def test_a_feature_works_after_its_first_import_was_interrupted() -> None:
    assert run(INTERRUPTED_IMPORT) == ["2"]


FROZEN_DURING_IMPORT = """
from datetime import datetime
from freezegun import freeze_time
import coordlib

with coordlib.local() as cluster:
    with freeze_time("2020-01-01"):
        cluster.map("first")
        ids = cluster.ids()
    times = cluster.map("times", value_type=datetime)
    times["launch"] = datetime(2030, 1, 1)
    cluster.map("untyped")["end"] = ids.layout.expires_at
    print(times["launch"].year)
"""


def test_features_that_were_first_used_under_freezegun_use_real_datetimes_afterwards() -> None:
    assert run(FROZEN_DURING_IMPORT) == ["2030"]


@pytest.mark.parametrize(
    ("module", "table"), [(coordlib, coordlib._NAMES_BY_MODULE), (features, features.NAMES_BY_MODULE)]
)
def test_type_checkers_and_bundlers_see_the_names_that_are_imported_on_first_use(
    module: ModuleType, table: dict[str, list[str]]
) -> None:
    (block,) = [node for node in ast.parse(inspect.getsource(module)).body if isinstance(node, ast.If)]
    seen = {node.module: [each.name for each in node.names] for node in block.body if isinstance(node, ast.ImportFrom)}
    assert {path: sorted(names) for path, names in seen.items()} == table


@pytest.mark.parametrize("kind", [coordlib.Cluster, coordlib.AsyncCluster])
def test_the_annotations_of_a_cluster_can_be_evaluated(kind: type) -> None:
    for method in filter(inspect.isfunction, vars(kind).values()):
        get_type_hints(method)
