"""Correct uses, which type checkers must accept. This code never runs."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal, Optional, assert_never, assert_type
from wsgiref.types import WSGIApplication

import httpx
from fastapi import FastAPI
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

import coordlib
from coordlib import ABSENT, AsyncCluster, Change, Cluster, Delete, Equals, GrantState, Map, Put, testing, types
from coordlib.contrib import django, requests, web
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.databases import AsyncSQLAlchemy, PostgreSQL, SQLAlchemy


@dataclass
class Order:
    quantity: int


def settings() -> None:
    with Cluster("shop", reads="quorum", isolation="thread") as cluster:
        assert_type(cluster, Cluster)
    assert_type(coordlib.connect(), Cluster)
    assert_type(coordlib.connect_async(), AsyncCluster)


def states(cluster: Cluster, grant: coordlib.Grant, tx: coordlib.Transaction) -> None:
    if grant.state == "held" or grant.state == GrantState.SUSPENDED:
        return
    if cluster.lock("door").info().state in ("free", "delayed"):
        return
    if tx.state == "active" or cluster.outcome(tx.gtid) == "committed":
        return


def aliases(cluster: Cluster, propagation: types.Propagation, resolve: types.ResolveStrategy) -> types.Outcome:
    cluster.map("stock", consistency="eventual", resolve=resolve)
    return cluster.outcome(cluster.transaction(propagation=propagation).gtid)


def any_consistency(cluster: Cluster, consistency: types.Consistency) -> int:
    return cluster.map("stock", value_type=int, consistency=consistency)["apples"]


def exhaustive_match(grant: coordlib.Grant) -> bool:
    match state := grant.state:
        case "held" | GrantState.SUSPENDED:
            return True
        case "lost" | "released":
            return False
        case _:
            assert_never(state)


def locks(cluster: Cluster, stock: Map[str, int]) -> None:
    with cluster.semaphore("door", 2, ttl=5, on_lost=lambda lost: lost.token) as grant, django.lock("gate", timeout=1):
        stock.put("apples", 5, guard=grant)


def decorators(cluster: Cluster) -> None:
    @cluster.locked("door", if_held="skip")
    def count() -> int:
        return 1

    @cluster.transactional(retries=3, propagation="requires_new")
    def reserve(quantity: int) -> Order:
        return Order(quantity)

    assert_type(count(), int | None)
    assert_type(reserve(1), Order)


def unique_ids(cluster: Cluster) -> int:
    django.id_default("orders")
    django.id_default("orders", time_bits=41, sequence_bits=12, worker_bits=10, on_overflow="wait")
    return cluster.ids().mint()


def databases(cluster: Cluster, tx: coordlib.Transaction, engine: Engine) -> None:
    assert_type(tx.enlist(cluster.resource(SQLAlchemy("shop", engine, has_markers=False))), Session)
    tx.enlist(PostgreSQL("shop", host="db")).execute("SELECT 1")


def is_not_absent(change: Change[str, int]) -> int:
    return change.value if change.value is not coordlib.ABSENT else 0


def is_absent(version: types.Version[int]) -> int:
    return 0 if version.value is ABSENT else version.value


def absent_is_false(change: Change[str, Order]) -> int:
    return change.value.quantity if change.value else 0


def classes_as_value_types(cluster: Cluster) -> None:
    assert_type(cluster.map("any"), Map[Any, Any])
    assert_type(cluster.map("orders", value_type=Order).get("o-1"), Order | None)
    assert_type(cluster.map("sizes", value_type=list[int])["a"], list[int])
    assert_type(cluster.map("sizes", value_type=dict[str, int | None])["a"], dict[str, int | None])
    assert_type(cluster.map("sizes", value_type=tuple[int, ...])["a"], tuple[int, ...])


def unions_as_value_types(cluster: Cluster, tx: coordlib.Transaction) -> None:
    assert_type(cluster.map("stock", value_type=int | None)["a"], int | None)
    assert_type(tx.map("stock", value_type=int | None)["a"], int | None)
    assert_type(cluster.map("stock", value_type=int | str, consistency="sequential")["a"], int | str)
    assert_type(cluster.map("stock", value_type=int | None, consistency="eventual")["a"], int | None)


def special_forms_as_value_types(cluster: Cluster) -> None:
    assert_type(cluster.map("stock", value_type=Optional[int])["a"], int | None)  # noqa: UP045
    assert_type(cluster.map("switches", value_type=Literal["on", "off"])["a"], Literal["on", "off"])
    assert_type(cluster.map("stock", value_type=Annotated[int, "pieces"])["a"], int)


def annotated_map(cluster: Cluster) -> Map[str, int | None]:
    return cluster.map("stock", value_type=int | None)


def updates(stock: Map[str, int | None], counts: dict[str, int], grant: coordlib.Grant) -> None:
    stock.update(counts, guard=grant, ttl=0.5)
    stock.update(counts.items())
    stock.update([("apples", None)], pears=1)
    stock.update(stock)


def values_that_need_context(switches: Map[str | int, Literal["on", "off"]], sizes: Map[str, list[float]]) -> None:
    switches.update({"light": "on"})
    switches.update([("light", "on")])
    sizes.update({"a": [1], "b": []})
    Put(switches, "light", "on")
    Put(sizes, "a", [1])
    Equals(sizes, "a", [])


def waits(stock: Map[str, int]) -> int:
    stock.wait_for("apples", ABSENT)
    return stock.wait_for("apples", lambda count: count > 0)


def batches(cluster: Cluster, stock: Map[str, int], orders: Map[int, Order]) -> None:
    writes: list[Put | Delete] = [Put(stock, "apples", 4), Put(orders, 1, Order(1)), Delete(stock, "pears")]
    cluster.compare(Equals(stock, "apples", 5), Equals(orders, 1, ABSENT)).then(*writes).commit()


def list_of_writes(cluster: Cluster, stock: Map[str, int], orders: Map[int, Order]) -> None:
    writes = [Put(stock, "apples", 4), Put(orders, 1, Order(1))]
    cluster.compare().then(*writes).commit()


def eventual_maps(cluster: Cluster) -> None:
    cluster.map("tags", value_type=str, consistency="eventual", resolve="set").add("a", "new")
    assert_type(cluster.map("scores", value_type=int, consistency="eventual", resolve="max")["a"], int)


def elections(cluster: Cluster) -> str:
    return leader.owner if (leader := cluster.election("scheduler").leader()) else ""


def events(cluster: Cluster) -> list[str]:
    cluster.stream("order-1").append(("Paid", {}), expected=coordlib.NO_STREAM)
    return [event.type for event in cluster.events(types=[Order, "Paid"])]


def middlewares(app: WSGIApplication, cluster: Cluster) -> WSGIApplication:
    FastAPI().add_middleware(web.ASGIMiddleware, cluster=cluster, paths=["POST /orders"])
    return web.WSGIMiddleware(app, cluster)


def http_clients() -> None:
    httpx.Client(transport=Transport("http://inventory"))
    httpx.AsyncClient(transport=AsyncTransport(["http://inventory"]))
    requests.Adapter("http://inventory", max_retries=3, pool_maxsize=20)


def error_attributes(error: coordlib.CoordError) -> None:
    if isinstance(error, coordlib.TransactionAborted) and error.reason == "deadline":
        assert_type(error.gtid, bytes)
    if isinstance(error, coordlib.RevisionCompacted):
        assert_type(error.oldest, int)
    if error.code == "no-quorum":
        return


def missing_vote(error: coordlib.VoteMissing) -> bytes:
    return error.gtid


def simulations() -> None:
    testing.Simulation(faults=list(testing.FAULT_KINDS))
    testing.simulate(lambda simulation: None, members=5, faults=["kill_leader"], reads="quorum")


async def asyncio_twins(cluster: AsyncCluster, engine: AsyncEngine) -> None:
    async with cluster.lock("door") as grant, cluster.transaction(propagation="join") as tx:
        assert_type(await tx.enlist(AsyncSQLAlchemy("shop", engine, idle_max=2)), AsyncSession)
        await cluster.map("stock", value_type=int | None).update({"apples": None}, guard=grant)
