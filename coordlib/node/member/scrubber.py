"""
Detects corruption in a member's event files in the background, and repairs it with data from other members.

The events of streams are kept in files that may go unread for a long time, so damage could otherwise remain unnoticed
until no intact copy is left. The log and the snapshot need no such checks, because they are read at every start and are
soon replaced. An event is identified by its position, and a `file` by the position of its first event.

The member's main loop calls `Scrubber.tick`, which does two jobs in small steps, so as not to hold up that loop:

* Checking. The member slowly rereads all its events, over and over. One such reading is a *pass*. The storage lists
  each file that it finds damaged in `EventStorage.damage`.
* Repairing, one file at a time. An event is identical on every member, so any intact copy will do. A repair keeps the
  intact events of a file and fetches only the others, so two members can repair each other even if the same file is
  damaged on both.

A member with damaged events still votes and leads, because its log is intact. Old events are mostly read when a member
is replaced, which is the worst moment for another one to stop. A repair writes a new file, because repairing in place
would need an intact index and would write to the bad sector again. It cannot simply copy a peer's file, because each
member's files have different boundaries and checksums.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from coordlib.errors import EventDamaged, StorageCorrupt
from coordlib.machine.kind import EventUnavailable
from coordlib.machine.streams import Streams
from coordlib.node.actions import Actions
from coordlib.node.member.group import ConsensusGroup
from coordlib.node.timers import Timer
from coordlib.storage.base import EventStorage
from coordlib.wire.messages import EventsQuery, EventsReply

__all__ = ["Scrubber"]

# The limits of one step of checking, which keep it to about a millisecond of the node thread.
STEP_EVENTS: Final = 1024
STEP_BYTES: Final = 1 << 20
STEP_EVERY_MS: Final = 250
PAUSE_MS: Final = 5000  # between two passes

REPLY_BYTES: Final = 256 << 10  # the size limit for the events in one reply to a peer
REPLY_MS: Final = 3000  # how long to wait before asking the next peer
RETRY_MS: Final = 10_000  # after a repair has failed
FREE_BYTES_MIN: Final = 16 << 20  # free space that a repair leaves for the log
DAMAGE_SHOWN_MAX: Final = 10  # the number of damaged files that `status` describes

_FIRST_POSITION: Final = 1

_REMEDY: Final = (
    "Its repair needs another member that has it, and free space for one file. If no member has it, restore a backup, "
    "or drop it with `keep_events`"
)


@dataclass(slots=True)
class _Repair:
    """The repair of one file, which is in progress."""

    file: int
    wanted: int = 0  # the position of the event requested from the last peer in `asked`, or 0 if none
    asked: list[str] = field(default_factory=list)  # the peers that have been asked for that event


class Scrubber:
    """
    Checks this member's event files in the background, and repairs damaged files with events from other members.

    It is also the `EventSource` through which queries and backups read events.

    Args:
        out: Receives the messages to send and the lines to log.
        peers: Returns the names of the other members that are connected.
    """

    def __init__(self, events: EventStorage, out: Actions, peers: Callable[[], list[str]]) -> None:
        self.timer = Timer(0)  # for `tick`
        self._events = events
        self._out = out
        self._peers = peers
        # Checking.
        self._position: int | None = None  # the next event to check, or None before the first pass
        self._check_due_ms = 0
        self._is_hurried = False  # an operator is waiting for this pass
        self._requested_passes = 0  # by operators, through `check_all`
        # Repairing.
        self._repaired_files = 0
        self._repair: _Repair | None = None
        self._repair_due_ms = 0
        self._failed_repairs: dict[int, int] = {}  # by file: when to try again
        self._reported: set[tuple[int, str]] = set()  # (file, name of the log message) for `_log_once`

    # -- for readers

    @property
    def first(self) -> int:
        return self._events.first

    def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
        """
        Return events starting at `position`, and schedule a repair if their file is damaged.

        Raises:
            EventUnavailable: The file is being repaired, so the caller should try again.
            EventDamaged: The repair has failed.
        """
        try:
            return self._events.read(position, count_max, size_bytes_max)
        except StorageCorrupt as error:
            file = error.details.get("file")
            if file is None:
                raise  # the error concerns no particular file, so there is nothing to repair
            self.schedule()
            if file not in self._failed_repairs:
                raise EventUnavailable from error
            raise EventDamaged(f"{self._events.damage[file]}. {_REMEDY}") from error

    # -- time

    def schedule(self) -> None:
        """
        Set the timer for the next check or repair.

        Call this regularly, because code that reads the storage directly may have found damage, too.
        """
        if self._events.damage:
            self.timer.set(min(self._check_due_ms, self._repair_due_ms))
        else:
            self.timer.set(self._check_due_ms)

    def tick(self, group: ConsensusGroup, now: int, wall_ms: int) -> None:
        """Check the next batch of events, and advance the repair of any damaged file."""
        if group.machine.is_loading:  # it is not known yet which events to check
            self._check_due_ms = max(self._check_due_ms, now + STEP_EVERY_MS)
        if now >= self._check_due_ms:
            streams = group.machine.kind(Streams)
            self._check(max(streams.first, self._events.first), streams.next, now, wall_ms)
        if self._events.damage and now >= self._repair_due_ms:
            repair = self._repair or self._begin_repair(now)
            if repair is not None:
                self._continue_repair(repair, now)
                # If the wanted event has expired, the other members may have deleted it, and the repair would never
                # finish. In that case only, this call takes a snapshot, so that this member can delete the event too.
                group.release_events(before=repair.wanted + 1)
        self.schedule()

    # -- checking

    def check_all(self) -> None:
        """Start checking all events at full speed, and retry all failed repairs."""
        self._position = _FIRST_POSITION
        self._check_due_ms = 0
        self._is_hurried = True
        self._requested_passes += 1
        self._retry_failed_repairs()

    def _check(self, first: int, end: int, now: int, wall_ms: int) -> None:
        """Read the next batch of the events from `first` to `end`. The storage records any damage that it finds."""
        if self._position is None:
            # Start the first pass at an arbitrary position, for which the wall clock serves as a random number.
            # Otherwise a member that restarts often would never reach its newest events.
            self._position = first + wall_ms % (end - first) if first < end else first
        position = max(self._position, first)
        if position >= end:  # the pass is complete
            self._position = _FIRST_POSITION
            self._check_due_ms = now + PAUSE_MS
            self._is_hurried = False
            return
        try:
            self._position = position + len(self._events.read(position, STEP_EVENTS, STEP_BYTES))
        except StorageCorrupt:
            self._position = self._events.end_of(position)  # the repair reads the rest of this file
        pause_ms = 1 if self._is_hurried else STEP_EVERY_MS
        self._check_due_ms = now + pause_ms

    # -- repairing

    def link_up(self) -> None:
        """Retry failed repairs immediately, because a newly connected peer may have the missing events."""
        self._retry_failed_repairs()

    def _retry_failed_repairs(self) -> None:
        self._failed_repairs.clear()
        if self._repair is None:
            self._repair_due_ms = 0
        self.schedule()

    def _begin_repair(self, now: int) -> _Repair | None:
        """Start repairing the damaged file that is due first. Return None if all of them are waiting for a retry."""
        due_ms, file = min((self._failed_repairs.get(file, 0), file) for file in self._events.damage)
        if due_ms > now:
            self._repair_due_ms = now + STEP_EVERY_MS  # another damaged file may be found in the meantime
            return None
        self._log_once(logging.WARNING, "events.damaged", file, "It is being repaired. Check the disk")
        self._repair = _Repair(file)
        return self._repair

    def _continue_repair(self, repair: _Repair, now: int, events: Sequence[bytes] = ()) -> None:
        """
        Take the next step in repairing an event file: copy intact events, or ask a peer for the damaged ones.

        `events` holds any events that have just been received from a peer.
        """
        file = repair.file
        storage = self._events
        self._repair_due_ms = now + 1  # continue almost at once, unless this step has to wait for a peer
        if file not in storage.damage:  # the file has been dropped
            self._end_repair(file)
            return
        if storage.free_bytes < FREE_BYTES_MIN:
            storage.cancel_repair()
            self._postpone_repair(file, now)
            return
        # Copy one batch of intact events to a new file, which replaces the damaged one when it is complete. The result
        # is the position of an event that must be fetched from a peer, or 0 if none is needed at present.
        wanted = storage.repair(file, position=repair.wanted, events=events)
        if wanted != repair.wanted:
            repair.wanted = wanted
            repair.asked = []
        if file not in storage.damage:  # that was the last batch
            self._end_repair(file)
            self._repaired_files += 1
            self._out.log(logging.INFO, "events.repaired", f"repaired the file that begins with event number {file}")
        elif wanted:
            self._ask_next_peer(repair, now)

    def _ask_next_peer(self, repair: _Repair, now: int) -> None:
        """Request the wanted event from a peer that has not been asked yet, or postpone the repair if none is left."""
        peer = next((name for name in self._peers() if name not in repair.asked), None)
        if peer is None:
            self._postpone_repair(repair.file, now)
            return
        repair.asked.append(peer)
        self._repair_due_ms = now + REPLY_MS
        self._out.send(peer, EventsQuery(repair.wanted))

    def _end_repair(self, file: int) -> None:
        self._repair = None
        self._failed_repairs.pop(file, None)
        self._reported = {(other_file, name) for other_file, name in self._reported if other_file != file}

    def _postpone_repair(self, file: int, now: int) -> None:
        self._repair = None
        self._failed_repairs[file] = now + RETRY_MS
        self._log_once(logging.ERROR, "events.unrepaired", file, _REMEDY)

    def receive(self, name: str, message: EventsQuery | EventsReply, now: int) -> None:
        """Answer a trusted member's request for events, or continue the current repair with the events in its reply."""
        repair = self._repair
        if isinstance(message, EventsQuery):
            events: list[bytes] = []
            with suppress(StorageCorrupt):
                events = self._events.read(message.position, STEP_EVENTS, REPLY_BYTES)
            self._out.send(name, EventsReply(message.position, tuple(events)))
        elif repair is not None and repair.asked:
            is_awaited = name == repair.asked[-1] and message.position == repair.wanted
            if is_awaited:
                self._continue_repair(repair, now, message.events)
        self.schedule()

    # -- status

    def _log_once(self, level: int, name: str, file: int, advice: str) -> None:
        """Log a message about the damage to `file`, unless a message with this `name` was already logged for it."""
        if (file, name) not in self._reported:
            self._reported.add((file, name))
            self._out.log(level, name, f"{self._events.damage[file]}. {advice}")

    def status(self) -> dict[str, Any]:
        damage = self._events.damage
        is_repairing = any(file not in self._failed_repairs for file in damage)
        descriptions = []
        for file, text in list(damage.items())[:DAMAGE_SHOWN_MAX]:
            advice = _REMEDY if file in self._failed_repairs else "It is being repaired"
            descriptions.append(f"{text}. {advice}")
        return {
            "checks": self._requested_passes,
            "is_checking": self._is_hurried or is_repairing,
            "repaired_files": self._repaired_files,
            "damaged_files": len(damage),
            "damage": descriptions,
        }
