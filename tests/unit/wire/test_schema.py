"""Check that every message type survives encoding and decoding, and that invalid input is refused."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib import cbor
from coordlib.errors import LocalProtocolError, RemoteProtocolError
from coordlib.eventual.log import KeyChange, Place
from coordlib.eventual.replica import Usage
from coordlib.machine.features import Feature
from coordlib.machine.members import MemberRecord
from coordlib.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RaftMessage,
    RequestVote,
    SnapshotMeta,
    SnapshotStatus,
    TimeoutNow,
    VoteReply,
)
from coordlib.wire import schema
from coordlib.wire.faults import MalformedMessage
from coordlib.wire.layout import INT_MAX, NAME_MAX, layout_of
from coordlib.wire.messages import (
    Announce,
    CallStatus,
    ClientInfo,
    DigestQuery,
    EventsChunk,
    EventsQuery,
    EventsReply,
    Form,
    GossipQuery,
    GossipReply,
    LeaderInfo,
    LocalQuery,
    LocalReply,
    LogLine,
    MemberList,
    MemberStatus,
    NodeMessage,
    Profile,
    Refusal,
    Replies,
    Reply,
    ReplyStatus,
    RequestKind,
    Requests,
    RoutedCall,
    RoutedReply,
    Serving,
    SessionsEnded,
    SnapshotAck,
    SnapshotChunk,
    StatusQuery,
    StatusReply,
    WireRequest,
)
from coordlib.wire.schema import KINDS, LIMITS, Message, decode_messages, encode_messages

fuzz = settings(max_examples=200)

CONFIGURATION = Configuration(("a", "b", "c"), ("d",), ("a", "b"))
PLACE = Place(1, 2)
META = SnapshotMeta(100, 7, CONFIGURATION)

EXAMPLES: list[Message] = [
    RequestVote(3, 100, 2, True, False),
    VoteReply(3, 3, True, False),
    AppendEntries(3, 100, 2, 99, 17, ()),
    AppendEntries(3, 100, 2, 99, 17, (Entry(3, 101, 0, b""), Entry(3, 102, 1, b"command"), Entry(3, 103, 2, b"c"))),
    AppendReply(3, 17, True, 100, 103, 3, 103),
    Heartbeat(3, 99, 18),
    HeartbeatReply(3, 18),
    InstallSnapshot(3, META),
    TimeoutNow(INT_MAX),
    Requests((WireRequest(1, RequestKind.COMMAND, 44, 5, 4, b"op"), WireRequest(2, RequestKind.QUERY, 0, 0, 0, b""))),
    Replies((Reply(1, ReplyStatus.OK, b"reply"),)),
    LeaderInfo(3, "a", (("a", "tcp://10.0.0.1:7400"), ("b", "tcp://10.0.0.2:7400")), b"u" * 16),
    StatusQuery(9),
    DigestQuery(9, 100),
    Profile(1, True, (Feature(0, 16), Feature(2, 1))),
    StatusReply(9, b"\xa0"),
    Refusal("wiped-disk", "This node's disk was wiped: remove it from the cluster, then add it again."),
    Announce(b"u" * 16, b"d" * 16, b"m" * 32, False, 103, 3, (("a", b"d" * 16), ("b", b"")), 2, 100, True, ""),
    Form(b"u" * 16, (("a", b"d" * 16),)),
    MemberStatus(103, 1_700_000_000_000, 12, 1 << 30),
    SnapshotChunk(3, META, 1000, 256, b"x" * 500),
    SnapshotAck(3, 100, 756, False),
    SnapshotAck(3, 100, 1000, False, 17),
    MemberList(b"u", (("n1", b"d"),), 9, (MemberRecord("n2", "tcp://n2:1", b"e", 7),), (("n2", "tcp://n2:1"),)),
    ClientInfo(b"u", 7, "boot 12 345", True),
    SessionsEnded((7, 9)),
    LogLine(30, "n1: the disk is slow", b"\xa0"),
    EventsChunk(3, 100, 17, (b"one", b"two")),
    EventsQuery(17),
    EventsReply(17, (b"one", b"two")),
    Serving(44),
    RoutedCall(7, 44, 45, 30_000, b"order"),
    RoutedReply(7, CallStatus.OK, b"done"),
    LocalQuery(8, 100, b"query"),
    LocalReply(8, b"reply"),
    GossipQuery(7, 1000, 44, Place(45, 1000), (b"\1presence",), (Place(46, 99),)),
    GossipReply(
        7,
        1_700_000_000_000,
        0,
        9,
        Place(45, 1002),
        True,
        (KeyChange(b"\1presence", b"key", b"state"),),
        True,
        Place(44, 3),
        Usage(5000, 300),
    ),
]


def rows(*messages: tuple[int, Message]) -> Any:
    """Return the encoded messages as plain lists, so that a test can damage them."""
    return cbor.decode(encode_messages(messages))


def encode_fixed_width(value: Any, hint: Any = None) -> bytes:
    """
    Encode `value` in the wire format, without validation.

    `hint` is the value's declared type. It determines whether a list is encoded as a record or a variable-length array.
    """
    if type(value) is int and 0 <= value < 2**64:
        return b"\x1b" + value.to_bytes(8)
    if isinstance(value, bytes | str):
        content = value if isinstance(value, bytes) else value.encode()
        return (b"\x5a" if isinstance(value, bytes) else b"\x7a") + len(content).to_bytes(4) + content
    if not isinstance(value, list):
        return cbor2.dumps(value)
    parts = hints_of(hint)
    if parts[-1:] == [...]:
        return b"\x9a" + len(value).to_bytes(4) + b"".join(encode_fixed_width(item, parts[0]) for item in value)
    return bytes([0x80 + len(value)]) + b"".join(
        map(encode_fixed_width, value, [*parts, *[None] * len(value)], strict=False)
    )


def hints_of(hint: Any) -> list[Any]:
    return list(get_type_hints(hint).values() if hasattr(hint, "_fields") else get_args(hint))


def encoded(batch: Any) -> bytes:
    """Encode a batch of messages in the wire format, without validation. Each message is given as a plain list."""
    if not isinstance(batch, list):
        return encode_fixed_width(batch)
    parts = [b"\x9a" + len(batch).to_bytes(4)]
    for row in batch:
        if isinstance(row, list) and row and type(row[0]) is int and 0 <= row[0] < 256:
            hints = [None, *FIELDS.get(row[0], ()), *[None] * len(row)]
            parts += [bytes([0x80 + len(row), 0x18, row[0]]), *map(encode_fixed_width, row[1:], hints, strict=False)]
        else:
            parts.append(encode_fixed_width(row))
    return b"".join(parts)


FIELDS = {kind: hints_of(cls) for cls, kind in KINDS.items()}


def assert_refused(value: object) -> MalformedMessage:
    with pytest.raises(MalformedMessage) as caught:
        decode_messages(encoded(value))
    assert isinstance(caught.value, RemoteProtocolError)
    assert caught.value.code == "malformed-authenticated"
    return caught.value


def test_every_message_has_a_number_and_an_example_here() -> None:
    everything = {*get_args(RaftMessage), *get_args(NodeMessage)}
    assert everything == set(KINDS)
    assert everything == {type(message) for message in EXAMPLES}


def test_message_numbers_and_fields_match_the_documented_format() -> None:
    page = (Path(__file__).parents[3] / "docs/internals/formats.md").read_text()
    lines = re.findall(r"^\| (\d+) \| (\w+) \| (.*) \|$", page, re.MULTILINE)
    table = {name: (int(number), fields) for number, name, fields in lines}
    for cls, number in KINDS.items():
        assert table[cls.__name__] == (number, ", ".join(cls._fields))


def test_encoded_messages_do_not_change() -> None:
    assert encode_messages([(0, HeartbeatReply(3, 18))]) == bytes.fromhex(
        "9a00000001 85 1806 1b0000000000000000 1b0000000000000003 1b0000000000000012 f4"
    )
    assert encode_messages([(7, AppendEntries(3, 100, 2, 99, 17, (Entry(3, 101, 1, b"ab"),)))]) == bytes.fromhex(
        "9a00000001 88 1803 1b0000000000000007"
        "1b0000000000000003 1b0000000000000064 1b0000000000000002 1b0000000000000063 1b0000000000000011"
        "9a00000001 84 1b0000000000000003 1b0000000000000065 1b0000000000000001 5a00000002 6162"
    )


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_every_message_survives_a_round_trip(message: Message) -> None:
    ((group, decoded),) = decode_messages(encode_messages([(5, message)]))
    assert group == 5
    assert message == decoded
    assert type(message) is type(decoded)
    assert shape(message) == shape(decoded)


def shape(value: object) -> object:
    """
    Return the type of `value`. For a tuple, also include the types of its items, recursively.

    An IntEnum is reported as `int`, because that is how it is sent on the wire.
    """
    if isinstance(value, tuple):
        return (type(value), *map(shape, value))
    return int if isinstance(value, int) and not isinstance(value, bool) else type(value)


def test_a_batch_keeps_its_order_and_its_groups() -> None:
    batch = [(group, message) for group in (0, 1, INT_MAX) for message in EXAMPLES]
    assert batch == decode_messages(encode_messages(batch))
    assert decode_messages(encode_messages([])) == []


@pytest.mark.parametrize(
    "message",
    [SnapshotStatus(1, True), Entry(1, 1, 1, b""), "text", None, 7, (1, 2)],
    ids=lambda message: type(message).__name__,
)
def test_objects_that_are_not_wire_messages_cannot_be_encoded(message: Any) -> None:
    with pytest.raises(LocalProtocolError):
        encode_messages([(0, message)])


def test_values_that_cbor_cannot_encode_are_not_sent() -> None:
    with pytest.raises(LocalProtocolError):
        encode_messages([(0, StatusReply(1, object()))])  # type: ignore[arg-type]
    with pytest.raises(LocalProtocolError):
        encode_messages([(0, Refusal("code", "\ud800"))])


def test_a_batch_that_is_too_large_is_neither_sent_nor_decoded() -> None:
    with pytest.raises(LocalProtocolError):
        encode_messages([(0, StatusQuery(1))] * (schema.MESSAGES_MAX + 1))
    with pytest.raises(LocalProtocolError):
        encode_messages([(0, SnapshotChunk(1, META, 1, 0, bytes(256 * 1024)))] * 32)
    row = rows((0, StatusQuery(1)))[0]
    assert_refused([row] * (schema.MESSAGES_MAX + 1))
    with pytest.raises(MalformedMessage):
        decode_messages(bytes(schema.BATCH_BYTES_MAX + 1))


BAD_SCALARS: list[object] = [None, -1, 2**63, 2**64 - 1, 1.0, True, "1", b"1", [], {}, [1]]


@pytest.mark.slow
@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_every_field_of_every_message_has_one_type_and_range(message: Message) -> None:
    data = rows((0, message))
    for parent, key in places(data[0]):
        original = parent[key]
        for bad in BAD_SCALARS:
            if type(bad) is type(original) and (not isinstance(bad, int) or 0 <= bad <= INT_MAX):
                continue
            parent[key] = bad
            assert_refused(data)
        parent[key] = original
    assert decode_messages(encoded(data)) == [(0, message)]


def places(value: list[Any]) -> list[tuple[list[Any], int]]:
    """Return a (list, index) pair for every item in the nested lists."""
    found: list[tuple[list[Any], int]] = []
    for key, item in enumerate(value):
        found.append((value, key))
        if isinstance(item, list):
            found += places(item)
    return found


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_a_wrong_number_of_fields_is_refused(message: Message) -> None:
    data = rows((0, message))
    row = data[0]
    assert_refused([row[:-1]])
    assert_refused([[*row, 0]])
    for parent, key in places(row):
        if isinstance(parent[key], list):  # no array may contain None
            original = parent[key]
            parent[key] = [*original, None]
            assert_refused(data)
            parent[key] = original


@pytest.mark.parametrize(
    "value", [None, 1, "x", {}, [None], [1], [{}], [[]], [[5]], [["5", 0]], [[5.0, 0]], [[None, 0]]], ids=repr
)
def test_a_batch_must_be_an_array_of_messages(value: object) -> None:
    assert_refused(value)


@pytest.mark.parametrize("kind", [0, max(KINDS.values()) + 1, 255, 2**40, -3, True])
def test_an_unknown_kind_is_refused(kind: int) -> None:
    assert_refused([[kind, 0, 1, 2, 3]])


def test_one_bad_message_invalidates_the_whole_batch() -> None:
    data = rows((0, StatusQuery(1)), (0, StatusQuery(2)))
    data[1][2] = -1
    assert_refused(data)


def test_an_entry_kind_is_one_byte() -> None:
    data = rows((0, AppendEntries(3, 100, 2, 99, 17, (Entry(3, 101, 255, b""),))))
    assert decode_messages(encoded(data))
    data[0][7][0][2] = 256
    assert_refused(data)


def resized(value: Any, owner: str, field: str, size: int) -> Iterator[Any]:
    """
    Yield copies of `value`, each with one field resized to `size`.

    `owner` is a class name, and `field` names a field of that class. One copy is yielded for each instance of the class
    found in `value`. If `field` ends in "[]", an item of the field is resized instead.
    """
    if not isinstance(value, tuple):
        return
    record: Any = value
    if type(record).__name__ == owner:
        name = field.removesuffix("[]")
        old = getattr(record, name)
        if name == field:
            yield record._replace(**{name: stretched(old, size)})
        elif isinstance(old[0], tuple):  # a (name, endpoint) pair
            yield record._replace(**{name: ((old[0][0], stretched(old[0][1], size)),)})
        else:
            yield record._replace(**{name: (stretched(old[0], size),)})
    for place, item in enumerate(record):
        for new in resized(item, owner, field, size):
            yield tuple.__new__(type(record), (*record[:place], new, *record[place + 1 :]))


def stretched(value: Any, size: int) -> Any:
    if not isinstance(value, tuple):
        return ("n" if isinstance(value, str) else b"n") * size
    if value and isinstance(value[0], Entry):
        return tuple(value[0]._replace(index=value[0].index + place) for place in range(size))
    return value[:1] * size


def longer(where: tuple[str, str], by: int) -> Message:
    """Return a message in which one field is too long.

    `where` gives the class name and the field name, and `by` is the number of items beyond the field's limit.
    """
    message: Message = next(
        new for example in reversed(EXAMPLES) for new in resized(example, *where, LIMITS[where] + by)
    )
    return message


@pytest.mark.slow
@pytest.mark.parametrize("where", [where for where in LIMITS if where != ("Entry", "kind")], ids=".".join)
def test_every_length_is_bounded_and_the_bound_itself_is_allowed(where: tuple[str, str]) -> None:
    allowed = longer(where, 0)
    assert decode_messages(encode_messages([(0, allowed)])) == [(0, allowed)]
    with pytest.raises(MalformedMessage, match="limit"):
        decode_messages(encode_messages([(0, longer(where, 1))]))


def test_names_inside_arrays_are_bounded() -> None:
    for message in (
        InstallSnapshot(1, SnapshotMeta(1, 1, Configuration(("n" * 256,)))),
        Form(b"", (("n" * 256, b""),)),
        Form(b"", (("n", bytes(256)),)),
    ):
        with pytest.raises(MalformedMessage, match="limit"):
            decode_messages(encode_messages([(0, message)]))


QUERY = "9a00000001 84 180c 1b0000000000000000 1b0000000000000001 f4"


@pytest.mark.parametrize(
    ("data", "why"),
    [
        ("", "empty"),
        (QUERY + "00", "trailing byte"),
        (QUERY[:-2], "truncated"),
        (QUERY[:-2] + "f7", "undefined"),
        ("81 84 0c 00 01 f4", "the shortest encoding instead of the fixed one"),
        ("9affffffff" + QUERY[10:], "four billion messages"),
        ("9a00000001 84 180e 1b0000000000000000 7a00000001 ff 7a00000000", "not UTF-8"),
        ("9a00000001 84 180d 1b0000000000000000 1b0000000000000001 5a00000002 00", "truncated string"),
    ],
)
def test_invalid_cbor_of_an_authenticated_peer_has_its_own_code(data: str, why: str) -> None:
    """A separate error code is useful because an authenticated peer that sends garbage is buggy or compromised."""
    assert decode_messages(bytes.fromhex(QUERY)) == [(0, StatusQuery(1))]
    with pytest.raises(MalformedMessage) as caught:
        decode_messages(bytes.fromhex(data))
    assert caught.value.code == "malformed-authenticated", why


# -- the comparison with cbor2


def values(hint: Any, where: tuple[str, str] = ("", "")) -> st.SearchStrategy[Any]:
    """Return a strategy that generates valid values of the type `hint`."""
    if hint is int:
        return st.integers(0, LIMITS.get(where, INT_MAX))
    if hint in (bool, bytes, str):
        return {bool: st.booleans(), bytes: st.binary(max_size=16), str: st.text(max_size=16)}[hint]
    if hasattr(hint, "_fields"):
        return st.builds(hint, *[values(h, (hint.__name__, name)) for name, h in get_type_hints(hint).items()])
    parts = get_args(hint)
    return st.lists(values(parts[0]), max_size=4).map(tuple) if ... in parts else st.tuples(*map(values, parts))


BATCHES = st.lists(st.tuples(values(int), st.one_of(*map(values, KINDS))), max_size=3)


def plain(value: Any) -> Any:
    return [plain(item) for item in value] if isinstance(value, tuple | list) else value


def as_rows(batch: list[tuple[int, Message]]) -> Any:
    return plain([(KINDS[type(message)], group, *message) for group, message in batch])


def conforms(value: Any, hint: Any, where: tuple[str, str] = ("", "")) -> bool:
    """Return True if a value decoded by cbor2 matches the type `hint` and its limits."""
    if hint is int:
        return type(value) is int and 0 <= value <= LIMITS.get(where, INT_MAX)
    if hint in (bool, bytes, str):
        return type(value) is hint and (hint is bool or len(value) <= LIMITS.get(where, NAME_MAX))
    parts = hints_of(hint)
    if type(value) is not list:
        return False
    if ... in parts:
        element = (where[0], f"{where[1]}[]")
        return len(value) <= LIMITS[where] and all(conforms(item, parts[0], element) for item in value)
    places = [where] * len(parts) if get_origin(hint) else [(hint.__name__, name) for name in hint._fields]
    return len(value) == len(parts) and all(map(conforms, value, parts, places, strict=True))


def read_by_cbor2(data: bytes) -> Any:
    """
    Decode a batch of messages with cbor2, and return each message as a plain list.

    Return None if any message is invalid, or if `data` does not follow the wire format exactly.
    """
    classes = {kind: cls for cls, kind in KINDS.items()}
    with suppress(cbor.CBORError, KeyError, TypeError, ValueError):
        batch = cbor.decode(data)
        if all(conforms(group, int) and conforms(rest, classes[kind]) for kind, group, *rest in batch):
            return batch if type(batch) is list and encoded(batch) == data else None
    return None


def assert_agrees_with_cbor2(data: bytes) -> None:
    try:
        ours = as_rows(decode_messages(data))
    except MalformedMessage:
        ours = None
    assert repr(ours) == repr(read_by_cbor2(data))  # compare reprs, because True == 1


@pytest.mark.slow
@fuzz
@given(BATCHES)
def test_any_batch_is_valid_cbor_with_the_same_values(batch: list[tuple[int, Message]]) -> None:
    data = encode_messages(batch)
    assert repr(cbor2.loads(data)) == repr(as_rows(batch))
    assert repr(decode_messages(data)) == repr(batch)


@pytest.mark.slow
@fuzz
@given(BATCHES, st.data())
def test_a_damaged_batch_is_accepted_if_and_only_if_cbor2_finds_it_valid(
    batch: list[tuple[int, Message]], data: st.DataObject
) -> None:
    damaged = bytearray(encode_messages(batch))
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, len(damaged)))
        damaged[at : at + data.draw(st.integers(0, 2))] = data.draw(st.binary(max_size=2))
    assert_agrees_with_cbor2(bytes(damaged))


@pytest.mark.slow
@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_the_decoder_agrees_with_cbor2_about_every_truncation_and_damaged_byte(message: Message) -> None:
    data = encode_messages([(0, message)])
    for at in range(min(len(data), 200)):
        assert_agrees_with_cbor2(data[:at])
        for bit in (0x01, 0x20, 0x80):
            assert_agrees_with_cbor2(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :])


@fuzz
@given(st.binary(max_size=80))
def test_arbitrary_bytes_raise_only_malformed_message(data: bytes) -> None:
    assert_agrees_with_cbor2(data)


def test_a_message_cannot_declare_a_field_of_an_unsupported_type() -> None:
    class Measurement(NamedTuple):
        value: float

    with pytest.raises(TypeError, match=r"Measurement\.value has the type .*float.*cannot be sent"):
        layout_of(Measurement, {})


@pytest.mark.slow
def test_the_lists_in_a_batch_from_a_client_are_limited_together() -> None:
    requests = Requests((WireRequest(1, 1, 1, 1, 1, b""),) * 512)
    query = GossipQuery(1, 1, 1, Place(0, 0), (b"map",) * schema.LIMITS["GossipQuery", "maps"], ())
    assert len(decode_messages(encode_messages([(0, requests), (0, query)]), is_from_client=True)) == 2
    for data in (encode_messages([(0, requests)] * 11), encode_messages([(0, query)] * 2)):
        assert decode_messages(data)  # a member forwards the requests of many clients
        with pytest.raises(MalformedMessage, match="the lists of one batch"):
            decode_messages(data, is_from_client=True)
