"""
The member's side of `coordlib doctor --state`, which checks that all members have the same replicated state.

The command asks each member for a *digest*, which is a hash of its state at one log index, and compares the results
(see `monitoring.comparison`). A client is identified by its route. This module performs no I/O.

A member keeps no old states, so a client must ask for an index that the member has not passed. At that index, the
member opens a snapshot, and hashes it in slices while it continues to apply entries. The client repeats its query until
the digest is ready.

A mismatch is only reported and never acted on, because the majority is not necessarily right, and stopping a member
would turn a bug in the comparison into an outage. A marker in the log would need a quorum and a key that may write, and
a running hash would slow down every write. Derived indexes are not hashed, so a fault in one shows only after it has
changed the stored state.

Invariant: a digest covers the state at exactly the requested index.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any, Final

from coordlib.machine.machine import Machine
from coordlib.machine.snapshots import SnapshotSource
from coordlib.node.timers import Timer
from coordlib.wire.messages import DigestStage

__all__ = ["StateDigests"]

OPEN_MAX: Final = 4
"""
The maximum number of unfinished digests. Further clients must wait.

Each open snapshot costs memory, because it keeps the old values of whatever is overwritten in the meantime.
"""

IDLE_MS_MAX: Final = 10_000
"""How long an unfinished digest is kept after its client has last asked for it."""

SLICE_BYTES: Final = 64 * 1024  # how much of the state is hashed between two pauses
PAUSE_MS_MIN: Final = 2
PAUSE_MS_MAX: Final = 100
PAUSE_FACTOR: Final = 3
"""A pause lasts this many times as long as the work before it, so that most of the CPU is left for requests."""


class _Digest:
    """
    The hash of the state at one index.

    Its stage goes from WAITING through HASHING to DONE, or from WAITING to MISSED if the member has passed the index.
    """

    _state: SnapshotSource  # the snapshot, which `capture` sets and which is open only in the stage HASHING

    def __init__(self, index: int, now: int) -> None:
        self.index = index
        self.asked_ms = now  # when the client last asked for this digest
        self.stage = DigestStage.WAITING
        self.hashed_bytes = 0
        self.value = b""  # the hash, once the stage is DONE
        self._hash = hashlib.sha256()

    def capture(self, machine: Machine) -> None:
        """Open a snapshot if the machine is exactly at the requested index, or give up if it has passed it."""
        if self.stage is not DigestStage.WAITING:
            return
        if machine.applied_index == self.index:
            self._state = machine.begin_snapshot()
            self.stage = DigestStage.HASHING
        elif machine.applied_index > self.index:
            self.stage = DigestStage.MISSED

    def hash_slice(self) -> None:
        data = self._state.next(SLICE_BYTES)
        if data is None:
            self._state.close()
            self.value = self._hash.digest()
            self.stage = DigestStage.DONE
        else:
            self._hash.update(data)
            self.hashed_bytes += len(data)

    def close(self) -> None:
        if self.stage is DigestStage.HASHING:
            self._state.close()


class StateDigests:
    """
    The digests that clients have asked this member for, at most one for each client.

    Attributes:
        unfinished: The digests that are waiting for their index or being computed, by the client's route.
        timer: Fires when `tick` should be called.
    """

    def __init__(self, machine: Machine, clock: Callable[[], int]) -> None:
        self.unfinished: dict[bytes, _Digest] = {}
        self.timer = Timer()
        self._all: dict[bytes, _Digest] = {}  # by route, including the finished ones
        self._machine = machine
        self._clock = clock

    def ask(self, route: bytes, index: int, now: int) -> dict[str, Any]:
        """Return the reply to a `DigestQuery`. A query for a new index replaces the client's previous digest."""
        applied_index = self._machine.applied_index
        digest = self._all.get(route)
        if digest is None or digest.index != index:
            self.forget(route)
            if len(self.unfinished) >= OPEN_MAX:
                return {"stage": DigestStage.BUSY.value, "applied_index": applied_index}
            digest = _Digest(index, now)
            self._all[route] = digest
            self.unfinished[route] = digest
            self.timer.no_later_than(now + PAUSE_MS_MIN)
        digest.asked_ms = now
        digest.capture(self._machine)
        return {
            "stage": digest.stage.value,
            "applied_index": applied_index,
            "hashed_bytes": digest.hashed_bytes,
            "digest": digest.value,
        }

    def capture(self) -> None:
        """Open a snapshot for each digest whose index has been reached. Call this before applying each entry."""
        for digest in self.unfinished.values():
            digest.capture(self._machine)

    def forget(self, route: bytes) -> None:
        self.unfinished.pop(route, None)
        if route in self._all:
            self._all.pop(route).close()

    def tick(self, now: int) -> None:
        """Hash one slice of each open snapshot, and discard the digests that their clients have abandoned."""
        begin_ms = self._clock()
        for route, digest in list(self.unfinished.items()):
            if now - digest.asked_ms > IDLE_MS_MAX:
                self.forget(route)
            elif digest.stage is DigestStage.HASHING:
                digest.hash_slice()
            elif digest.stage is not DigestStage.WAITING:
                del self.unfinished[route]  # DONE or MISSED; the result stays in `_all` for the client
        if self.unfinished:
            end_ms = self._clock()
            pause_ms = max(PAUSE_MS_MIN, PAUSE_FACTOR * (end_ms - begin_ms))
            self.timer.set(end_ms + min(pause_ms, PAUSE_MS_MAX))
