"""The contents of the simplest samples: a few maps, a stream, and the numbers that must never be issued again."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import coordlib
from tests.support.command_line import Members

VALUES = {
    "text": "één",
    "bytes": b"\x00\xff",
    "number": 2**62,
    "price": Decimal("1.09"),
    "time": datetime(2026, 1, 2, tzinfo=UTC),
    "nested": {"list": [1, 2.5, None, True]},
}


def _new_numbers(cluster: coordlib.Cluster) -> list[int]:
    with cluster.lock("lock") as grant:
        return [int(grant.token), cluster.ids().mint(), cluster.map("revisions").put("key", 1)]


def fill(cluster: coordlib.Cluster) -> None:
    for key, value in VALUES.items():
        cluster.map("values")[key] = value
    cluster.map("presence", consistency="eventual")["ann"] = "here"
    with cluster.transaction():
        cluster.map("stock")["apples"] = 3
        cluster.stream("order").append([("Placed", {"number": number}) for number in range(3)])
    cluster.map("numbers")["issued"] = _new_numbers(cluster)


def check(cluster: coordlib.Cluster) -> None:
    assert cluster.map("values").snapshot() == VALUES
    assert cluster.map("presence", consistency="eventual").snapshot() == {"ann": "here"}
    assert cluster.map("stock").add("apples", 1) == 4
    assert [event.data for event in cluster.stream("order").read()] == [{"number": n} for n in range(3)]
    issued = cluster.map("numbers")["issued"]
    assert all(new > old for new, old in zip(_new_numbers(cluster), issued, strict=True))


def record_directory(directory: Path) -> None:
    with Members(["a"], directory).make("a") as cluster:
        fill(cluster)


def record_backup(directory: Path) -> bytes:
    with Members(["a"], directory).make("a") as cluster:
        fill(cluster)
        cluster.admin.backup(directory / "backup")
    return (directory / "backup").read_bytes()
