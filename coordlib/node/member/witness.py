"""
How a member lets the release of a lock return before it is committed. This module performs no I/O.

The leader issues a `ReleaseTicket` with a grant. The client later sends that ticket to every member, as a *copy* of its
release, and continues once all of them have confirmed it (CURP, Park and Ousterhout, NSDI 2019). The lock still passes
on only through the log.

A lock and its release thus take three round trips and one sync, instead of four and two:

1. If a grant did not have to queue, the leader may attach a ticket. It names the grant, the term, the version of
   the member list, and the members.
2. To release the lock, the client sends the usual command to the leader, and the ticket to all members. It resends the
   command until it is committed.
3. A follower keeps the ticket and confirms it, if it is in that term and has that version of the member list.
4. The leader does the same if the command is in its log and it would issue the same ticket again. It then postpones the
   write for up to 3 ms, so that the client's next command can share the sync.
5. The caller continues when all members have confirmed, or when the command is committed.

Invariant: a member keeps a copy that it has confirmed until it has applied the release or the end of the session. As a
new leader, it serves no request until it has applied the release of every copy whose grant is still held. A
restart loses the copies, which `doubts` makes up for.

This is safe for three reasons:

* It is correct to tell the caller early that the release has succeeded. Every member was in the ticket's term after the
  release began, so there was no later leader, and the leader's state was current. This needs no clock. In that state
  the grant was held, and no entry ahead of the release takes it away. The release is its session's oldest unanswered
  command, which no limit refuses.
* No request that begins after the `with` block has ended can see the grant. On the same leader, a command follows the
  release in the log, and a query that covers the lock waits until the release is applied. Any later leader confirmed
  its copy in an earlier term, so the invariant applies. A member that joins later becomes a voter through an entry that
  follows the release.
* A copy cannot release any other grant. It is used only if the same session holds the same acquisition with the same
  token, and tokens never repeat. It is not a command, so it cannot get around a client key's role.

A release waits for its commit in these cases:

* The lock has waiters, a delay or a pin, or a limit on acquisitions is close.
* The cluster has one voter, a member is down, the membership is changing, or the cluster uses `reads="quorum"` or the
  log in etcd.
* The leader has more than eight unapplied commands, or over a third of the recent ones overlapped others. Such commands
  already share messages and syncs, so copies would only cost CPU time.
* The client has other commands in flight, or is not connected to exactly the ticket's members. If the confirmations are
  slower than a commit, it also stops using tickets for a time that doubles up to ten seconds.

These alternatives are not used:

* If only the leader answered early, under its lease, and was then cut off, the lock would look held until the holder
  resent its release.
* With copies on a majority, as in CURP, a new leader would have to collect them from the others before it could serve.
* If a new leader waited until every session had answered or expired, as in Chubby, every lock would stall for
  `session_ttl` after any failover in which a client has died.
* Without tickets, busy locks and busy clusters would get copies that are of no use.
* If the client did not wait at all, a block whose lock was broken would end normally. Callers that accept this can use
  `release(wait=False)`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from coordlib.errors import CoordError, SessionExpired
from coordlib.machine import commands
from coordlib.machine.commands import StaleRequest
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.members import MemberRegistry
from coordlib.node.member.observed_locks import observed_by_query
from coordlib.node.ordered_log import OrderedLog
from coordlib.node.release_tickets import ReleaseTicket
from coordlib.wire.messages import WireRequest

__all__ = ["EarlyReleases", "Witness"]

COPIES_MAX: Final = 4096
"""The maximum number of copies that a member keeps. While it is full, releases wait for their commit."""


class EarlyReleases(NamedTuple):
    """
    What a leader needs from its log in order to accept releases ahead of their commit.

    Attributes:
        list_members: Returns the names of all members if the leader may issue tickets now, and otherwise nothing.
        postpone_write: Allows the log to put off writing the entry with this index, given the current time.
        has_seen_all_copies: True if this member has been running since it founded the cluster.
    """

    list_members: Callable[[], tuple[str, ...]]
    postpone_write: Callable[[int, int], None]
    has_seen_all_copies: bool


class Witness:
    """
    A member's copies of releases and, on the leader, the releases that it has accepted ahead of their commit.

    Args:
        early_releases: None if every release must wait for its commit, in which case no tickets are issued.

    Attributes:
        copies: The acquisition and the token of each grant, by the session and the sequence of its release.
    """

    def __init__(self, log: OrderedLog, machine: Machine, early_releases: EarlyReleases | None) -> None:
        self.copies: dict[tuple[int, int], tuple[int, int]] = {}
        self._early_releases = early_releases
        self._log = log
        self._machine = machine
        self.reset()

    def reset(self) -> None:
        """Discard what belongs to a term as leader. The copies remain, because this member may lead again."""
        self.accepted: dict[int, tuple[bytes, ...]] = {}  # the locks of each unapplied release, by its log index

    # -- on every member -----------------------------------------------------------------------------------

    def keep(self, copy: WireRequest) -> bool:
        """Keep a copy as a follower, and return True if it may be confirmed."""
        ticket = ReleaseTicket.decode(copy.body)
        if ticket is None or not self._log.leader:
            return False
        # In a later term, this member might already have led without the copy. With another version of the member list,
        # it might have been replaced under the same name.
        is_current = ticket.term == self._log.term and ticket.members_version == self._members_version
        return is_current and self._store(copy, ticket)

    @property
    def _members_version(self) -> int:
        return self._machine.kind(MemberRegistry).version

    def _store(self, copy: WireRequest, ticket: ReleaseTicket) -> bool:
        # Only a session's oldest unanswered command is exempt from the limits on its stored replies.
        is_oldest_unanswered = 0 < copy.sequence == copy.acknowledged
        if not is_oldest_unanswered or len(self.copies) >= COPIES_MAX:
            return False
        self.copies[copy.session, copy.sequence] = (ticket.acquisition, ticket.token)
        return True

    def drop_applied(self) -> None:
        """Drop the copies for which this member has applied the release or the end of the session."""
        self.copies = {key: grant for key, grant in self.copies.items() if not self._is_applied(*key)}

    def _is_applied(self, session: int, sequence: int) -> bool:
        try:
            return self._machine.lookup(session, sequence) is not None
        except SessionExpired:
            return session <= self._machine.applied_index  # or else the entry that opens it has yet to be applied
        except StaleRequest:
            return True

    # -- on the leader -------------------------------------------------------------------------------------

    def lost_releases(self) -> list[tuple[int, int, bytes]]:
        """Return the session, sequence and command of each release that this new leader must append before serving."""
        self.drop_applied()
        locks = self._machine.kind(Locks)
        releases = []
        for (session, sequence), (acquisition, token) in self.copies.items():
            grant = locks.find_grant(session, acquisition)
            if grant is not None and grant.token == token:
                releases.append((session, sequence, Locks.release.encode(grant.names[0], acquisition)))
        return releases

    def ticket_for(self, session: int, acquisition: int) -> ReleaseTicket | None:
        """Return the ticket for a command's grant, or None if there is no grant or its release must wait."""
        locks = self._machine.kind(Locks)
        grant = locks.find_grant(session, acquisition)
        if grant is None or self._early_releases is None or not locks.is_simple_to_release(grant):
            return None
        members = self._early_releases.list_members()
        if not members:
            return None
        return ReleaseTicket(acquisition, grant.token, self._log.term, self._members_version, members)

    def accept(self, copy: WireRequest, index: int, now: int) -> bool:
        """Keep a copy of the release at `index` in this leader's log, and return True if it may be confirmed."""
        ticket = ReleaseTicket.decode(copy.body)
        if ticket is None or ticket != self.ticket_for(copy.session, ticket.acquisition):
            return False
        if not self._store(copy, ticket):  # another leader may remove the entry from this log
            return False
        grant = self._machine.kind(Locks).find_grant(copy.session, ticket.acquisition)
        assert grant is not None and self._early_releases is not None  # it has a ticket
        self.accepted[index] = grant.names
        self._early_releases.postpone_write(index, now)
        return True

    def index_to_await(self, query: bytes) -> int:
        """Return the log index of the last accepted release that `query` could observe, or 0 if there is none."""
        try:
            declared, args = commands.decode_query(query, self._machine.limits)
        except CoordError:
            return 0  # its reply will be that error
        covered = [index for index, names in self.accepted.items() if any(observed_by_query(declared, args, names))]
        return max(covered, default=0)
