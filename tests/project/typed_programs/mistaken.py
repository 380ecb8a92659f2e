"""Mistakes that type checkers must report. Each `type: ignore` marks one. This code never runs."""

from typing import Literal
from wsgiref.types import WSGIApplication

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine

import coordlib
from coordlib import AsyncCluster, Cluster, Map, errors, ids, testing
from coordlib.contrib import django, httpx, requests, web
from coordlib.databases import AsyncSQLAlchemy, Django, PostgreSQL, SQLAlchemy, SQLite


def names() -> object:
    from coordlib.databases import Postgres  # type: ignore[attr-defined]
    from coordlib.ids import Layuot  # type: ignore[attr-defined]
    from coordlib.testing import Simulator  # type: ignore[attr-defined]

    coordlib.Clustr("shop")  # type: ignore[attr-defined]
    return Postgres, Layuot, Simulator


def settings(cluster: Cluster) -> None:
    Cluster("shop", reads="qourum")  # type: ignore[arg-type]
    AsyncCluster("shop", isolation="threads")  # type: ignore[arg-type]
    Cluster("shop", datadir="data")  # type: ignore[call-arg]
    coordlib.connect(session_ttl="10")  # type: ignore[arg-type]
    if cluster.admin.members.list()[0].state == "votor":  # type: ignore[comparison-overlap]
        return


def locks(cluster: Cluster, grant: coordlib.Grant) -> None:
    lock = cluster.lock("door")
    cluster.rlock("door", timout=1)  # type: ignore[call-arg]
    django.lock("door", timout=1)  # type: ignore[call-arg]
    django.lock("door", ttl="5")  # type: ignore[arg-type]
    cluster.locked("door", if_held="ignore")  # type: ignore[call-overload]
    cluster.lock("door", on_lost=lambda: None)  # type: ignore[arg-type, misc]
    cluster.map("doors").put("front", 1, guard=lock)  # type: ignore[arg-type]
    with cluster.try_lock("door") as attempt:
        attempt.ensure_held()  # type: ignore[union-attr]
    with cluster.rwlock("door"):  # type: ignore[attr-defined]
        pass
    if grant.state == "hold":  # type: ignore[comparison-overlap]
        return
    if lock.info().state == "held":  # type: ignore[comparison-overlap]
        return
    if lock.contenders()[0].state == "free":  # type: ignore[comparison-overlap]
        return


def unique_ids(cluster: Cluster) -> None:
    cluster.ids(layout="snowflake")  # type: ignore[arg-type]
    ids.from_base62(cluster.ids().mint())  # type: ignore[arg-type]
    ids.Layout(time_bits=41, sequence_bits=12, worker_bits=10, on_overflow="block")  # type: ignore[arg-type]
    django.id_default("orders", time_bits=41, sequence_bits=12, workers_bits=10)  # type: ignore[call-arg]
    django.id_default("orders", time_bits=41, sequence_bits=12, worker_bits=10, on_overflow="block")  # type: ignore[arg-type]


def transactions(cluster: Cluster, tx: coordlib.Transaction, engine: Engine) -> None:
    @cluster.transactional(retries=3)
    def reserve(quantity: int) -> None: ...

    reserve("1")  # type: ignore[arg-type]
    cluster.transaction(propagation="require_new")  # type: ignore[arg-type]
    cluster.transactional(propagation="nested")  # type: ignore[call-overload]
    cluster.transaction(readonly=True)  # type: ignore[call-arg]
    cluster.transaction(retries=3)  # type: ignore[call-arg]
    cluster.outcome(tx.gtid.hex())  # type: ignore[arg-type]
    tx.enlist(engine)  # type: ignore[call-overload]
    tx.on_commit(reserve)  # type: ignore[arg-type]
    if cluster.outcome(tx.gtid) == "commited":  # type: ignore[comparison-overlap]
        return
    if tx.state == "running":  # type: ignore[comparison-overlap]
        return


def databases(cluster: Cluster, engine: Engine, async_engine: AsyncEngine) -> None:
    cluster.resource(engine)  # type: ignore[type-var]
    SQLAlchemy("shop", async_engine)  # type: ignore[arg-type]
    SQLAlchemy("shop", engine, durable=False)  # type: ignore[call-arg]
    AsyncSQLAlchemy("shop", async_engine, has_markers=False)  # type: ignore[call-arg]
    Django(using="default")  # type: ignore[call-arg]
    SQLite("shop")  # type: ignore[call-arg]
    PostgreSQL("shop", connections_max="5")  # type: ignore[arg-type]


