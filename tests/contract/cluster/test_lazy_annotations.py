"""
Tests of annotations that Python evaluates on first use, and of `type` statements.

This module deliberately lacks `from __future__ import annotations`, which would turn its annotations into strings.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypedDict

import pytest

import coordlib
from coordlib.api.encoding.descriptions import describe
from coordlib.errors import UsageError
from coordlib.patches.patch import _takes_exactly

if TYPE_CHECKING:
    from decimal import Decimal

type Page[T] = list[T] | None
type Tree[T] = T | list[Tree[T]]
type Price = Decimal


@dataclass
class Box[T]:
    pages: dict[str, Page[T]]
    inner: Box[T] | None = None


class Row(TypedDict):
    line: Line


class PricedRow(TypedDict):
    price: Decimal


class Noted:
    cart: Cart | None = None

    @coordlib.event
    def noted(self) -> None: ...


class Cart(Noted, coordlib.Aggregate):
    lines: list[Line] = field(default_factory=list)

    @coordlib.event
    def added(self, lines: Page[Line]) -> None:
        self.lines += lines or []


class Till:
    def first(self, lines: Page[Line]) -> Line | None:
        return lines[0] if lines else None


@dataclass
class Line:
    sku: str


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Row, {"line": Line("a")}),
        (Page[Line], [Line("a")]),
        (Page, [1]),
        (Tree[Line], [Line("a"), [[Line("b")]]]),
        (Box[Line], Box({"first": [Line("a")]}, Box({"empty": None}))),
    ],
)
def test_a_value_type_may_use_generic_aliases_and_classes_that_are_defined_later(
    cluster: coordlib.Cluster, kind: Any, value: object
) -> None:
    values = cluster.map("m", value_type=kind)
    values["key"] = value
    assert values["key"] == value


@pytest.mark.sends_nothing
@pytest.mark.parametrize(("kind", "value"), [(Price, 1), (PricedRow, {"price": 1}), (PricedRow | None, {"price": 1})])
def test_a_value_type_that_needs_an_undefined_name_is_refused(
    cluster: coordlib.Cluster, kind: Any, value: object
) -> None:
    with pytest.raises(UsageError, match="'Decimal' is not defined"):
        cluster.map("m", value_type=kind)["key"] = value


def test_the_description_of_a_generic_alias_depends_on_its_arguments() -> None:
    assert describe(Page[Line]) == describe(list[Line] | None) == "Union[list[(sku:str[]=)],NoneType[]]"
    assert describe(Tree[Line]) != describe(Tree[int])


def test_an_aggregate_and_its_mixin_may_refer_to_classes_that_are_defined_later(cluster: coordlib.Cluster) -> None:
    carts = cluster.aggregates(Cart)
    carts.update("1", lambda cart: cart.added([Line("a")]))
    assert carts.get("1").lines == [Line("a")]


@pytest.mark.threads_only("the service is synchronous")
def test_a_service_may_refer_to_classes_that_are_defined_later(cluster: coordlib.Cluster) -> None:
    cluster.participant("till")(Till())
    cluster.host_services()
    assert cluster.service(Till).first([Line("a")]) == Line("a")


@pytest.mark.threads_only("the function is synchronous")
def test_a_decorator_does_not_evaluate_annotations(cluster: coordlib.Cluster) -> None:
    @cluster.locked("{prices}:all")
    @cluster.transactional
    def reprice(price: Decimal | None) -> str:
        return "done"

    assert reprice(None) == "done"


def test_a_patch_fits_a_function_whose_annotations_cannot_be_evaluated() -> None:
    def traced(price: Decimal) -> None: ...

    assert _takes_exactly(traced, 1)
