"""The values that the rows for maps and services store and send."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from pydantic import BaseModel, TypeAdapter

__all__ = ["Order", "OrderModel", "order_of"]


@dataclass
class Line:
    sku: str
    quantity: int
    weight: float
    comment: str | None = None


@dataclass
class Order:
    id: UUID
    customer: str
    placed: datetime
    total: Decimal
    lines: list[Line]


class LineModel(BaseModel):
    sku: str
    quantity: int
    weight: float
    comment: str | None = None


class OrderModel(BaseModel):
    id: UUID
    customer: str
    placed: datetime
    total: Decimal
    lines: list[LineModel]


def order_of(lines: int, kind: type | None = None, customer: str = "ada") -> Any:
    """Return an order as an instance of `kind`, or by default as a dict of plain values."""
    order = {
        "id": str(UUID(int=7)),
        "customer": customer,
        "placed": "2026-01-02T03:04:05Z",
        "total": "12.50",
        "lines": [{"sku": f"sku-{number}", "quantity": number + 1, "weight": 0.3} for number in range(lines)],
    }
    return order if kind is None else TypeAdapter(kind).validate_python(order)
