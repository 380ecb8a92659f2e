"""
The argument types of the commands and queries in `maps`.

The state machine validates each argument of a request against the annotation of its parameter (`commands.check_of`).
`Annotated[type, "name"]` limits the argument's length to the field of `Limits` with that name, and
`Annotated[type, function]` calls the function, which raises an error if the argument is invalid.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Final, TypeAlias

from coordlib.errors import UsageError
from coordlib.machine.commands import check_uint, malformed
from coordlib.machine.limits import Limits, too_large
from coordlib.machine.map_changes import NAME_SEPARATOR
from coordlib.machine.request_limits import LIST_LENGTH_MAX

__all__ = ["HISTORY_SIZES", "Bound", "HistorySize", "Key", "Names", "Pairs", "Value"]

HISTORY_SIZES: Final = range(4 << 20, (1 << 30) + 1)  # the valid values of `history_size_bytes_max`: 4 MiB to 1 GiB


def _check_bound(value: Any, limits: Limits) -> None:
    if type(value) is not bytes:
        raise malformed("not bytes")
    # A bound may be one byte longer than a key, because a range that starts just after `key` starts at `key + b"\0"`.
    if len(value) > limits.key_size_bytes_max + 1:
        raise too_large("a bound of the range", "key_size_bytes_max", limits.key_size_bytes_max, len(value) - 1)


def _check_names(value: Any, _limits: Limits) -> None:
    if type(value) is not bytes:
        raise malformed("not bytes")
    count = value.count(NAME_SEPARATOR) + 1
    if count > LIST_LENGTH_MAX:
        raise too_large("the list of maps", "list_length_max", LIST_LENGTH_MAX, count)


def _check_history_size(value: Any, limits: Limits) -> None:
    check_uint(value, limits)
    if value not in HISTORY_SIZES:
        raise UsageError(f"the size of the history must be between 4 MiB and 1 GiB, not {value} bytes")


Key: TypeAlias = Annotated[bytes, "key_size_bytes_max"]
Value: TypeAlias = Annotated[bytes, "value_size_bytes_max"]
Pairs: TypeAlias = Annotated[Mapping[Key, Value], "update_pairs_max"]
Bound: TypeAlias = Annotated[bytes, _check_bound]  # the start or the end of a range of keys
Names: TypeAlias = Annotated[bytes, _check_names]  # the names of several maps, joined by `NAME_SEPARATOR`
HistorySize: TypeAlias = Annotated[int, _check_history_size]
