"""The sample of values that a dataclass stores as text or in their own order, and of keys that kept their lifetime."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from datetime import date, time, timedelta
from pathlib import Path
from uuid import UUID

import pydantic

from tests.support.command_line import Members
from tests.support.releases.values import ID, Box, Point


class Steps(pydantic.BaseModel):
    minutes: OrderedDict[str, int]


@dataclass
class Shift(Box[Point]):
    start: time
    breaks: list[timedelta]
    workers: dict[UUID, str]
    hours: dict[date, int]
    steps: Steps


SHIFT = Shift(
    content=Point(1, 2.0),
    start=time(8, 30, 0, 250),
    breaks=[timedelta(0), timedelta(days=400, seconds=3661, microseconds=500), timedelta(seconds=-1.5)],
    workers={ID: "ann"},
    hours={date(2026, 1, 2): 8},
    steps=Steps(minutes=OrderedDict(unlock=1, go=2)),
)

EXPIRING = {"compared": 2, "in-transaction": 3}
"""The contents of the map "expiring". Each key was changed with `ttl="keep"`."""


def record(directory: Path) -> None:
    with Members(["a"], directory).make("a") as cluster:
        cluster.map("shifts", value_type=Shift)["key"] = SHIFT
        expiring = cluster.map("expiring")
        for key in EXPIRING:
            expiring.put(key, 1, ttl=timedelta(days=30 * 365).total_seconds())
        assert expiring.compare_and_set("compared", 1, 2, ttl="keep")
        with cluster.transaction():
            expiring.put("in-transaction", 3, ttl="keep")
        cluster.admin.backup(directory / "backup")