def maps(cluster: Cluster, stock: Map[str, int], change: coordlib.Change[str, int]) -> None:
    stock["apples"] = "5"  # type: ignore[assignment]
    stock.update({"apples": "5"})  # type: ignore[dict-item]
    stock.update([("apples", "5")])  # type: ignore[list-item]
    stock.update(apples="5")  # type: ignore[call-overload]
    stock.update({1: 5})  # type: ignore[dict-item]
    stock.items(prefx="a")  # type: ignore[call-arg]
    stock.put("apples", change.value)  # type: ignore[arg-type]
    cluster.map("stock", consistency="strong")  # type: ignore[call-overload]
    cluster.map("stock", consistency="eventual", resolve="maximum")  # type: ignore[call-overload]
    cluster.map("stock", resolve="max")  # type: ignore[call-overload]
    cluster.map("stock", value_type=5)  # type: ignore[call-overload]
    cluster.map("stock", value_type=list[int]).put("apples", ["5"])  # type: ignore[list-item]
    optional = cluster.map("stock", value_type=int | None)
    optional.put("apples", "5")  # type: ignore[arg-type]
    switches = cluster.map("switches", value_type=Literal["on", "off"])
    switches.put("light", "of")  # type: ignore[arg-type]
    eventual = cluster.map("stock", value_type=int, consistency="eventual")
    eventual.update({"apples": "5"})  # type: ignore[dict-item]
    eventual.setdefault("apples", "5")  # type: ignore[arg-type]


def elections(cluster: Cluster, stock: Map[str, int]) -> str:
    election = cluster.election("scheduler")
    stock.put("apples", 5, guard=election.grant)  # type: ignore[arg-type]
    return election.leader().owner  # type: ignore[union-attr]


def events(cluster: Cluster, event: coordlib.Event) -> object:
    cluster.stream("order-1").append(("Paid", {}), expected="any")  # type: ignore[arg-type]
    cluster.stream("order-1").append(("Paid", {}), expected_version=1)  # type: ignore[call-arg]
    cluster.aggregates(dict)  # type: ignore[type-var]
    cluster.subscribe(types=coordlib.Event)  # type: ignore[arg-type]
    return event.payload  # type: ignore[attr-defined]


def web_services(app: WSGIApplication, cluster: Cluster, async_cluster: AsyncCluster) -> None:
    web.WSGIMiddleware(app, async_cluster)  # type: ignore[arg-type]
    web.ASGIMiddleware(app, cluster)  # type: ignore[arg-type]
    web.WSGIMiddleware(app, cluster, path=["/orders"])  # type: ignore[call-arg]
    httpx.Transport()  # type: ignore[call-arg]
    requests.Adapter("http://inventory", retries=3)  # type: ignore[call-arg]


def error_attributes(error: coordlib.TransactionAborted, conflict: errors.VersionConflict) -> None:
    str(error.raeson)  # type: ignore[attr-defined]
    str(conflict.reason)  # type: ignore[attr-defined]
    len(conflict.version)  # type: ignore[arg-type]
    error.gtid.startswith("00")  # type: ignore[arg-type]
    if error.reason == "dedline":  # type: ignore[comparison-overlap]
        return


def simulations() -> None:
    testing.Simulation(reads="qourum")  # type: ignore[arg-type]
    testing.Simulation(faults="al")  # type: ignore[arg-type]
    testing.Simulation(faults=["kill_leeder"])  # type: ignore[list-item]
    testing.simulate(lambda simulation: None, member=5)  # type: ignore[call-arg]


async def asyncio_twins(cluster: AsyncCluster, tx: coordlib.AsyncTransaction, engine: AsyncEngine) -> None:
    stock = cluster.map("stock", value_type=int)
    stock.put("apples", 5)  # type: ignore[unused-coroutine]
    cluster.lock("door").acquire()  # type: ignore[unused-coroutine]
    ids.to_hex(cluster.ids().mint())  # type: ignore[arg-type]
    stock["apples"] = 5  # type: ignore[index]
    await stock.update({"apples": "5"})  # type: ignore[dict-item]
    await tx.enlist(engine)  # type: ignore[call-overload]
    await cluster.lock("door")  # type: ignore[misc]
    cluster.transaction(propagation="require_new")  # type: ignore[arg-type]
    cluster.map("stock", consistency="eventual", resolve="maximum")  # type: ignore[call-overload]
    with cluster.lock("door"):  # type: ignore[attr-defined]
        pass
    with cluster.transaction():  # type: ignore[attr-defined]
        pass
    if await cluster.outcome(tx.gtid) == "commited":  # type: ignore[comparison-overlap]
        return
