"""
Send values of generated classes through a map, an event and a service. Each comes back equal, or is refused.

Set `GENERATED_CLASSES` to try more classes of each library.
"""

from __future__ import annotations

import dataclasses
import os
from collections import OrderedDict
from collections.abc import Iterator
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

import coordlib
from tests.support.generated_classes import LIBRARIES, Generator

COUNT = int(os.environ.get("GENERATED_CLASSES", "100"))
BATCH = 200  # a cluster object can host only 256 services

pytestmark = pytest.mark.threads_only("the generated services are not async")


def differences(given: Any, found: Any, *, is_call: bool) -> Iterator[str]:
    """Yield what `==` does not show: types, time zones and order, and which fields a call has left unset."""
    if isinstance(given, dict):
        if (is_call or isinstance(given, OrderedDict)) and list(given) != list(found):
            yield f"the order of {given}"
        pairs = [(item, found[key]) for key, item in given.items()]
    elif type(given) is not type(found):
        yield f"the type of {given}"
        return
    elif isinstance(given, list | tuple):
        pairs = list(zip(given, found, strict=True))
    elif isinstance(given, pydantic.BaseModel | msgspec.Struct) or dataclasses.is_dataclass(given):
        if is_call and getattr(given, "model_fields_set", None) != getattr(found, "model_fields_set", None):
            yield f"the unset fields of {given!r}"
        names = given.__struct_fields__ if isinstance(given, msgspec.Struct) else vars(given)
        pairs = [(getattr(given, name), getattr(found, name)) for name in names]
    else:
        if isinstance(given, datetime | time) and given.isoformat() != found.isoformat():
            yield f"the offset of {given}"
        if isinstance(given, datetime) and isinstance(given.tzinfo, ZoneInfo) and given.tzinfo is not found.tzinfo:
            yield f"the zone of {given}"
        return
    for part, found_part in pairs:
        yield from differences(part, found_part, is_call=is_call)


def through_a_map(cluster: coordlib.Cluster, value: Any) -> list[Any]:
    values = cluster.map("generated", value_type=type(value))
    key = type(value).__name__
    try:
        values[key] = value
    except coordlib.UsageError:
        assert key not in values
        return []
    first = values[key]
    assert values.compare_and_set(key, first, value)
    return [first, values.pop(key)]


def through_an_event(cluster: coordlib.Cluster, value: Any) -> list[Any]:
    stream = cluster.stream(type(value).__name__)
    try:
        stream.append(value)
    except coordlib.UsageError:
        assert stream.version() == 0
        return []
    (event,) = stream.read(types=[type(value)])
    return [event.data]


def through_a_service(cluster: coordlib.Cluster, value: Any) -> list[Any]:
    received = []

    class Echo:
        def echo(self, argument):
            received.append(argument)
            return argument

    Echo.echo.__annotations__ = {"argument": type(value), "return": type(value)}
    name = type(value).__name__
    cluster.participant(name)(Echo())
    cluster.host_services()
    try:
        result = cluster.service(Echo, name=name).echo(value)
    except coordlib.UsageError:
        assert not received
        return []
    return [*received, result]


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("send", [through_a_map, through_an_event, through_a_service])
@pytest.mark.parametrize("first", range(0, COUNT, BATCH))
def test_a_value_comes_back_equal_or_is_refused(cluster: coordlib.Cluster, library: str, send: Any, first: int) -> None:
    seeds = range(first, min(first + BATCH, COUNT))
    accepted = 0
    for seed in seeds:
        value = Generator(seed).record(library).value()
        copies = send(cluster, value)
        accepted += bool(copies)
        for copy in copies:
            assert copy == value, f"seed {seed}"
            assert not list(differences(value, copy, is_call=send is through_a_service)), f"seed {seed}"
    assert accepted >= 0.75 * len(seeds)
