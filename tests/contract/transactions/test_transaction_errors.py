"""Check that transaction errors explain what happened and what to do about it."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any, assert_type

import pytest

import coordlib
from coordlib.contrib.web import expecting
from coordlib.errors import ServiceUnreachable, TransactionAborted, UsageError
from tests.support.resources import Store

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


@pytest.mark.parametrize("wrong", ["postgresql://shop", object(), None])
def test_only_resources_can_be_enlisted(cluster: coordlib.Cluster, wrong: Any) -> None:
    with pytest.raises(UsageError, match=r"is not a resource: use a class from coordlib\.databases"):
        cluster.resource(wrong)
    with cluster.transaction() as tx:
        with pytest.raises(UsageError, match=r"given to cluster\.resource.*connection as `using`"):
            tx.enlist(wrong)
        cluster.map("stock")["sku-1"] = 1
    assert cluster.map("stock")["sku-1"] == 1


@pytest.mark.slow
def test_a_look_alike_of_a_resource_or_branch_is_told_its_base_class(cluster: coordlib.Cluster) -> None:
    """mypy reports unused `type: ignore` comments, so this also checks that type checkers reject these calls."""
    store = cluster.resource(Store("orders"))
    alike = SimpleNamespace(name="alike", tag=b"alike", begin=store.begin, prepared=store.prepared, finish=store.finish)

    class BeginsLookAlikes(Store):
        def begin(self, gtid: bytes, bqual: bytes, remaining_s: Any) -> Any:
            return SimpleNamespace(resource=self, bqual=bqual, connection=[])

    unfinished = cluster.resource(BeginsLookAlikes("stock"))
    with pytest.raises(UsageError, match=r"derive your own from coordlib\.databases\.Resource"):
        cluster.resource(alike)  # type: ignore[type-var]
    with cluster.transaction() as tx:
        with pytest.raises(UsageError, match=r"or a coordlib\.databases\.Branch"):
            tx.enlist(alike)  # type: ignore[call-overload]
        with pytest.raises(UsageError, match=r"derive it from coordlib\.databases\.Branch"):
            tx.enlist(unfinished)
        assert_type(tx.enlist(store), list[str]).append("o-1")
    assert store.rows == ["o-1"]


def test_using_an_ended_transaction_names_its_outcome(cluster: coordlib.Cluster) -> None:
    with cluster.transaction() as committed:
        cluster.map("stock")["sku-1"] = 1
    with pytest.raises(RuntimeError), cluster.transaction() as rolled_back:
        raise RuntimeError
    for tx, how in ((committed, "committed"), (rolled_back, "rolled back")):
        with pytest.raises(UsageError, match=rf"has ended \({how}\): begin another one"):
            tx.doom()


def test_outcome_explains_how_to_convert_a_hex_gtid(cluster: coordlib.Cluster) -> None:
    """Log messages show a gtid as 32 hex digits, but `outcome()` takes bytes."""
    text: Any = "00" * 16
    with pytest.raises(UsageError, match=rf"got '{text}'.*{re.escape('bytes.fromhex()')}"):
        cluster.outcome(text)


def test_a_prepare_result_of_the_wrong_type_counts_as_a_no_vote(cluster: coordlib.Cluster) -> None:
    aborted: list[object] = []

    class Inventory:
        def reserve(self) -> None:
            with cluster.transaction() as tx:
                tx.notes["wanted"] = 1

        def prepare(self, tx: Any) -> Any:
            return "one"

        def restore(self, redo: bytes) -> None: ...

        def commit(self, redo: bytes) -> None: ...

        def abort(self, redo: bytes) -> None:
            aborted.append(redo)

    cluster.participant("inventory")(Inventory())
    cluster.host_services()
    with (
        pytest.raises(TransactionAborted, match=r"prepare\(\) of service 'inventory' returned a str: return bytes"),
        cluster.transaction(),
    ):
        cluster.service("inventory").reserve()
        cluster.map("orders")["o-1"] = "placed"
    assert aborted == ["one"]
    assert "o-1" not in cluster.map("orders")


@pytest.mark.usefixtures("no_wait_for_hosts")
def test_a_call_to_a_service_without_a_host_has_no_effect(cluster: coordlib.Cluster) -> None:
    with pytest.raises(ServiceUnreachable, match=r"no reachable process hosts service 'billing'.* nothing was done"):
        cluster.service("billing").charge()
    with cluster.transaction():
        with pytest.raises(ServiceUnreachable, match="nothing was done"), expecting(ServiceUnreachable):
            cluster.service("billing").charge()
        cluster.map("orders")["o-1"] = "placed"
    assert cluster.map("orders")["o-1"] == "placed"
