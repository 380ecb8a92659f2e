"""Seeded samples of typed values, valid and invalid, and what the encoder makes of them."""

import enum
import random
from collections import OrderedDict
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

from coordlib.api.encoding import versions
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.transactions.calls.signatures import Operation
from coordlib.errors import UsageError


class Text(str):
    __slots__ = ()


class Nanoseconds(datetime):
    """A time that is more precise than any datetime, as a pandas `Timestamp` can be."""

    __hash__ = None

    def __eq__(self, other):
        return False


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


class Colour(enum.Enum):
    RED = "red"
    OTHER = "other"

    @classmethod
    def _missing_(cls, value):
        return cls.OTHER


class Status(enum.Enum):
    """The lookup by value does not know the values that its members get."""

    OPEN = ("open", "Open")

    def __init__(self, code, label):
        self._value_ = code


@dataclass
class Line:
    price: float
    note: str | None = None
    extra: Any = 0


@dataclass(frozen=True, slots=True)
class Order:
    lines: list[Line]
    gift: Line | None = None
    counts: dict[str, int] = field(default_factory=dict)
    at: datetime | None = None
    size: Size = Size.SMALL
    pair: tuple[int | str, Literal["a", "b"]] = (1, "a")


@dataclass
class Tree:
    children: list[Tree]
    total: Decimal = Decimal(0)


@dataclass
class Page[T]:
    items: tuple[T, ...]


@dataclass
class Doubled:
    count: int

    def __post_init__(self):
        self.count *= 2


@dataclass
class OwnConstructor:
    count: int

    def __init__(self, count):
        self.count = count + (count == 1)


@dataclass
class OwnSetter:
    name: str

    def __setattr__(self, name, value):
        super().__setattr__(name, value + "!" if value == "x" else value + "?" if value == "x!" else value)


@dataclass
class NeedsMore:
    count: int
    seed: InitVar[int]


class Point(NamedTuple):
    x: int
    y: float = 0.0


class Labels(TypedDict, total=False):
    name: str
    size: Size


@dataclass
class Mixed:
    colour: Colour
    either: Line | Point
    labels: Labels
    tags: set[str]
    by_number: dict[int, timedelta]


class LineModel(pydantic.BaseModel):
    price: float = pydantic.Field(1.0, ge=0)
    note: str | None = None
    extra: dict = pydantic.Field(default_factory=dict)


class OrderModel(pydantic.BaseModel):
    lines: list[LineModel]
    counts: dict[str, int] = pydantic.Field(default_factory=dict)
    at: datetime | None = None
    size: Size = Size.SMALL


class LowerModel(pydantic.BaseModel):
    names: list[Annotated[str, pydantic.StringConstraints(to_lower=True)]]


class ValidatedModel(pydantic.BaseModel):
    count: Annotated[int, pydantic.AfterValidator(abs)]


class PageModel[T: LineModel](pydantic.BaseModel):
    item: T


class LineStruct(msgspec.Struct, rename={"note": "n"}):
    price: Annotated[float, msgspec.Meta(ge=0)] = 1.0
    note: str | None = None
    extra: dict = {}


class OrderStruct(msgspec.Struct):
    lines: list[LineStruct]
    counts: dict[str, int] = {}
    at: datetime | None = None
    size: Size = Size.SMALL


