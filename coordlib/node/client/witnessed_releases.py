"""
How a client lets the release of a lock return before it is committed. This module performs no I/O.

The leader may send a `ReleaseTicket` with a grant. The client sends that ticket to every member as a *copy* of the
release, and the caller continues once all of them have confirmed it. `node.member.witness` is the members' side.

Copies only save time. If a member does not confirm one, the release completes with its commit, like any other command.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from coordlib.node.release_tickets import ReleaseTicket
from coordlib.operations.backoff import backoff
from coordlib.operations.special_requests import WitnessedRelease

__all__ = ["WitnessedReleases"]

TICKETS_MAX: Final = 64
"""The maximum number of unused tickets that a client remembers. The oldest is dropped first."""

# The range of the pause in sending copies, after some were not confirmed sooner than a commit would have been.
PAUSE_MS: Final = 2
PAUSE_MS_MAX: Final = 10_000


class WitnessedReleases:
    """A client's tickets, and the confirmations of the latest release for which it has sent copies."""

    def __init__(self) -> None:
        self._tickets: dict[int, ReleaseTicket] = {}  # by token, oldest first
        self._release: WitnessedRelease | None = None
        self._copy_id = 0  # the request id of its copies
        self._unconfirmed: set[str] = set()  # the members that have yet to confirm them
        self._commit_due_ms = 0  # when it would have been committed without copies
        self._miss_count = 0  # the number of consecutive releases whose copies have not saved time
        self._paused_until_ms = 0

    def add_ticket(self, data: bytes) -> None:
        ticket = ReleaseTicket.decode(data)
        if ticket is not None:
            self._tickets[ticket.token] = ticket
        if len(self._tickets) > TICKETS_MAX:
            del self._tickets[next(iter(self._tickets))]

    def begin(self, release: WitnessedRelease, copy_id: int, members: Set[str], commit_ms: int) -> bytes | None:
        """
        Return the body of the copies for a release that is being sent, or None if it must wait for its commit.

        Args:
            members: The members to which this client is connected.
            commit_ms: How long the latest command took.
        """
        now = release.sent_ms
        ticket = self._tickets.pop(release.token, None)
        if ticket is None or members != set(ticket.members) or now < self._paused_until_ms:
            return None
        self._release = release
        self._copy_id = copy_id
        self._unconfirmed = set(ticket.members)
        self._commit_due_ms = now + commit_ms + 1  # both times are rounded to milliseconds
        # Count this as a miss until it succeeds, because a member that does not confirm a copy sends nothing.
        self._paused_until_ms = now + backoff(self._miss_count, PAUSE_MS, PAUSE_MS_MAX)
        self._miss_count += 1
        return ticket.encode()

    def confirm(self, member: str, copy_id: int, now: int) -> WitnessedRelease | None:
        """Record a member's confirmation. If it was the last that was missing, return the release."""
        if copy_id != self._copy_id:
            return None
        self._unconfirmed.discard(member)
        if self._unconfirmed:
            return None
        if now <= self._commit_due_ms:
            self._miss_count = 0
            self._paused_until_ms = 0
        release, self._release = self._release, None
        return release
