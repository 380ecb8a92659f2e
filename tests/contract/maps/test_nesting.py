"""How deeply values can nest. docs/guide/maps.md states these numbers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import coordlib

too_deep = partial(pytest.raises, coordlib.UsageError, match="nested 12 deep")


@dataclass
class Box:
    content: Any


class Echo:
    def echo(self, value: Any) -> Any:
        return value


def nested(levels: int) -> Any:
    """Return tuples around a datetime, because both take more levels in CBOR than in Python."""
    value: Any = datetime(2026, 1, 31, tzinfo=ZoneInfo("Europe/Berlin"))
    for _ in range(levels):
        value = (value,)
    return value


@pytest.mark.parametrize("consistency", ["linearizable", "eventual"])
@pytest.mark.parametrize(
    ("value_type", "wrap"),
    [(None, lambda part: [part]), (None, lambda part: {"part": part}), (Box, Box)],
    ids=["list", "dict", "object"],
)
def test_a_map_stores_12_levels_and_refuses_more(
    cluster: coordlib.Cluster, consistency: Any, value_type: Any, wrap: Callable[[Any], Any]
) -> None:
    values = cluster.map("values", consistency=consistency, value_type=value_type)
    values["key"] = wrap(nested(11))
    with too_deep():
        values["key"] = wrap(nested(12))
    assert values["key"] == wrap(nested(11))


def test_an_event_and_its_metadata_can_each_have_12_levels(cluster: coordlib.Cluster) -> None:
    stream = cluster.stream("boxes")
    stream.append(Box(nested(11)), metadata={"part": nested(11)})
    with too_deep():
        stream.append([Box(None), Box(nested(12))])
    with too_deep():
        stream.append(Box(None), metadata={"part": nested(12)})
    (event,) = stream.read(types=[Box])
    assert (event.data, event.metadata) == (Box(nested(11)), {"part": nested(11)})


def test_an_argument_of_a_service_can_have_12_levels_with_annotations_and_10_without(cluster: coordlib.Cluster) -> None:
    cluster.participant("echo")(Echo())
    cluster.host_services()
    service = cluster.service("echo")
    for operation, levels in ((Echo.echo, 12), ("echo", 10)):
        assert service.call(operation, nested(levels)) == nested(levels)
        with too_deep():
            service.call(operation, nested(levels + 1))
