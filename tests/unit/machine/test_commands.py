"""Tests of the catalogue of commands and queries: numbers, shapes, limits and replies."""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

import pytest

from coordlib import errors
from coordlib.cbor import encode
from coordlib.errors import IndeterminateError, KeyExists, RemoteProtocolError, UsageError
from coordlib.machine import commands
from coordlib.machine.commands import StaleRequest, UnknownCommand
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.machine import KINDS, Machine
from coordlib.machine.map_replies import ChangeRow
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.sessions import Sessions
from coordlib.machine.snapshots import Block
from coordlib.machine.streams import Streams
from coordlib.machine.transactions import Transactions
from tests.support.completeness import check_complete
from tests.support.harnesses.machine import COMMANDS, LAYOUT, NONCE, QUERIES

LIMITS = Limits()


def test_there_is_an_example_of_every_command_and_query() -> None:
    check_complete(
        required=[command.name for command in commands.COMMANDS.values()],
        listed=[command.name for command in COMMANDS],
        where="COMMANDS in tests/support/harnesses/machine.py",
    )
    check_complete(
        required=[query.name for query in commands.QUERIES.values()],
        listed=[query.name for query in QUERIES],
        where="QUERIES in tests/support/harnesses/machine.py",
    )
    for declared, data in COMMANDS.items():
        assert commands.decode_command(data, LIMITS)[0] is declared
    for asked, data in QUERIES.items():
        assert commands.decode_query(data, LIMITS)[0] is asked


def test_the_format_reference_lists_every_number_and_argument() -> None:
    page = "docs/internals/formats-machine.md"
    text = (Path(__file__).parents[3] / page).read_text()
    rows = [f"| {block.value} | {block.name} |" for block in Block]
    for known in (commands.COMMANDS, commands.QUERIES, commands.CONDITIONS, commands.WRITES):
        for number, declared in known.items():
            rows.append(f"| {number} | {declared.name} | {', '.join(declared._names)} |")
    missing = [row for row in rows if f"\n{row}" not in text]
    assert not missing, f"add these rows to {page}: {missing}"
    for kind in KINDS:
        for name in (*kind.FIELDS, *kind.TABLES):
            assert re.search(rf"\n\| {kind.__name__} \|.*\b{name}\b", text), f"add {name} to {kind.__name__} in {page}"


def types_in(hint: Any) -> Iterator[Any]:
    """Yield an annotation and all those inside it, including the fields of named tuples."""
    yield hint
    inner_hints = get_type_hints(hint).values() if hasattr(hint, "_fields") else get_args(hint)
    for inner in inner_hints:
        yield from types_in(inner)


def test_every_reply_has_a_precise_type_and_long_ones_have_named_fields() -> None:
    """See the docstring of `coordlib.machine.commands` for the convention."""
    vague = set()
    unnamed = set()
    for declared in [*commands.COMMANDS.values(), *commands.QUERIES.values()]:
        hints = get_type_hints(declared.function, include_extras=True)
        reply = hints.pop("return")
        embeds_query = any(commands.QueryPart in types_in(argument) for argument in hints.values())
        if reply == commands.Reply and not embeds_query:
            vague.add(declared.name)
        for hint in types_in(reply):
            if get_origin(hint) is tuple and len(get_args(hint)) >= 4:
                unnamed.add((declared.name, len(get_args(hint))))
    assert not vague, "annotate these with the types of their fields instead of `Reply`"
    # Members build a row of `Maps.changes` for every change and watcher, so only its readers use `ChangeRow`.
    assert unnamed == {("Maps.changes", len(ChangeRow._fields))}, "declare a NamedTuple for four or more fields"


def test_positional_keyword_and_default_arguments_encode_to_the_same_bytes() -> None:
    expected = encode([Maps.scan.number, b"m", b"", None, None, 5, None, False, False])
    assert expected == Maps.scan.encode(b"m", limit_bytes=5)
    assert expected == Maps.scan.encode(b"m", b"", None, None, 5, None, False)


