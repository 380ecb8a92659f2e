"""
The sample of aggregates: one whose first events have been dropped, and one with events of an older version.

A snapshot holds a hash of its class, so any change to `Basket` or to the types of its fields makes the sample useless.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, Literal

import msgspec
import pydantic

import coordlib
from tests.support.command_line import Members

ITEMS = ["plums", "apples", "figs", "pears", "limes", "dates", "kiwis"]
"""The items in the basket, in the order in which they were added. A dict is not stored in this order."""


class Status(Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass(frozen=True)
class Price:
    amount: Decimal
    currency: Literal["eur", "usd"] = "eur"


class Owner(pydantic.BaseModel):
    name: str = "nobody"


class Delivery(msgspec.Struct):
    day: date | None = None


@coordlib.event("basket.Paid")
@dataclass(frozen=True)
class Paid:
    owner: Owner
    delivery: Delivery


def _with_currency(fields: dict[str, Any]) -> dict[str, Any]:
    return {"item": fields["item"], "price": {"amount": fields["euros"], "currency": "eur"}}


class Basket(coordlib.Aggregate, category="basket", schema=2):
    status: Status = Status.OPEN
    prices: dict[str, Price] = field(default_factory=dict)
    owner: Owner = field(default_factory=Owner)
    delivery: Delivery | None = None

    @coordlib.event("basket.added", upcasters=[_with_currency])
    def added(self, item: str, price: Price) -> None:
        self.prices[item] = price

    @coordlib.event
    def paid(self, event: Paid) -> None:
        self.status = Status.PAID
        self.owner = event.owner
        self.delivery = event.delivery


def record(directory: Path) -> None:
    with Members(["a"], directory).make("a") as cluster:
        baskets = cluster.aggregates(Basket, snapshot_every=5)
        with baskets.edit("ann") as basket:
            basket.paid(Paid(Owner(name="Ann"), Delivery(date(2026, 1, 2))))
        for number, item in enumerate(ITEMS):
            with baskets.edit("ann") as basket:
                basket.added(item, Price(Decimal(number), "usd"))
        cluster.stream("basket-bob").append(("basket.added", {"item": "figs", "euros": Decimal("1.50")}))
        cluster.admin.keep_events(count=7)  # drops the first three events, which the snapshot covers
        cluster.admin.keep_events()
        cluster.admin.backup(directory / "backup")
