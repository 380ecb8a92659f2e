"""
The result of `Minter.mint_many` for layouts in which consecutive ids are not evenly spaced.

A block stores a range of *ticks*. A tick is an id without its worker number: `unit << sequence_bits | sequence`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import overload

__all__ = ["IdBlock"]


class IdBlock(Sequence[int]):
    """
    A compact sequence of consecutive ids, used instead of a `range` when the worker is not in the layout's lowest bits.

    Blocks are immutable and hashable, and slicing a block returns a block. Two blocks are equal if they contain the
    same ids in the same order.
    """

    __slots__ = ("_sequence_mask", "_ticks", "_worker_bits", "_worker_part")

    def __init__(self, ticks: range, sequence_bits: int, worker_bits: int, worker: int) -> None:
        self._ticks = ticks
        self._worker_bits = worker_bits
        self._sequence_mask = (1 << sequence_bits) - 1
        self._worker_part = worker << sequence_bits

    def _id_of(self, tick: int) -> int:
        """Return the id for `tick`, by inserting the worker number between its unit and its sequence number."""
        sequence = tick & self._sequence_mask
        unit_part = tick ^ sequence
        return (unit_part << self._worker_bits) | self._worker_part | sequence

    def __len__(self) -> int:
        return len(self._ticks)

    @overload
    def __getitem__(self, index: int) -> int: ...
    @overload
    def __getitem__(self, index: slice) -> IdBlock: ...
    def __getitem__(self, index: int | slice) -> int | IdBlock:
        if isinstance(index, slice):
            part = IdBlock.__new__(IdBlock)
            part._ticks = self._ticks[index]
            part._worker_bits = self._worker_bits
            part._sequence_mask = self._sequence_mask
            part._worker_part = self._worker_part
            return part
        return self._id_of(self._ticks[index])

    def __iter__(self) -> Iterator[int]:
        return map(self._id_of, self._ticks)

    def __contains__(self, value: object) -> bool:
        if not isinstance(value, int):
            return False
        sequence = value & self._sequence_mask
        unit_part = (value >> self._worker_bits) & ~self._sequence_mask
        tick = unit_part | sequence
        return tick in self._ticks and self._id_of(tick) == value

    def _key(self) -> tuple[object, ...]:
        """Return the value by which blocks are compared and hashed. All empty blocks are equal."""
        return (self._ticks, self._worker_bits, self._sequence_mask, self._worker_part) if self._ticks else ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, IdBlock) and self._key() == other._key()

    def __hash__(self) -> int:
        return hash(self._key())

    def __repr__(self) -> str:
        return f"<IdBlock of {len(self)} ids from {self[0]} to {self[-1]}>" if self else "<IdBlock, empty>"