def test_the_entry_header_has_a_fixed_layout_of_33_bytes() -> None:
    data = commands.pack_entry(1, 2, 3, 4, b"operation")
    assert data == bytes.fromhex("01" + "0000000000000001 0000000000000002 0000000000000003 0000000000000004") + (
        b"operation"
    )
    assert commands.unpack_entry(data) == (1, 2, 3, 4, b"operation")


@pytest.mark.parametrize("data", [b"", b"\x01" * 32, b"\x02" + bytes(40), bytes(40)])
def test_an_entry_in_an_unknown_format_stops_the_node(data: bytes) -> None:
    with pytest.raises(UnknownCommand):
        commands.unpack_entry(data)


def test_an_unknown_command_stops_the_node_even_inside_a_transaction() -> None:
    transaction = [Transactions.decide.number, b"", 0, [], [], [], [[999, b"x"]], None]
    for data in (encode([999, b"x"]), encode(transaction)):
        with pytest.raises(UnknownCommand) as caught:
            commands.decode_command(data, LIMITS)
        assert caught.value.details["number"] == 999


def test_an_unknown_query_is_refused() -> None:
    """Unlike an unknown command, an unknown query need not stop the node, because queries never change the state."""
    with pytest.raises(RemoteProtocolError):
        commands.decode_query(encode([999, b"x"]), LIMITS)


def test_only_the_leaders_own_commands_are_internal() -> None:
    internal = {declared for declared in COMMANDS if declared.is_internal}
    assert {
        Sessions.expire,
        Sessions.checkpoint,
        MemberRegistry.log_time,
        MemberRegistry.record_disk,
        MemberRegistry.record_endpoint,
        MemberRegistry.settle,
        Locks.tidy,
        Locks.continue_tokens,
        IdWindows.pool_workers,
        Maps.tidy,
        Streams.tidy,
        Streams.introduce,
    } == internal
    machine = Machine()
    for declared in internal:
        with pytest.raises(UsageError, match="own"):
            machine.check(0, 0, 0, COMMANDS[declared])


