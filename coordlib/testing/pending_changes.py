"""Unsynced changes to the content of a simulated file, and how a power failure loses, tears and reorders them."""

from __future__ import annotations

from typing import NamedTuple, Protocol

__all__ = ["PendingChange", "RandomSource", "apply_change", "draw_surviving_parts", "shuffle_changes"]

_SECTOR_SIZES = (512, 4096)  # in bytes

# One random number decides the fate of each change: it is lost below the first limit, kept whole below the second, and
# otherwise torn.
_LOST_BELOW = 0.35
_WHOLE_BELOW = 0.65


class PendingChange(NamedTuple):
    """An unsynced file change: a write of `data` at `offset` or, if `data` is None, an extension to `offset` bytes."""

    offset: int
    data: bytes | None


class RandomSource(Protocol):
    """The methods of `random.Random` that a simulated power failure needs."""

    def random(self) -> float: ...

    def randrange(self, stop: int, /) -> int: ...


def apply_change(content: bytearray, change: PendingChange) -> None:
    offset, data = change
    if data is None:
        content.extend(bytes(max(0, offset - len(content))))
        return
    if offset > len(content):
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def draw_surviving_parts(change: PendingChange, rng: RandomSource) -> list[PendingChange]:
    """Decide at random which parts of `change` survive a power failure."""
    draw = rng.random()
    if draw < _LOST_BELOW:
        return []
    # An extension of the file or a write of a single byte cannot be torn.
    if draw < _WHOLE_BELOW or change.data is None or len(change.data) < 2:
        return [change]
    return _tear(change, rng)


def shuffle_changes(changes: list[PendingChange], rng: RandomSource) -> None:
    """Shuffle `changes` in place with the Fisher-Yates algorithm, because a `RandomSource` has no `shuffle`."""
    for position in range(len(changes) - 1, 0, -1):
        other = rng.randrange(position + 1)
        changes[position], changes[other] = changes[other], changes[position]


def _tear(change: PendingChange, rng: RandomSource) -> list[PendingChange]:
    """Simulate a torn write by returning either a random prefix of `change` or a random subset of its sectors."""
    offset, data = change
    assert data is not None
    if rng.random() < 0.5:
        return [PendingChange(offset, data[: 1 + rng.randrange(len(data) - 1)])]
    sector = _SECTOR_SIZES[rng.randrange(len(_SECTOR_SIZES))]
    parts: list[PendingChange] = []
    start = 0
    while start < len(data):
        next_sector_offset = ((offset + start) // sector + 1) * sector
        end = min(len(data), next_sector_offset - offset)
        if rng.random() < 0.5:
            parts.append(PendingChange(offset + start, data[start:end]))
        start = end
    return parts
