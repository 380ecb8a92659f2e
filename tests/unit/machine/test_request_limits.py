"""Every list in a request is limited before it is decoded, and the limits never apply to the log."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordlib.cbor import decode, encode
from coordlib.errors import RemoteProtocolError, UsageError
from coordlib.machine.ids import IdWindows
from coordlib.machine.locks import Locks
from coordlib.machine.map_changes import NAME_SEPARATOR
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.request_limits import LIST_LENGTH_MAX
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.transactions import Transactions
from coordlib.txn.gtid import join_gtid
from tests.support.harnesses.machine import COMMANDS, QUERIES, ready

LAYOUT = (41, 12, 10, 1, 0, 1)
GTID = join_gtid(1000, 1, 0)
SMALLEST_EVENT = (bytes(16), "a", b"", b"")
CONDITION = Maps.range_is_at.part(b"map", 0)  # no condition or write has more arguments than these
WRITE = Maps.put_key.part(b"map", b"key", b"")


def names(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def participants(count: int) -> list[tuple[str, str, bytes]]:
    return [("db", "a", name) for name in names(count)]


LONGEST_COMMANDS: dict[str, tuple[int, Callable[[int], bytes]]] = {
    "claim": (256, lambda n: Locks.claim.encode(names(n))),
    "exclude": (LIST_LENGTH_MAX, lambda n: IdWindows.exclude.encode(b"ids", LAYOUT, 0, [(0, 1)] * n)),
    "update": (4096, lambda n: Maps.update.encode(b"map", dict.fromkeys(names(n), b""))),
    "append": (4096, lambda n: Streams.append.encode(b"stream", ANY, [SMALLEST_EVENT] * n)),
    "forget": (4096, lambda n: Transactions.forget.encode([(GTID, b"branch")] * n)),
    "participants": (64, lambda n: Transactions.pin.encode(GTID, participants(n), [])),
    "guards": (4096, lambda n: Transactions.pin.encode(GTID, participants(1), [(b"lock", 1)] * n)),
    "promote": (
        LIST_LENGTH_MAX,
        lambda n: MemberRegistry.request.encode(add=[], remove=[], replace=[], promote=["a"] * n),
    ),
    "decide": (
        4096,
        lambda n: Transactions.decide.encode(
            GTID, 2000, participants(64), [(b"lock", 1)] * n, [CONDITION] * n, [WRITE] * n, [WRITE] * n
        ),
    ),
}

LONGEST_QUERIES: dict[str, tuple[int, Callable[[int], bytes]]] = {
    "obstacle": (LIST_LENGTH_MAX, lambda n: Locks.obstacle.encode(names(n), 1)),
    "pinning": (LIST_LENGTH_MAX, lambda n: Locks.pinning.encode(["db"] * n)),
    "feed": (LIST_LENGTH_MAX, lambda n: Streams.feed.encode(types=["a"] * n)),
    "scan": (LIST_LENGTH_MAX, lambda n: Streams.scan.encode(0, 1, False, None, ["a"] * n, 1)),
    "changes": (LIST_LENGTH_MAX, lambda n: Maps.changes.encode(NAME_SEPARATOR.join(names(n)), 0)),
    "get_many": (4096, lambda n: Maps.get_many.encode(b"map", names(n))),
    "read": (4096, lambda n: Transactions.read.encode([CONDITION] * n, Maps.get_many.part(b"map", names(4096)))),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LONGEST_COMMANDS)
def test_the_longest_command_is_applied_and_a_longer_one_is_refused(name: str) -> None:
    length, make = LONGEST_COMMANDS[name]
    driver, session = ready()
    driver.run(session, Locks.acquire.encode(b"lock"))
    with pytest.raises(UsageError):
        driver.machine.check(session, 2, 0, make(length + 1))
    driver.machine.check(session, 2, 0, make(length))
    driver.run(session, make(length))


@pytest.mark.parametrize("name", LONGEST_QUERIES)
def test_the_longest_query_is_answered_and_a_longer_one_is_refused(name: str) -> None:
    length, make = LONGEST_QUERIES[name]
    driver, _ = ready()
    driver.ask(make(length))
    with pytest.raises(UsageError, match="too large"):
        driver.ask(make(length + 1))


def test_a_long_list_in_any_argument_is_refused_from_its_length_alone() -> None:
    """The list is cut short, so the decoder would have reported a malformed request."""
    driver, session = ready()
    long_list = b"\x9a" + (LIST_LENGTH_MAX + 1).to_bytes(4) + bytes(5000)
    for example in [*COMMANDS.values(), *QUERIES.values()]:
        items = decode(example)
        for place in range(1, len(items)):
            body = example[:1] + b"".join(map(encode, items[:place])) + long_list
            with pytest.raises(UsageError, match="list_length_max"):
                driver.machine.check(session, 1, 0, body)
            assert driver.machine.is_out_of_range(body)  # so the refusal of a resent command is definite too
            with pytest.raises(UsageError, match="list_length_max"):
                driver.ask(body)


def test_nested_lists_are_limited_together() -> None:
    driver, session = ready()
    with pytest.raises(UsageError, match="request_items_max"):
        driver.ask(Transactions.read.encode([CONDITION] * 4096, Transactions.read.part([CONDITION] * 4096)))
    with pytest.raises(UsageError, match="request_items_max"):
        driver.machine.check(session, 1, 0, encode([Locks.claim.number, [[[[0] * 20] * 20] * 20] * 20]))


@pytest.mark.slow
def test_a_transaction_can_be_filled_with_events() -> None:
    driver, session = ready()
    writes = [Streams.append_events.part(name, [SMALLEST_EVENT] * 4096) for name in names(46)]
    driver.machine.check(session, 1, 0, Transactions.decide.encode(b"", writes=writes))


def test_a_long_list_that_an_earlier_version_has_logged_is_still_applied() -> None:
    driver, session = ready()
    driver.run(session, IdWindows.exclude.encode(b"ids", LAYOUT, 0, [(0, 5)] * 50_000))
    worker, *_ = driver.run(session, IdWindows.lease.encode(b"ids", LAYOUT, 1000))
    assert worker == 5


def test_the_keys_of_a_command_are_checked_before_and_after_it_is_logged() -> None:
    driver, session = ready()
    driver.refusal(session, encode([Maps.update.number, b"map", {1: bytes(5000)}]), RemoteProtocolError, "byte string")
