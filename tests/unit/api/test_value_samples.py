"""Tests of the encoding of typed values, and of the checks that it may skip, on seeded samples."""

import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from hashlib import sha256
from itertools import count
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from coordlib.api.encoding import versions
from coordlib.api.encoding.calls import CallCodec
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.shapes import fits, shape_of
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.errors import UsageError
from tests.unit.api import value_samples as samples

# These were recorded with an encoder that checked every value in full. Record them again only after changing a sample.
DIGESTS = {
    "anything": "4b4e1446a36342aa",
    "floats": "c782e99dfba40a4b",
    "dict": "3724afb928900c0e",
    "line": "49f6d594e8672dab",
    "order": "e589a91820055e02",
    "tree": "c89a8432d740728d",
    "generic": "37d44b4045fb0c84",
    "post_init": "5e1f574be4a32648",
    "constructor": "3ab4fcc631878ba2",
    "setter": "4ba00610f2f8c21a",
    "init_var": "efc6290d5baa7300",
    "mixed": "793c04328f16a692",
    "model": "c627e8d1f92d03f5",
    "lowering_model": "9f4d1732289809d5",
    "validated_model": "6f4cf1ae6e9dbe37",
    "bound": "e445b6d93455a53f",
    "relabelled_enum": "2ceb800283cb02ac",
    "struct": "a4d8cc505f76ba1f",
}

TAGGED = [Decimal("1.5"), UUID(int=1), (datetime(2020, 1, 1, tzinfo=UTC), 1.0, Decimal(1))]
ORDERS = [
    samples.Order([samples.Line(1, extra=TAGGED)]),
    samples.OrderModel(lines=[samples.LineModel(extra={"a": TAGGED})]),
    samples.OrderStruct([samples.LineStruct(extra={"a": TAGGED})]),
]


@pytest.mark.parametrize("name", samples.SAMPLES)
def test_the_same_samples_are_accepted_and_give_the_same_bytes(name):
    results = list(samples.results(name, 200))
    assert sha256(repr(results).encode()).hexdigest()[:16] == DIGESTS[name]


@pytest.mark.parametrize("order", ORDERS, ids=["dataclass", "pydantic", "msgspec"])
def test_a_class_that_only_declares_its_fields_needs_no_round_trip(order):
    stored = decode_value(TypedCodec(type(order)).encode(order))
    assert fits(shape_of(type(order), is_stored=False), order)
    assert fits(shape_of(type(order), is_stored=True), stored)
    assert not fits(shape_of(type(order), is_stored=True), stored | {"unknown": 1})


class Account(pydantic.BaseModel):
    id: Annotated[str, pydantic.Field(max_length=4)] | int


class Forgetful:
    __slots__ = ()

    def model_dump(self, **_):
        return {}


@dataclass
class Login(Forgetful):
    token: str = ""


class LoginStruct(msgspec.Struct, Forgetful):
    token: str = ""


@pytest.mark.parametrize(
    "value",
    [
        Account.model_construct(id="007123"),
        samples.LineModel.model_validate({"unknown": 1}, extra="allow"),
        samples.Line(1.0, extra=datetime(2020, 10, 25, 2, 30, tzinfo=ZoneInfo.no_cache("Europe/Berlin"))),
        Login("secret"),
        LoginStruct("secret"),
    ],
    ids=["next option of a union", "extra field", "repeated hour in a copy of a zone", "own dump", "struct's own dump"],
)
def test_a_value_of_the_declared_types_is_still_refused_if_it_would_come_back_changed(value):
    with pytest.raises(UsageError, match="would come back changed"):
        TypedCodec(type(value)).encode(value)


def test_a_stored_field_that_a_union_reads_as_its_next_option_is_kept():
    codec = TypedCodec(Account)
    stored = encode_value({"id": "007123"})
    assert versions.merge(codec, stored, codec.encode(codec.decode(stored))) == stored


@pytest.mark.parametrize(
    "value",
    [*ORDERS, samples.Point(1), TAGGED],
    ids=["dataclass", "pydantic", "msgspec", "named tuple", "built-in types"],
)
def test_ctrl_c_is_never_lost_while_a_value_is_encoded(value):
    """Python raises it in any function, including those that cbor2 calls and whose errors it ignores or wraps."""
    kind = Any if value is TAGGED else type(value)
    codec = TypedCodec(kind)
    call_codec = CallCodec(kind, "argument", kind)

    def write():
        data = codec.encode(value)
        versions.merge(codec, data, data)
        call_codec.encode(value)

    def interrupt(frame, event, _):
        nonlocal calls_left
        if event == "call":
            calls_left -= 1
            if not calls_left:
                raise KeyboardInterrupt

    write()  # fills the caches
    for number in count(1):
        calls_left = number
        sys.setprofile(interrupt)
        try:
            write()
        except KeyboardInterrupt:
            continue
        finally:
            sys.setprofile(None)
        break
    assert calls_left > 0, f"the interrupt in call {number} was lost"
