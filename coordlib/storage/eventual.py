"""The eventual maps of a member, in a `Database`. Disk: see docs/internals/formats-disk.md."""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import Final, TypeAlias

from coordlib import cbor
from coordlib.storage.database import Database

__all__ = ["EventualFile", "SavedState"]

NAME: Final = "eventual.db"
_NOTES: Final = b"notes"  # no other key is like it
_REMEDY: Final = (
    f"move all files {NAME}* out of the directory, and start the member again. It then gets the eventual maps from the other "
    "members. Writes that only this disk had are lost: without other members, restore a backup instead"
)

SavedState: TypeAlias = tuple[bytes, bytes, int, bytes]
"""Map, key, number of its last change, state."""


class EventualFile:
    """For one thread at a time. Its methods raise as those of `Database`."""

    def __init__(self, directory: str) -> None:
        self._database = Database(f"{directory}/{NAME}", _REMEDY)

    def load(self) -> tuple[list[SavedState], bytes]:
        """Open the file. Returns all states in the order of their numbers, and the notes."""
        items = self._database.open()
        notes = items.pop(_NOTES, b"")
        states: list[SavedState] = []
        while items:  # so that no state is in memory twice
            place, value = items.popitem()
            id, key = cbor.decode(place)
            states.append((id, key, int.from_bytes(value[:8]), value[8:]))
        return sorted(states, key=itemgetter(2)), notes

    def write(self, states: Iterable[SavedState], gone: Iterable[tuple[bytes, bytes]], notes: bytes) -> None:
        """Remove states, store others, and replace the notes: all of it, or nothing. Durable when this returns."""
        changes: dict[bytes, bytes | None] = dict.fromkeys(map(cbor.encode, gone))
        for id, key, number, state in states:
            changes[cbor.encode((id, key))] = number.to_bytes(8) + state
        self._database.write(changes | {_NOTES: notes})

    def close(self) -> None:
        self._database.close()
