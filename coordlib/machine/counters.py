"""
Named, signed 64-bit counters. Every counter starts at 0, and counters that are 0 are not stored.

A counter is changed either by a command of its own, or by a write within a transaction. Both describe their effect as
`changes`, a mapping from each counter's name to its new value. `growth` checks the changes against the limits, and
`change` applies them. `coordlib.machine.commands` explains the decorators, whose numbers identify the methods in the
log and in requests.
"""

import struct
from collections.abc import Mapping
from itertools import islice

from coordlib.errors import QuotaExceeded
from coordlib.machine.commands import INT_RANGE, Int, KeyRole, Name, Uint, command, condition, query, write
from coordlib.machine.kind import Context, Kind
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES, exceeded
from coordlib.machine.table import BytesTable

__all__ = ["Counters"]

_VALUE = struct.Struct(">q")


class Counters(Kind):
    """The replicated state of all counters. Only non-zero values are stored."""

    TABLES = ("table",)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.table = BytesTable(context)

    @command(80, KeyRole.CLIENT)
    def add(self, name: Name, amount: Int = 1) -> tuple[int]:
        """
        Add `amount` to a counter, and reply with the new value.

        Raises:
            QuotaExceeded: The new value does not fit in 64 bits, or there are too many counters.
        """
        value = self._value(name) + amount
        self._set({name: value})
        return (value,)

    @command(81, KeyRole.CLIENT)
    def set(self, name: Name, value: Int) -> tuple[()]:
        """Set a counter to `value`. Raise QuotaExceeded if there would be too many counters."""
        self._set({name: value})
        return ()

    @add.before_append
    def _check_add(self, name: bytes, amount: int) -> None:
        self.context.check_room(self.growth({name: self._value(name) + amount}))

    @set.before_append
    def _check_set(self, name: bytes, value: int) -> None:
        self.context.check_room(self.growth({name: value}))

    @query(80, KeyRole.READ_ONLY)
    def value(self, name: Name) -> tuple[int]:
        """Reply with the counter's current value."""
        return (self._value(name),)

    @query(81, KeyRole.READ_ONLY)
    def listing(self, after: Name | None = None, limit: Uint = 1000) -> tuple[list[tuple[bytes, int]], bool]:
        """List the counters that are not 0 by name. Reply with [name, value] rows, and whether more follow."""
        limit = max(1, min(limit, self.context.scan_items_max))
        start = b"" if after is None else after + b"\0"  # the lowest name that sorts after `after`
        items = islice(self.table.items(start), limit + 1)  # an extra item shows whether more follow
        rows = [(name, _VALUE.unpack(record)[0]) for name, record in items]
        return rows[:limit], len(rows) > limit

    # --- in transactions ----------------------------------------------------------------------------------

    @condition(3)
    def equals(self, name: Name, value: Int) -> bool:
        return self._value(name) == value

    @write(3)
    def increase(self, changes: dict[bytes, int], name: Name, amount: Int) -> None:
        """Add `amount` to a counter within a transaction. Concurrent additions do not conflict with each other."""
        changes[name] = changes.get(name, self._value(name)) + amount

    @write(4)
    def replace(self, changes: dict[bytes, int], name: Name, value: Int) -> None:
        """Set a counter to `value` within a transaction."""
        changes[name] = value

    def growth(self, changes: Mapping[bytes, int]) -> int:
        """Return the number of bytes that setting these values would add. Raise QuotaExceeded at a limit."""
        added = 0  # the number of counters that are created, minus the number that return to 0
        size = 0
        for name, value in changes.items():
            if value not in INT_RANGE:
                raise QuotaExceeded(
                    f"counter {name.decode(errors='replace')!r} is {self._value(name)} and would become {value}: "
                    "a counter has 64 bits",
                    limit="counter",
                    maximum=INT_RANGE[-1],
                    wanted=value,
                )
            is_stored = name in self.table
            entry_bytes = ENTRY_OVERHEAD_BYTES + len(name) + _VALUE.size
            if value != 0 and not is_stored:
                added += 1
                size += entry_bytes
            elif value == 0 and is_stored:
                added -= 1
                size -= entry_bytes
        maximum = self.context.limits.counters_max
        if added > 0 and len(self.table) + added > maximum:
            raise exceeded("counters_max", maximum, len(self.table) + added)
        self.context.data_growth_bytes += size
        return size

    def change(self, changes: Mapping[bytes, int]) -> None:
        for name, value in changes.items():
            # Let a transaction that has read this counter, with the query `value`, find out that it has changed.
            self.context.recent_changes.add(self.context.index, Counters.value.part(name))
            if value:
                self.table.put(name, _VALUE.pack(value))
            else:
                self.table.delete(name)

    # --- state --------------------------------------------------------------------------------------------

    def usage(self) -> dict[str, int]:
        return {"counters_max": len(self.table)}

    def counters(self) -> dict[str, int]:
        """Return statistics for monitoring, as every `Kind` does. These are not the values of the named counters."""
        return {"counters": len(self.table)}

    def _value(self, name: bytes) -> int:
        record = self.table.get(name)
        return 0 if record is None else int(_VALUE.unpack(record)[0])

    def _set(self, changes: Mapping[bytes, int]) -> None:
        self.context.check_room(self.growth(changes))
        self.change(changes)
