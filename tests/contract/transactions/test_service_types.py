"""
Tests of typed service calls, in which the caller refers to the service by its class.

mypy also checks these tests, and reports any unused `type: ignore`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, Protocol, assert_type

import msgspec
import pydantic
import pytest

import coordlib
from coordlib.errors import FlavourError, ServiceError, UsageError, ValueUnreadable

pytestmark = pytest.mark.threads_only("a service class is either sync or async, so asyncio has its own test")


@dataclass(frozen=True)
class Line:
    sku: str
    count: int = 1


class Customer(pydantic.BaseModel):
    name: str


class Receipt(msgspec.Struct):
    customer: str
    skus: set[str]


class Till:
    def sell(self, customer: Customer, *lines: Line, **extras: Line) -> Receipt:
        return Receipt(customer.name, {line.sku for line in (*lines, *extras.values())})

    def call(self, line: Line | None = None) -> list[Line]:
        return [line or Line("default")]

    @staticmethod
    def double(line: Line) -> Line:
        return Line(line.sku, 2 * line.count)


class AsyncTill(Protocol):
    async def double(self, line: Line) -> Line: ...


ADA = Customer(name="ada")


def test_arguments_and_results_keep_their_classes(cluster: coordlib.Cluster) -> None:
    cluster.participant("till")(Till())
    cluster.host_services()
    till = cluster.service(Till)
    assert assert_type(till.sell(ADA, Line("a"), Line("b"), gift=Line("c")), Receipt).skus == {"a", "b", "c"}
    assert (till.call(), till.call(line=Line("a"))) == ([Line("default")], [Line("a")])
    with cluster.transaction() as tx:
        assert assert_type(tx.service(Till).double(Line("a")), Line) == Line("a", 2)
    assert assert_type(cluster.service("till").call(AsyncTill.double, Line("a")), Line) == Line("a", 2)
    with pytest.raises(FlavourError, match=r"call\(AsyncTill.double"):
        cluster.service(AsyncTill, name="till").double  # noqa: B018


def test_tasks_call_a_service_through_its_class() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            cluster.participant("till")(Till())
            await cluster.host_services()
            till = cluster.service(AsyncTill, name="till")
            assert assert_type(await till.double(Line("a")), Line) == Line("a", 2)
            async with cluster.transaction() as tx:
                assert await tx.service(AsyncTill, name="till").double(Line("a")) == Line("a", 2)
            assert assert_type(await cluster.service("till").call(Till.call, Line("a")), list[Line]) == [Line("a")]
            with pytest.raises(UsageError):
                await cluster.service("till").call(Till.call, "a")  # type: ignore[call-overload]
            with pytest.raises(FlavourError, match=r"await cluster.service\('till'\).call\(Till.sell"):
                cluster.service(Till).sell(ADA)

    asyncio.run(main())


def test_an_invalid_call_is_refused_before_it_is_sent(cluster: coordlib.Cluster) -> None:
    till = cluster.service(Till)
    with pytest.raises(UsageError, match="argument line cannot be stored: it must be Line"):
        till.double(ADA)  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="missing a required argument: 'customer'"):
        till.sell()  # type: ignore[call-arg]
    with pytest.raises(AttributeError, match="steal"):
        till.steal()  # type: ignore[attr-defined]


def test_each_side_converts_by_its_own_annotations(cluster: coordlib.Cluster) -> None:
    class Other(Protocol):
        def double(self, line: Any) -> Customer: ...

    cluster.participant("till")(Till())
    cluster.host_services()
    assert cluster.service("till").double({"sku": "a", "new": None}) == {"sku": "a", "count": 2}
    with pytest.raises(ServiceError, match=r"not called: argument line.sku does not fit"):
        cluster.service("till").double({"sku": 1})
    with pytest.raises(ValueUnreadable, match="has run"):
        cluster.service(Other, name="till").double({"sku": "a"})


def test_an_annotation_that_cannot_be_resolved_is_refused(cluster: coordlib.Cluster) -> None:
    """If the annotation were ignored, the method would receive a dict instead of an instance of the annotated class."""

    @cluster.participant("hidden")
    class Hidden:
        def take(self, other: Hidden) -> None: ...

    cluster.host_services()
    with pytest.raises(ServiceError, match="'Hidden' is not defined"):
        cluster.service("hidden").take({})


def test_a_decorated_class_knows_the_name_of_its_service(cluster: coordlib.Cluster) -> None:
    @cluster.participant("first")
    class Checkout(Till): ...

    cluster.host_services()
    assert cluster.service(Checkout).call() == [Line("default")]
    cluster.participant("second")(Checkout)
    with pytest.raises(UsageError, match="give name="):
        cluster.service(Checkout)
