"""The dataclass that the rows for typed values store and send."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Order", "order_of"]


@dataclass
class Line:
    sku: str
    quantity: int
    comment: str | None = None


@dataclass
class Order:
    customer: str
    lines: list[Line]


def order_of(lines: int) -> Order:
    return Order("ada", [Line(f"sku-{number}", 1) for number in range(lines)])
