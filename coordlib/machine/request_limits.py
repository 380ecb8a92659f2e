"""
The limits on the lists in a request, which bound the time that a member spends on it.

One thread serves requests and sends heartbeats. If a request takes longer than the election timeout, the other members
elect a new leader, and the client then sends the same request to that leader. Merely decoding 4 MiB of tiny items takes
long enough. `commands` therefore calls these checks before it decodes a request. They examine the *shape* of the
encoded CBOR, meaning its number of items and its longest list, and so cover every list at any depth.

Unlike `Limits`, the limits here are not part of the state. They never apply to a command that is already in the log,
because a leader of an earlier version may have accepted it.

These limits are not declared in each command's annotations either. The annotations also determine how a logged command
is applied, and the author of a new command could forget to add the limits.

Three kinds of request are accepted even though they can take longer than an election timeout, because refusing them
would break a documented use:

* a transaction that fills its 4 MiB with events;
* a transaction with 4,096 locks and 64 branches;
* the merge of a key in an eventual map that concurrent writes have grown to 4 MiB.

Such a request may depose a leader. The deposed member then waits longer for its successor (see `raft.patience`), so the
elections do not repeat indefinitely.
"""

from __future__ import annotations

from typing import Final

from coordlib.cbor import Shape, measure
from coordlib.errors import UsageError

__all__ = ["LIST_LENGTH_MAX", "check_command_shape", "check_query_shape"]

LIST_LENGTH_MAX: Final = 16_384
"""The maximum length of any list or mapping. Most have a stricter limit in `Limits`."""

QUERY_ITEMS_MAX: Final = 32_768
"""The maximum number of CBOR items in a query, at all depths. A transaction's largest read has about 29,000."""

COMMAND_ITEMS_MAX: Final = 131_072
"""The maximum number of CBOR items in a command, excluding stream events. The largest transaction has about 95,000."""

# What an encoded stream event looks like, for estimating the number of events in a command without decoding it.
_EVENT_PREFIX: Final = b"\x84\x50"  # an array of four fields, which begins with an id of 16 bytes
_EVENT_ITEMS: Final = 5  # the array and its fields
_EVENT_SIZE_BYTES_MIN: Final = 22


def check_command_shape(data: bytes) -> None:
    """Raise `UsageError` if a new command has too many items."""
    items_max = COMMAND_ITEMS_MAX
    shape = measure(data, items_max, LIST_LENGTH_MAX)
    if shape.items > items_max:
        # A transaction may fill its 4 MiB with stream events, so allow extra items for them and measure again. Both
        # estimates of the number of events can be too high but never too low, so no valid command is rejected.
        events = min(data.count(_EVENT_PREFIX), len(data) // _EVENT_SIZE_BYTES_MIN)
        if events:
            items_max += _EVENT_ITEMS * events
            shape = measure(data, items_max, LIST_LENGTH_MAX)
    _check(shape, items_max)


def check_query_shape(data: bytes) -> None:
    """Raise `UsageError` if a query has too many items."""
    _check(measure(data, QUERY_ITEMS_MAX, LIST_LENGTH_MAX), QUERY_ITEMS_MAX)


def _check(shape: Shape, items_max: int) -> None:
    if shape.longest > LIST_LENGTH_MAX:
        raise _too_many("one list", "list_length_max", LIST_LENGTH_MAX, shape.longest)
    if shape.items > items_max:
        raise _too_many("all its lists", "request_items_max", items_max, shape.items)


def _too_many(where: str, limit: str, maximum: int, wanted: int) -> UsageError:
    return UsageError(
        f"the request is too large: {limit} is {maximum}, and it has at least {wanted} items in {where}. "
        "Nothing was changed. Split it into calls with at most 4096 keys, events or other items each",
        limit=limit,
        maximum=maximum,
        wanted=wanted,
    )
