"""
How a leader avoids showing a grant whose release it has forgotten. This module performs no I/O.

A member that restarts loses its copies of releases (see `witness`), and one that joins never had them. Only the holder
may then know that a release has returned. So a session *reports* to each member that it connects to, as soon as it has
no uncommitted release for which it has sent copies. A session that cannot reach a member reports with its keep-alives
when that member leads.

Invariant: if a release has returned and is not committed, then each member either has its copy, or has had no report
from its session since the member started. A new leader *doubts* the grants of the sessions that have not reported, and
serves no request that could observe one until its session reports or the grant ends.

Neither part relies on a clock. A live holder commits its release and reports, and the session of a dead one expires.

A keep-alive can be forwarded and delayed, so it counts as a report only if it names a log index of the leader's term.

This has a cost when a holder dies before it can report. Requests about its locks are answered with "in doubt" until its
session expires. A client that gets this answer repeats its request, and extends the deadline once by that session's
TTL. To avoid causing such a delay, a client that is closing waits for its releases to be committed.

A sole member doubts too. It may run only as long as a short script, so a dead holder's session would never expire if
every script found the lock busy and exited at once.
"""

from __future__ import annotations

from collections.abc import Iterable

from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.lock_records import AcquisitionRecord
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.node.member.observed_locks import observed_by_command, observed_by_query
from coordlib.wire.messages import RequestKind, WireRequest

__all__ = ["Doubts"]


class Doubts:
    """
    The sessions that have reported to this member and, on the leader, the grants of the others.

    Args:
        may_lack_copies: False if releases never return early, or this member has run since it founded the cluster.

    Attributes:
        sessions: The sessions whose grants this leader doubts. It is normally empty.
    """

    def __init__(self, machine: Machine, *, may_lack_copies: bool) -> None:
        self._machine = machine
        self._may_lack_copies = may_lack_copies
        self._reported: set[int] = set()
        self.reset()

    def reset(self) -> None:
        """Discard what belongs to a term as leader. The reports remain, because this member may lead again."""
        self.sessions: set[int] = set()
        self._grants: dict[bytes, list[AcquisitionRecord]] = {}  # theirs when the term began, by lock

    def begin_term(self) -> None:
        """Start to doubt the grants of the sessions that have not reported. All earlier entries must be applied."""
        if not self._may_lack_copies:
            return
        for grant in self._machine.kind(Locks).all_grants():
            if grant.session not in self._reported and not grant.terms.delay_ms:  # a delay rules out a ticket
                self.sessions.add(grant.session)
                for lock in grant.names:
                    self._grants.setdefault(lock, []).append(grant)

    def take_report(self, session: int) -> None:
        """Record that `session` has no uncommitted release of which this member may lack the copy."""
        self.drop(session)
        machine = self._machine
        reports_max = 2 * machine.limits.sessions_max
        if len(self._reported) >= reports_max:
            # A session that this member has yet to see may be dropped too. Its keep-alives would then report again.
            self._reported = set(filter(machine.sessions.is_alive, self._reported))
        self._reported.add(session)

    def take_keep_alive(self, keep_alive: WireRequest, term_index: int) -> None:
        """Count a keep-alive as a report if it is one. `term_index` is the index of an entry of this leader's term."""
        # A keep-alive can be forwarded, so one that was sent before a release could arrive after this member's restart.
        may_predate_term = keep_alive.acknowledged < term_index
        has_uncommitted_release = keep_alive.sequence != 0
        if not may_predate_term and not has_uncommitted_release:
            self.take_report(keep_alive.session)

    def drop(self, session: int) -> None:
        """Stop doubting the grants of a session that has reported or ended."""
        self.sessions.discard(session)
        if not self.sessions:
            self._grants.clear()

    def wait_ms(self, request: WireRequest) -> int:
        """Return the TTL of a session with a doubted grant that a command or query could observe, or else 0."""
        machine = self._machine
        observed: Iterable[bytes]
        try:
            if request.kind == RequestKind.COMMAND:
                observed = observed_by_command(*machine.decode(request.body))
            else:
                observed = observed_by_query(*commands.decode_query(request.body, machine.limits), self._grants)
        except CoordError:
            return 0  # its reply will be that error
        locks = machine.kind(Locks)
        for lock in observed:
            for grant in self._grants.get(lock, ()):
                if grant.session in self.sessions and locks.find_grant(grant.session, grant.sequence):
                    return machine.sessions.ttl_ms(grant.session)
        return 0
