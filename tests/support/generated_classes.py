"""Random dataclasses, pydantic models and msgspec structs, each with a random value. A seed decides both."""

from __future__ import annotations

import dataclasses
import enum
import itertools
import random
import types
from collections import OrderedDict
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

LIBRARIES = ("dataclasses", "pydantic", "msgspec")


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclasses.dataclass
class Page[T]:
    items: list[T]


BERLIN = ZoneInfo("Europe/Berlin")
KEYS: dict[Any, list[Any]] = {
    str: ["charlie", "bob", "al", "", "é", "7", "zz"],
    int: [100, -1, 0, 7, 1 << 62],
    UUID: [UUID(int=1 << 100), UUID(int=7), UUID(int=0)],
    date: [date(2026, 12, 31), date.min, date(2026, 1, 1)],
    Colour: list(Colour),
}
SCALARS: dict[Any, list[Any]] = {
    **KEYS,
    bool: [False, True],
    float: [0.0, -1.5, 0.1, 1e300, 100000.0],
    bytes: [b"", b"\x7a\x00\xff"],
    Decimal: [Decimal("0.00"), Decimal("-27.315"), Decimal("1E+30")],
    timedelta: [timedelta(0), timedelta(400, 3661, 500), timedelta(seconds=-1.5), timedelta(seconds=10), timedelta.max],
    time: [time(0), time(9, 30, 0, 500), time(9, tzinfo=UTC), time(23, 59, tzinfo=timezone(timedelta(hours=-2)))],
    datetime: [
        datetime(2026, 7, 1, 12, tzinfo=UTC).replace(tzinfo=None),
        datetime(2026, 7, 1, 12, tzinfo=UTC),
        datetime(2026, 7, 1, 12, tzinfo=BERLIN),
        datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
    ],
}


class Generated(NamedTuple):
    """A type, and a function that returns a new random value of it."""

    kind: Any
    value: Callable[[], Any]


class Generator:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._names = (f"Generated{seed}x{number}" for number in itertools.count())

    def record(self, library: str, depth: int = 2) -> Generated:
        """Generate a class with fields, whose fields contain collections and classes up to `depth` levels deep."""
        names = self._random.sample(["total", "id", "line_items", "note", "when"], self._random.randint(1, 3))
        parts = {name: self._type(library, depth) for name in names}
        optional = [name for name in names if self._random.random() < 0.4]
        defaults = {name: parts[name].value() for name in optional}
        define = {"dataclasses": self._dataclass, "pydantic": self._model, "msgspec": self._struct}[library]
        kind, keywords = define({name: part.kind for name, part in parts.items()}, defaults)

        def value() -> Any:
            given = [name for name in names if name not in optional or self._random.random() < 0.5]
            return kind(**{keywords.get(name, name): parts[name].value() for name in given})

        return Generated(kind, value)

    def _dataclass(self, hints: dict[str, Any], defaults: dict[str, Any]) -> tuple[Any, dict[str, str]]:
        fields = [
            (name, hint, self._default(dataclasses.field, defaults[name])) if name in defaults else (name, hint)
            for name, hint in hints.items()
        ]
        return dataclasses.make_dataclass(next(self._names), fields, kw_only=True), {}

    def _model(self, hints: dict[str, Any], defaults: dict[str, Any]) -> tuple[Any, dict[str, str]]:
        names = list(hints)
        # With the last choice, each field has the name of another as its alias.
        aliases = self._random.choice([names, names, [name.upper() for name in names], names[1:] + names[:1]])
        keywords = dict(zip(names, aliases, strict=True))
        fields = {}
        for name, hint in hints.items():
            options = {} if keywords[name] == name else {"alias": keywords[name]}
            has_default = name in defaults
            field = (
                self._default(pydantic.Field, defaults[name], **options) if has_default else pydantic.Field(**options)
            )
            fields[name] = (hint, field)
        return pydantic.create_model(next(self._names), **fields), keywords

    def _struct(self, hints: dict[str, Any], defaults: dict[str, Any]) -> tuple[Any, dict[str, str]]:
        fields = [
            (name, hint, self._default(msgspec.field, defaults[name])) if name in defaults else (name, hint)
            for name, hint in hints.items()
        ]
        options = self._random.choice([{}, {"rename": "camel"}, {"omit_defaults": True}, {"array_like": True}])
        return msgspec.defstruct(next(self._names), fields, kw_only=True, tag=True, **options), {}

    def _default(self, field: Callable[..., Any], value: Any, **options: Any) -> Any:
        if value is None or type(value) in SCALARS:
            return field(default=value, **options)
        return field(default_factory=lambda: value, **options)

    def _type(self, library: str, depth: int) -> Generated:
        if depth == 0 or self._random.random() < 0.3:
            return self._scalar(SCALARS)
        choices = [self._sequence, self._set, self._dict, self._optional, self._union, self._nested, self._typed_dict]
        if library == "dataclasses":
            choices.append(self._page)
        return self._random.choice([*choices, self._dict])(library, depth - 1)

    def _scalar(self, values: dict[Any, list[Any]]) -> Generated:
        kind = self._random.choice(list(values))
        return Generated(kind, lambda: self._random.choice(values[kind]))

    def _several(self, part: Generated) -> list[Any]:
        return [part.value() for _ in range(self._random.randint(0, 4))]

    def _sequence(self, library: str, depth: int) -> Generated:
        item = self._type(library, depth)
        if self._random.random() < 0.5:
            return Generated(tuple[item.kind, ...], lambda: tuple(self._several(item)))
        return Generated(list[item.kind], lambda: self._several(item))

    def _set(self, library: str, depth: int) -> Generated:
        item = self._scalar(KEYS)
        return Generated(set[item.kind], lambda: set(self._several(item)))

    def _dict(self, library: str, depth: int) -> Generated:
        key = self._scalar(KEYS)
        item = self._type(library, depth)
        build = self._random.choice([dict, dict, OrderedDict])
        kind = (build if library == "pydantic" else dict)[key.kind, item.kind]
        return Generated(kind, lambda: build((name, item.value()) for name in self._several(key)))

    def _optional(self, library: str, depth: int) -> Generated:
        part = self._type(library, depth)
        return Generated(part.kind | None, lambda: part.value() if self._random.random() < 0.7 else None)

    def _union(self, library: str, depth: int) -> Generated:
        options = [self.record(library, depth), self._random.choice([self.record, self._type])(library, depth)]
        return Generated(options[0].kind | options[1].kind, lambda: self._random.choice(options).value())

    def _nested(self, library: str, depth: int) -> Generated:
        return self.record(self._random.choice(LIBRARIES if library == "dataclasses" else [library, "dataclasses"]), 0)

    def _typed_dict(self, library: str, depth: int) -> Generated:
        parts = {name: self._type(library, depth) for name in ("street", "no")}
        kind = TypedDict(next(self._names), {name: part.kind for name, part in parts.items()})
        return Generated(kind, lambda: {name: part.value() for name, part in parts.items()})

    def _page(self, library: str, depth: int) -> Generated:
        item = self._type(library, depth)
        kind = dataclasses.dataclass(types.new_class(next(self._names), (Page[item.kind],)))
        return Generated(kind, lambda: kind(self._several(item)))
