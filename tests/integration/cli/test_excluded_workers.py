"""
Repair a cluster whose members have diverged through the fault in 0.4.0, which made ids repeat after `exclude()`.

The tests follow the procedure in CHANGELOG.md, and run its scripts.
"""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from coordlib import Cluster
from coordlib.api.base import ask_gen
from coordlib.errors import ConditionFailed
from coordlib.ids import DEFAULT, inspect
from coordlib.machine.id_workers import GeneratorState, WorkerRecord
from coordlib.machine.ids import IdWindows
from coordlib.node.member.continuation import Continuation
from coordlib.wire.messages import RequestKind
from tests.support.command_line import CommandLine, Members, start_members
from tests.support.harnesses.machine import LAYOUT
from tests.support.programs import ROOT, until

NAMES = ["a", "b", "c"]
PAGE = (ROOT / "CHANGELOG.md").read_text("utf-8")
LIST_EXCLUSIONS, NEWEST_ID_TIME = re.findall(r"^python - [^\n]*<<'END'\n(.*?)^END$", PAGE, re.M | re.S)


def run_script(script: str, *arguments: object) -> str:
    """Run a script of the page, and return its output. It runs in this process, so that `fault_of_0_4_0` applies."""
    with patch.object(sys, "argv", ["-", *map(str, arguments)]), redirect_stdout(io.StringIO()) as output:
        exec(script, {"__name__": "__main__"})
    return output.getvalue().strip()


@contextmanager
def fault_of_0_4_0() -> Iterator[None]:
    """Index excluded workers when they are returned, and choose the next worker by counting the index."""
    put = IdWindows._store_worker

    def put_and_index(ids: IdWindows, name: bytes, worker: int, held: WorkerRecord) -> None:
        put(ids, name, worker, held)
        ids._generators[name].free_at[worker] = held.free_at

    def count_workers(generator: GeneratorState) -> int:
        return generator.exclusion.allowed_worker(len(generator.free_at))

    with (
        patch.object(IdWindows, "_store_worker", put_and_index),
        patch.object(GeneratorState, "unused_worker", count_workers),
        patch.object(Continuation, "append_if_due", return_value=True),  # 0.4.0 did not pool the workers
    ):
        yield


def send(cluster: Cluster, command: bytes) -> list[Any]:
    """Send a command directly, because a generator needs minutes to reach its longest window."""
    node = cluster.ids("invoices")._node
    return node.run(ask_gen(node, RequestKind.COMMAND, command))


def is_accepted(call: Callable[[], object]) -> bool:
    try:
        call()
    except ConditionFailed:
        return False
    return True


def transfer(cluster: Cluster, name: str) -> None:
    """Make the member `name` the leader, as soon as it has caught up."""
    until(lambda: is_accepted(lambda: cluster.admin.transfer_leadership(name)))


def diverge(members: Members) -> int:
    """Make `b` grant windows far ahead of the clock, of which `a` knows nothing, and return their highest id."""
    cluster = members.clusters["a"]
    transfer(cluster, "a")
    worker, lease, _, end, _, _ = send(cluster, IdWindows.lease.encode(b"invoices", LAYOUT, 1))
    until(lambda: is_accepted(lambda: cluster.ids("invoices").exclude(workers=range(32))))  # once the window has ended
    send(cluster, IdWindows.return_.encode(b"invoices", worker, lease, end))
    longest = IdWindows.lease.encode(b"invoices", LAYOUT, 600_000)
    assert send(cluster, longest)[0] == 33
    for _ in range(12):  # enough for a snapshot
        cluster.map("data")["blob"] = bytes(900_000)
    until(lambda: any((members.directory / "b").rglob("*.snap")))
    members.close("b")
    members.start(["b"])
    transfer(cluster, "b")
    for _ in range(6):
        worker, _, _, end, _, _ = send(cluster, longest)
        assert worker == 33
    transfer(cluster, "a")
    return DEFAULT.compose(end - 1, DEFAULT.sequences - 1, worker)


def test_a_cluster_that_has_excluded_no_worker_is_not_affected(tmp_path: Path) -> None:
    with Members(["a"], tmp_path, shards=2).make("a") as cluster:
        cluster.ids("invoices").exclude(up_to=1000)
        cluster.admin.backup(tmp_path / "before")
        cluster.ids("invoices").exclude(workers=[1])
        cluster.admin.backup(tmp_path / "after")
    assert run_script(LIST_EXCLUSIONS, tmp_path / "before") == "not affected"
    assert run_script(LIST_EXCLUSIONS, tmp_path / "after") == "affected: ['invoices']"
    assert datetime.fromisoformat(run_script(NEWEST_ID_TIME, tmp_path / "a/shard-0-of-2", "shop", "a"))


@pytest.mark.slow
def test_no_id_of_a_diverged_cluster_repeats_after_the_procedure(cli: CommandLine, tmp_path: Path) -> None:
    backup = tmp_path / "shop.backup"
    with fault_of_0_4_0():
        old = start_members(NAMES, tmp_path / "old")
        try:
            highest_id = diverge(old)
            old.clusters["a"].admin.backup(backup)
        finally:
            old.discard()
        assert run_script(LIST_EXCLUSIONS, backup) == "affected: ['invoices']"
        member_times = [run_script(NEWEST_ID_TIME, old.directory / name, "shop", name) for name in NAMES]

    def mint_after_restore(directory: str, options: str) -> int:
        new = Members(["a"], tmp_path / directory)
        cli.use(new, "a")
        cli(f"restore {backup} --original-is-stopped --timeout 0.1 {options}")
        with new.make("a") as cluster:
            cluster.ids("invoices").exclude(workers=range(32))
            assert len(cluster.map("data")["blob"]) == 900_000
            minted = [int(cli("ids mint --name invoices")) for _ in range(3)]
        assert len({inspect(number).worker for number in minted} - set(range(32))) == 3
        return min(minted)

    assert mint_after_restore("control", "") < highest_id
    assert mint_after_restore("from-members", f"--not-before {max(member_times)}") > highest_id
    assert mint_after_restore("from-data", f"--not-before {inspect(highest_id).time.isoformat()}") > highest_id