@pytest.mark.parametrize(
    "operation",
    [
        b"",
        b"\xff",
        encode([]),
        encode([True, b"x"]),
        encode({}),
        encode(7),
        encode([Maps.put.number]),
        encode([Maps.put.number, b"m", b"k", b"v", None]),
        encode([Maps.put.number, "m", b"k", b"v"]),
        encode([Maps.put.number, b"m", 1, b"v"]),
        encode([Maps.put.number, b"m", b"k", None]),
        encode([[b"lock"], Maps.put.number, b"m", b"k", b"v"]),
        encode([[b"lock", -1], Maps.put.number, b"m", b"k", b"v"]),
        encode([[b"lock", True], Maps.put.number, b"m", b"k", b"v"]),
        encode([[b"lock", 1]]),
        encode([Maps.update.number, b"m", [b"k", b"v"]]),
        encode([Maps.update.number, b"m", {b"k": "v"}]),
        encode([Maps.update.number, b"m", {1: b"v"}]),
        encode([Locks.acquire.number, b"lock", 1]),
        encode([Locks.release.number, b"lock", 1 << 63]),
        encode([Sessions.open.number, b"short", 1000, "x"]),
        encode([Sessions.open.number, NONCE, 1000, b"x"]),
        b"\x84\x01\x50" + NONCE + b"\x19\x03\xe8\x63\xed\xa0\x80",
        encode([Sessions.expire.number, [1, "2"]]),
        encode([Sessions.expire.number, 1]),
        encode([Sessions.checkpoint.number, [[1, -2]]]),
        encode([Sessions.checkpoint.number, [[1]]]),
        encode([Sessions.checkpoint.number, {}]),
        encode([IdWindows.lease.number, b"n", [41, 12, 10, 1, 0], 1000]),
        encode([IdWindows.lease.number, b"n", [41, 12, 10, 1, 0, True], 1000]),
        encode([IdWindows.lease.number, b"n", "layout", 1000]),
        encode([IdWindows.renew.number, b"n", -1, 1, 1000]),
    ],
)
def test_malformed_commands_are_a_protocol_error(operation: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        commands.decode_command(operation, LIMITS)


@pytest.mark.parametrize(
    ("limit", "make"),
    [
        ("name_size_bytes_max", lambda size: Sessions.open.encode(NONCE, 1000, "n" * size)),
        ("name_size_bytes_max", lambda size: Maps.delete.encode_guarded((b"n" * size, 1), b"m", b"k")),
        ("ids_window_ms_max", lambda size: IdWindows.renew.encode(b"n", 0, 1, size)),
    ],
)
def test_a_limit_is_inclusive_and_is_named_in_the_error(limit: str, make: Callable[[int], bytes]) -> None:
    limits = Limits()._replace(**{limit: 150})
    commands.decode_command(make(150), limits)
    with pytest.raises(UsageError) as caught:
        commands.decode_command(make(151), limits)
    assert (limit, 150, 151) == (
        caught.value.details["limit"],
        caught.value.details["maximum"],
        caught.value.details["wanted"],
    )


def test_an_oversized_entry_is_refused_before_it_is_decoded() -> None:
    with pytest.raises(UsageError) as caught:
        commands.decode_command(b"\xff" * 101, Limits(entry_size_bytes_max=100))
    assert caught.value.details["limit"] == "entry_size_bytes_max"


@pytest.mark.parametrize(
    "operation",
    [
        Locks.acquire.encode(b""),
        Maps.limit_history.encode(0),
        Maps.clear.encode(b""),
        Sessions.open.encode(NONCE, 1, "x"),
        IdWindows.lease.encode(b"n", (0, 12, 10, 1, 0, 1), 1000),
        IdWindows.lease.encode(b"n", (64, 12, 10, 1, 0, 1), 1000),
        IdWindows.lease.encode(b"n", (1, 53, 10, 1, 0, 1), 1000),
        IdWindows.lease.encode(b"n", (41, 12, 10, 0, 0, 1), 1000),
        IdWindows.lease.encode(b"n", (41, 12, 10, 10_001, 0, 1), 1000),
        IdWindows.lease.encode(b"n", (41, 12, 10, 1, 1 << 48, 1), 1000),
        IdWindows.lease.encode(b"n", (41, 12, 10, 1, 0, 2), 1000),
        IdWindows.lease.encode(b"n", LAYOUT, 0),
        IdWindows.renew.encode(b"n", 0, 1, 0),
        IdWindows.skip.encode(1 << 48),
    ],
)
def test_an_argument_out_of_range_is_a_usage_error(operation: bytes) -> None:
    with pytest.raises(UsageError):
        commands.decode_command(operation, LIMITS)


def test_every_error_keeps_its_class_message_and_details_in_a_reply() -> None:
    classes = [getattr(errors, name) for name in errors.__all__]
    for kind in [item for item in classes if isinstance(item, type)] + [StaleRequest, UnknownCommand]:
        error = commands.error_reply(commands.encode_error(kind("what to do", limit="x", maximum=3)))
        assert error is not None
        assert type(error) is kind
        assert (error.message, error.details["maximum"]) == ("what to do", 3)
        assert type(pickle.loads(pickle.dumps(error))) is kind


def test_an_unknown_error_code_raises_indeterminate_error() -> None:
    """An error code from a newer version does not reveal whether the command took effect."""
    with pytest.raises(IndeterminateError) as caught:
        commands.decode_reply(encode(["novel", "something new", {"x": 1}]))
    assert caught.value.details["unknown_code"] == "novel"


def test_details_without_a_cbor_form_become_text() -> None:
    error = commands.error_reply(commands.encode_error(KeyExists("there", keys=[1, 2])))
    assert error is not None and error.details["keys"] == "[1, 2]"


@pytest.mark.parametrize(
    "reply",
    [
        b"",
        encode([]),
        encode([1]),
        encode([False]),
        encode(["quota", "x"]),
        encode(["quota", b"x", {}]),
        encode(["quota", "x", {"message": 1}]),
        encode(["quota", "x", {"self": 1}]),
        encode(["quota", "x", {1: 1}]),
        encode(["quota", "x", []]),
    ],
)
def test_a_malformed_reply_is_a_protocol_error(reply: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        commands.decode_reply(reply)
