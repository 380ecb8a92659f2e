"""
Bugs in the release of a lock that returns before its commit.

They let a later operation see the released grant, or tell a holder that it still had a lock which it has lost.
"""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, scenario, unit_test

WITNESS = "coordlib.node.member.witness:Witness"
DOUBTS = "coordlib.node.member.doubts:Doubts"
SERVICE = "coordlib.node.member.requests:RequestService"

MUTANTS = (
    Mutant(
        "release-returns-without-the-followers",
        "a leader that is cut off confirms a release of which its successor knows nothing",
        Seeds(1),
        [
            Edit(
                "coordlib.node.client.witnessed_releases:WitnessedReleases.begin",
                "set(ticket.members)\n        self._commit_due_ms",
                "_mutant_hit({self.leader})\n        self._commit_due_ms",
            ),
            Edit(
                "coordlib.node.client.kernel:ClientKernel._send_batch",
                "member = self.session.member",
                "member = self.session._witnessed_releases.leader = self.session.member",
            ),
        ],
    ),
    Mutant(
        "new-leader-ignores-its-copies",
        "CURP: a release that has returned is lost in an ordinary failover",
        Seeds(1),
        [Edit(f"{WITNESS}.lost_releases", "return releases", "return releases and _mutant_hit([])")],
    ),
    Mutant(
        "new-leader-serves-before-its-copies-are-applied",
        "a query overtakes the release that the new leader has just appended",
        scenario("releases-the-leader-and-the-holder-are-killed"),
        [Edit(f"{SERVICE}._try_to_get_ready", "return  # their callers", "_mutant_hit()  # their callers")],
    ),
    Mutant(
        "leader-keeps-no-copy",
        "another leader removes the release from its log, and it then leads again",
        scenario("releases-the-old-leader-is-elected-again"),
        [Edit(f"{WITNESS}.accept", "not self._store(copy, ticket)", "_mutant_hit(False)")],
    ),
    Mutant(
        "follower-confirms-in-a-later-term",
        "CURP: a release returns although a later leader has served requests without it",
        scenario("releases-a-copy-arrives-at-a-follower-of-a-later-term"),
        [Edit(f"{WITNESS}.keep", "ticket.term == self._log.term", "_mutant_hit()")],
    ),
    Mutant(
        "query-overtakes-an-accepted-release",
        "a linearizable read finds a lock held after its release has returned",
        scenario("releases-a-query-waits-for-the-commit"),
        [Edit(f"{WITNESS}.index_to_await", "max(covered, default=0)", "_mutant_hit(0)")],
    ),
    Mutant(
        "release-ignores-a-pending-seizure",
        "a holder is not told that its lock was broken before its block ended",
        scenario("releases-a-seizure-is-ahead-in-the-log"),
        [Edit(f"{SERVICE}._may_lose_locks", "Locks.seize in unapplied", "_mutant_hit(False)")],
    ),
    Mutant(
        "release-ignores-a-pending-expiry",
        "a holder is not told that its session expired before its block ended",
        scenario("releases-an-expiry-is-ahead-in-the-log"),
        [Edit(f"{SERVICE}._may_lose_locks", "self.sessions.is_expiring(session)", "_mutant_hit(False)")],
    ),
    Mutant(
        "copy-of-an-unknown-session-is-dropped",
        "a follower that has yet to apply the opening of a session forgets a release that it has confirmed",
        scenario("releases-a-follower-has-not-seen-the-session"),
        [Edit(f"{WITNESS}._is_applied", "session <= self._machine.applied_index", "_mutant_hit()")],
    ),
    Mutant(
        "ticket-during-a-change-of-membership",
        "a member that is joining gets no copy, although it may be the next leader",
        scenario("releases-the-members-are-changing"),
        [
            Edit(
                "coordlib.node.member.disk_kernel:DiskKernel._list_witnesses", "if is_changing", "if _mutant_hit(False)"
            )
        ],
    ),
    Mutant(
        "restarted-leader-doubts-nothing",
        "a released lock looks held after all members have restarted",
        Seeds(1),
        [Edit(f"{DOUBTS}.begin_term", "self.sessions.add(grant.session)", "_mutant_hit()")],
    ),
    Mutant(
        "session-reports-before-its-release-is-committed",
        "a released lock looks held if its holder reconnects to the restarted members and then dies",
        scenario("releases-the-holder-reconnects-and-dies"),
        [Edit("coordlib.node.client.kernel:ClientKernel._introduce", "session_id = 0", "_mutant_hit()")],
    ),
    Mutant(
        "delayed-keep-alive-counts-as-a-report",
        "a keep-alive from before a release makes a restarted leader show the grant",
        unit_test(
            "node/member/test_doubts.py",
            "test_a_keep_alive_is_a_report_only_if_it_is_from_this_term_and_no_release_is_uncommitted",
        ),
        [Edit(f"{DOUBTS}.take_keep_alive", "not may_predate_term", "_mutant_hit()")],
    ),
    Mutant(
        "release-is-not-resent-after-it-has-returned",
        "a release that every member has forgotten leaves the lock held for as long as its process lives",
        scenario("releases-the-holder-resends-a-forgotten-release"),
        [
            Edit(
                "coordlib.node.client.session:SessionClient._complete_early",
                "self._pending[release.request_id] = successor",
                "del self._pending[_mutant_hit(release.request_id)]",
            )
        ],
    ),
)