TIMES = [
    datetime(2020, 1, 1, tzinfo=UTC),
    datetime(2020, 1, 1, 2, tzinfo=timezone(timedelta(hours=2))),
    datetime(2020, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    datetime.fromisoformat("2020-01-01T00:00:00.5"),
]
SCALARS = [
    *(None, True, 0, 1, -1, 1.0, -0.0, 1.5, 9.99, 2**60, 2**64, float("nan"), "", "a", "é", "\ud800", b"x"),
    *(Text("t"), Size.SMALL, Decimal("1.0"), UUID(int=1), date(2020, 1, 1), Nanoseconds(2020, 1, 1), *TIMES),
    *(OrderedDict(bb=1, a=2), Line(1.0)),
]


class Sampler:
    def __init__(self, seed):
        self.random = random.Random(seed)

    def anything(self, depth=0):
        kind = self.random.choice([None, None, None, list, tuple, dict])
        if kind is None or depth > 2:
            return self.random.choice(SCALARS)
        parts = self.some(lambda: self.anything(depth + 1))
        if kind is dict:
            return {self.random.choice(["a", "bb", "é", "c", "zz", "z" * 30, Text("k")]): part for part in parts}
        return kind(parts)

    def some(self, make):
        return [make() for _ in range(self.random.randrange(3))]

    def usually(self, *valid):
        return self.anything() if self.random.random() < 0.06 else self.random.choice(valid)

    def line(self, make=Line):
        fields = {
            "price": self.usually(1, 1.0, 2.5, 9.99, 0.0, 2**60, -1.0),
            "note": self.usually(None, "x", ""),
            "extra": self.usually({}, {"k": [1]}, {"k": (1,), "a": None}, {"a": self.anything()}),
        }
        return make(**{name: part for name, part in fields.items() if name == "price" or self.random.random() < 0.8})

    def order(self, make, make_line, **more):
        return make(
            lines=self.usually(self.some(lambda: self.line(make_line))),
            counts=self.usually({}, {"a": 1}, {"b": True}, {"bb": 1, "a": 2}),
            at=self.usually(None, *TIMES),
            size=self.usually(*Size),
            **more,
        )

    def tree(self, depth=0):
        return Tree(self.some(lambda: self.tree(depth + 1)) if depth < 2 else [], self.usually(Decimal("1.50")))

    def mixed(self):
        return Mixed(
            self.usually(*Colour),
            self.usually(self.line(), Point(1, 2)),
            self.usually({}, {"size": Size.LARGE, "name": "x"}, {"other": 1}),
            self.usually(set(), {"b", "a"}),
            self.usually({}, {1: timedelta(days=1)}),
        )

    def of_another_version(self, stored):
        """Change a stored form as another version of its class might have written it."""
        if type(stored) is dict:
            kept = {name: self.of_another_version(part) for name, part in stored.items() if self.random.random() > 0.03}
            return kept | {"new": self.random.choice([1, None])} if self.random.random() < 0.08 else kept
        if type(stored) in (list, tuple):
            return type(stored)(map(self.of_another_version, stored))
        return self.random.choice([1, 1.0, -1, True, "S", None, [1]]) if self.random.random() < 0.06 else stored


# Models are constructed without validation, as if their fields had been assigned later.
SAMPLES = {
    "anything": (Any, Sampler.anything),
    "floats": (list[float], lambda s: s.some(lambda: s.usually(1, 1.0, 0.1))),
    "dict": (dict, lambda s: s.usually({"a": s.anything()}, {1: 2})),
    "line": (Line, Sampler.line),
    "order": (Order, lambda s: s.order(Order, Line, gift=s.usually(None, s.line()), pair=s.usually(("x", "b")))),
    "tree": (Tree, Sampler.tree),
    "generic": (Page[Line], lambda s: Page(s.usually(tuple(s.some(s.line))))),
    "post_init": (Doubled, lambda s: Doubled(s.random.choice([0, 1]))),
    "constructor": (OwnConstructor, lambda s: OwnConstructor(s.random.choice([0, 1, 2]))),
    "setter": (OwnSetter, lambda s: OwnSetter(s.usually("x", "y"))),
    "init_var": (NeedsMore | None, lambda s: s.usually(None, NeedsMore(1, 2))),
    "mixed": (Mixed, Sampler.mixed),
    "model": (OrderModel, lambda s: s.order(OrderModel.model_construct, LineModel.model_construct)),
    "lowering_model": (LowerModel, lambda s: LowerModel.model_construct(names=s.some(lambda: s.usually("s", "S")))),
    "validated_model": (ValidatedModel, lambda s: ValidatedModel.model_construct(count=s.usually(1, -1))),
    "bound": (PageModel, lambda s: PageModel.model_construct(item=s.usually(LineModel(), {"price": 1.0}))),
    "relabelled_enum": (Status | None, lambda s: s.usually(None, Status.OPEN)),
    "struct": (OrderStruct, lambda s: s.order(OrderStruct, LineStruct)),
}


def _attempt(function, *arguments):
    try:
        return function(*arguments)
    except UsageError, Unfit:
        return None


def results(name, count):
    """Yield the bytes of each sample when it is stored, merged, sent and received, or None where it is refused."""
    kind, make = SAMPLES[name]
    sampler = Sampler(name)
    codec = TypedCodec(kind)

    def method(argument):
        pass

    method.__annotations__ = {"argument": kind}
    operation = Operation("method", method)

    def forward(payload):
        return operation.encode_arguments(*operation.decode_arguments(payload))

    earlier = []
    for _ in range(count):
        value = make(sampler)
        data = _attempt(codec.encode, value)
        payload = _attempt(operation.encode_arguments, [value], {})
        yield data
        yield payload
        if payload is not None:
            yield _attempt(forward, payload)
        if data is not None:
            earlier.append(data)
            stored = sampler.of_another_version(decode_value(sampler.random.choice(earlier[-2:])))
            yield _attempt(versions.merge, codec, encode_value(stored), data)
            yield _attempt(forward, encode_value([[stored], {}]))
