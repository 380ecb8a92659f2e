"""
The thread that saves a member's eventual maps, so that a slow disk delays neither the node thread nor writers.

Eventual maps are replicated by gossip instead of through the Raft log, so they need storage of their own. The
member's driver passes each batch of changes (`SaveStates`) to `SavingThread`, which writes it to a `MapsStore`. A batch
has three parts:

* `states`: the keys that have changed. A member numbers its changes consecutively.
* `gone`: the deleted keys of which no record needs to be kept any longer.
* `notes`: how far this member has read the changes of other members, in a form that is opaque to the store.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Protocol

from coordlib.errors import StorageFailed
from coordlib.node.actions import SaveStates
from coordlib.operations.pool import WorkerPool

__all__ = ["MapsStore", "MemoryMaps", "SavingThread"]

log = logging.getLogger("coordlib")


_State = tuple[bytes, bytes, int, bytes]
"""The stored form of one key: the map, the key, the number of its last change, and its encoded state."""


def _change_number(state: _State) -> int:
    _map_name, _key, number, _encoded = state
    return number


class MapsStore(Protocol):
    """The storage interface for eventual maps. See `storage.eventual.EventualFile` for the on-disk implementation."""

    def load(self) -> tuple[list[_State], bytes]:
        """Return all stored keys in the order of their changes, and the notes of the last write."""

    def write(self, states: Iterable[_State], gone: Iterable[tuple[bytes, bytes]], notes: bytes) -> None:
        """Atomically store `states` and `notes`, and delete the (map, key) pairs in `gone`."""

    def close(self) -> None: ...


class MemoryMaps:
    """A `MapsStore` for a member without a disk. It outlives a restart of the member in the same process."""

    def __init__(self) -> None:
        self._states: dict[tuple[bytes, bytes], _State] = {}
        self._notes = b""

    def load(self) -> tuple[list[_State], bytes]:
        return sorted(self._states.values(), key=_change_number), self._notes

    def write(self, states: Iterable[_State], gone: Iterable[tuple[bytes, bytes]], notes: bytes) -> None:
        for map_and_key in gone:
            self._states.pop(map_and_key, None)
        for map_name, key, number, state in states:
            self._states[map_name, key] = (map_name, key, number, state)
        self._notes = notes

    def close(self) -> None:
        pass


class SavingThread:
    """A background thread that writes changes to eventual maps to storage, one batch at a time."""

    def __init__(self, file: MapsStore, name: str) -> None:
        self._file = file
        self.load = file.load  # called once at start-up, on the caller's thread
        self._name = name
        self._pool = WorkerPool(f"coordlib-{name}-saving", 1)
        self._has_failed = False  # the last write failed, and the warning has been logged

    def begin(self, batch: SaveStates, ended: Callable[[bool], None]) -> None:
        """
        Start saving `batch` in the background.

        When the write finishes, `ended` is called on the background thread with True on success and False on failure.
        """
        self._pool.submit(lambda: ended(self._write(batch)))

    def _write(self, batch: SaveStates) -> bool:
        try:
            self._file.write(batch.states, batch.gone, batch.notes)
        except StorageFailed as error:
            if not self._has_failed:
                text = "%s: eventual maps are not saved for now, and are only in memory: %s"
                log.warning(text, self._name, error, extra={"event": "eventual.not-saved"})
            self._has_failed = True
            return False
        self._has_failed = False
        return True

    def finish(self, batch: SaveStates | None, timeout_seconds: float) -> None:
        """
        Save the final `batch`, wait for all pending writes, and close the file.

        The file is left open if the writes do not finish within the timeout.
        """
        if batch is not None:
            self.begin(batch, lambda _: None)
        if self._pool.close(timeout_seconds, drain=True):
            self._file.close()
