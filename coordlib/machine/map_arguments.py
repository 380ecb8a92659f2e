"""The argument types accepted by map commands and queries. See `commands.check_of`."""

from collections.abc import Mapping
from typing import Annotated, Any, Final, TypeAlias

from coordlib.errors import UsageError
from coordlib.machine.commands import check_uint, malformed
from coordlib.machine.limits import Limits, too_large
from coordlib.machine.map_changes import NAME_SEPARATOR
from coordlib.machine.request_limits import LIST_LENGTH_MAX

__all__ = ["HISTORY_SIZES", "Bound", "HistorySize", "Key", "Names", "Pairs", "Value"]

HISTORY_SIZES: Final = range(4 << 20, (1 << 30) + 1)  # in bytes


def _check_bound(value: Any, limits: Limits) -> None:
    if type(value) is not bytes:
        raise malformed("not bytes")
    # A bound may be one byte longer than a key, because `key + b"\0"` is the successor of `key`.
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
Bound: TypeAlias = Annotated[bytes, _check_bound]  # of a range of keys
Names: TypeAlias = Annotated[bytes, _check_names]  # of maps, joined by `NAME_SEPARATOR`
HistorySize: TypeAlias = Annotated[int, _check_history_size]
