"""Storage for a member's eventual maps, in a `Database`. The format is described in docs/internals/formats-disk.md."""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import Final, TypeAlias

from coordlib import cbor
from coordlib.storage.database import Database

__all__ = ["EventualFile", "SavedState"]

NAME: Final = "eventual.db"
_NOTES: Final = b"notes"  # cannot collide with any other key
_REMEDY: Final = (
    f"move all files {NAME}* out of the directory, and start the member again. It then gets the eventual maps from the "
    "other members. Writes that only this disk had are lost: without other members, restore a backup instead"
)

SavedState: TypeAlias = tuple[bytes, bytes, int, bytes]
"""A stored entry of an eventual map: (map, key, number of the last change, state)."""

_change_number_of: Final = itemgetter(2)


class EventualFile:
    """
    The file that stores a member's eventual maps.

    It is not thread-safe, and raises the same errors as `Database`.
    """

    def __init__(self, directory: str) -> None:
        self._database = Database(f"{directory}/{NAME}", _REMEDY)

    def load(self) -> tuple[list[SavedState], bytes]:
        """Open the file, and return the saved states sorted by change number, and the `notes` from the last `write`."""
        items = self._database.open()
        notes = items.pop(_NOTES, b"")
        states: list[SavedState] = []
        while items:  # consume the dict, so that no state is in memory twice
            stored_key, value = items.popitem()
            map_id, key = cbor.decode(stored_key)
            change_number = int.from_bytes(value[:8])
            state = value[8:]
            states.append((map_id, key, change_number, state))
        return sorted(states, key=_change_number_of), notes

    def write(self, states: Iterable[SavedState], gone: Iterable[tuple[bytes, bytes]], notes: bytes) -> None:
        """
        Store `states` and delete the keys in `gone`, in one atomic and durable write.

        `notes` is opaque metadata that is saved in the same write, replacing the previous value.
        """
        changes: dict[bytes, bytes | None] = dict.fromkeys(map(cbor.encode, gone))
        for map_id, key, change_number, state in states:
            changes[cbor.encode((map_id, key))] = change_number.to_bytes(8) + state
        self._database.write(changes | {_NOTES: notes})

    def close(self) -> None:
        self._database.close()
