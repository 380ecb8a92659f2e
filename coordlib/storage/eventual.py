"""
The file in which a member saves its eventual maps, so that they survive a restart.

Eventual maps are replicated by gossip between the members instead of by Raft, so their data is not in the log. For each
key, the file has a state (see `coordlib.eventual.strategies`) and a *change number*, which orders the changes on this
member. The file also has one record of notes, from which gossip resumes after a restart. This module interprets neither
states nor notes.

The file is a `Database`, which maps bytes to bytes. Its keys are the CBOR array [map id, key], and its values are the
change number (8 bytes, big-endian) followed by the state.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import Final, TypeAlias

from coordlib import cbor
from coordlib.storage.database import Database

__all__ = ["EventualFile", "SavedState"]

NAME: Final = "eventual.db"
_NOTES: Final = b"notes"  # the database key of the notes; it cannot collide, because it is not a CBOR array
_REMEDY: Final = (
    f"move all files {NAME}* out of the directory, and start the member again. It then gets the eventual maps from the "
    "other members. Writes that only this disk had are lost: without other members, restore a backup instead"
)

SavedState: TypeAlias = tuple[bytes, bytes, int, bytes]
"""A stored entry of an eventual map: (map id, key, change number, state)."""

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
        Store `states` and delete the (map id, key) pairs in `gone`, in one atomic and durable write.

        `notes` is opaque metadata that is saved in the same write, replacing the previous value.
        """
        # A value of None tells the database to delete the key.
        changes: dict[bytes, bytes | None] = dict.fromkeys(map(cbor.encode, gone))
        for map_id, key, change_number, state in states:
            changes[cbor.encode((map_id, key))] = change_number.to_bytes(8) + state
        self._database.write(changes | {_NOTES: notes})

    def close(self) -> None:
        self._database.close()
