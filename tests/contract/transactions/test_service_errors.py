"""
Check how a service's exceptions reach the caller.

An exception that the service has declared is raised with its original class. Any other becomes a `ServiceError`.
"""

from __future__ import annotations

import logging
import pickle
import threading
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Protocol, Self

import pytest

import coordlib
from coordlib.errors import IndeterminateError, NoQuorum, ServiceError, TransactionAborted, UsageError

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


class OutOfStock(LookupError):
    """An exception that cannot be rebuilt by passing its `args` to its constructor."""

    def __init__(self, item: str, *, missing: int) -> None:
        super().__init__(f"{missing} {item} are missing")
        self.item, self.missing = item, missing


class Discontinued(OutOfStock):
    pass


@dataclass(slots=True)
class TooExpensive(Exception):
    price: Decimal


class Awkward(Exception):
    """An exception that the caller cannot rebuild, because its `__new__` has a required argument."""

    def __new__(cls, *, code: int) -> Self:
        return super().__new__(cls)

    def __init__(self, *, code: int) -> None:
        super().__init__(code)


class Stock:
    error: Exception

    @coordlib.raises(OutOfStock, TooExpensive)
    @coordlib.raises(ValueError, OSError, Awkward)
    def reserve(self) -> None:
        self._look_up_item()

    def count(self) -> None:
        self._look_up_item()

    def _look_up_item(self) -> None:
        raise self.error


@pytest.fixture
def stock(cluster: coordlib.Cluster) -> Stock:
    """Host and return a `Stock` service, whose methods raise the exception in its `error` attribute."""
    hosted = Stock()
    hosted.error = OutOfStock("pears", missing=2)
    cluster.participant("stock")(hosted)
    cluster.host_services()
    return hosted


def error_of(cluster: coordlib.Cluster, method: Any) -> Any:
    with pytest.raises(Exception) as caught:
        cluster.service("stock").call(method)
    return caught.value


@pytest.mark.usefixtures("stock")
def test_a_declared_exception_is_caught_by_its_class_and_only_noted_by_its_host(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "coordlib")
    service, orders = cluster.service("stock"), cluster.map("orders")
    alone = error_of(cluster, Stock.reserve)
    assert (type(alone), str(alone)) == (OutOfStock, "2 pears are missing")
    assert (alone.item, alone.missing) == ("pears", 2)
    assert isinstance(alone.__cause__, IndeterminateError)
    with pytest.raises(OutOfStock), cluster.transaction():
        orders["o-1"] = "pears"
        service.call(Stock.reserve)
    with pytest.raises(TransactionAborted), cluster.transaction(), suppress(OutOfStock):
        orders["o-2"] = "pears"
        service.call(Stock.reserve)
    with pytest.raises(TransactionAborted), cluster.transaction(), suppress(OutOfStock):
        service.call(Stock.reserve)  # the only participant
    assert len(orders) == 0
    noted = [record for record in caplog.records if record.message.startswith("stock.reserve raised OutOfStock")]
    assert [(record.levelname, record.exc_info) for record in noted] == [("INFO", None)] * 4


@pytest.mark.usefixtures("stock")
@pytest.mark.parametrize("method", [Stock.count, "reserve"], ids=["not declared", "called by name"])
def test_an_undeclared_exception_is_a_service_error_that_reflects_the_outcome(
    cluster: coordlib.Cluster, method: Any
) -> None:
    alone = error_of(cluster, method)
    with pytest.raises(ServiceError) as caught, cluster.transaction() as tx:
        cluster.service("stock").call(method)
    inside = pickle.loads(pickle.dumps(caught.value))
    assert isinstance(alone, IndeterminateError) and not isinstance(alone, TransactionAborted)
    assert isinstance(inside, TransactionAborted) and not isinstance(inside, IndeterminateError)
    assert (inside.reason, inside.gtid) == ("vote-no", tx.gtid)
    for error in (alone, inside):
        assert isinstance(error, ServiceError) and not isinstance(error, LookupError)
        assert "raised OutOfStock: 2 pears are missing" in str(error)
        assert error.type_name == "OutOfStock"


@pytest.mark.threads_only("the methods are plain functions")
@pytest.mark.usefixtures("stock")
def test_a_caller_may_have_its_own_protocol_and_its_own_copy_of_the_class(cluster: coordlib.Cluster) -> None:
    class OutOfStock(Exception):
        missing: int

    class Remote(Protocol):
        @coordlib.raises(OutOfStock)
        def reserve(self) -> None: ...

        @coordlib.raises(OutOfStock)
        def count(self) -> None: ...

    remote = cluster.service(Remote, name="stock")
    with pytest.raises(OutOfStock) as caught:
        remote.reserve()
    assert caught.value.missing == 2
    with pytest.raises(ServiceError, match="must also be declared by the hosted method"):
        remote.count()


@pytest.mark.slow
def test_a_subclass_arrives_as_its_nearest_declared_base(cluster: coordlib.Cluster, stock: Stock) -> None:
    stock.error = Discontinued("plums", missing=1)
    error = error_of(cluster, Stock.reserve)
    assert (type(error), error.item, error.__cause__.type_name) == (OutOfStock, "plums", "Discontinued")


def test_slots_and_the_arguments_of_built_in_exceptions_are_preserved(cluster: coordlib.Cluster, stock: Stock) -> None:
    stock.error = TooExpensive(price=Decimal("9.90"))
    assert error_of(cluster, Stock.reserve) == stock.error
    stock.error = OSError(28, "the shelf is full")
    error = error_of(cluster, Stock.reserve)
    assert (type(error), error.errno, str(error)) == (OSError, 28, str(stock.error))


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (NoQuorum("there", term=1), "NoQuorum: there$"),
        (UsageError("also a ValueError"), "UsageError: also a ValueError$"),
        (StopIteration(), "StopIteration"),
        (ExceptionGroup("all", [ValueError()]), "ExceptionGroup"),
        (ValueError(threading.Lock()), r"could not be sent: .*args.*cannot be stored"),
        (ValueError("x" * 2_000_000), "could not be sent"),
        (Awkward(code=1), "could not be rebuilt"),
    ],
    ids=["coordlib", "declared base", "StopIteration", "group", "no value", "too large", "__new__"],
)
def test_an_exception_that_would_mislead_or_cannot_be_sent_is_a_service_error(
    cluster: coordlib.Cluster, stock: Stock, error: Exception, text: str
) -> None:
    stock.error = error
    with pytest.raises(ServiceError, match=text) as caught:
        cluster.service("stock").call(Stock.reserve)
    assert not isinstance(caught.value, type(error))
    assert caught.value.type_name == type(error).__name__


@pytest.mark.parametrize("wrong", [NoQuorum, Exception, StopIteration, SystemExit, ValueError(), Stock.count])
def test_only_exception_classes_of_the_application_can_be_declared(wrong: Any) -> None:
    with pytest.raises(UsageError):
        coordlib.raises(wrong)


def test_a_declaration_that_could_not_work_is_refused() -> None:
    with pytest.raises(UsageError, match="two classes named OutOfStock"):
        coordlib.raises(OutOfStock, type("OutOfStock", (Exception,), {}))(lambda: None)
    for wrong in (Stock, staticmethod(lambda: None)):
        with pytest.raises(UsageError, match="decorates a method"):
            coordlib.raises(OutOfStock)(wrong)
