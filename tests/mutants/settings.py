"""Defects that need processes with different settings, or a run that reaches a size or limit."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_SERVICE = "coordlib.node.member.group:RequestService."
_TESTS = ("tests/unit/node/test_service.py", "tests/unit/node/test_kernel_start.py")

MUTANTS = (
    Mutant(
        "leader-renews-sessions-with-its-own-ttl",
        "the leader's TTL is shorter than the client's, so the client loses its session and locks too early",
        (
            replace(
                _SERVICE + "_keep_alive",
                "now + self._machine.sessions.ttl_ms(session)",
                "now + _mutant_hit(self._timing.session_ttl_ms)",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "leader-opens-sessions-with-its-own-ttl",
        "the same for a new session, before its first keep-alive",
        (
            replace(
                _SERVICE + "applied",
                "self._deadlines[effect.session] = now + effect.ttl_ms",
                "self._deadlines[effect.session] = now + _mutant_hit(self._timing.session_ttl_ms)",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "lease-lasts-for-the-leaders-whole-election-timeout",
        "Thesis §6.4.1: other members vote after their own timeouts, which may be shorter",
        (
            replace(
                "coordlib.raft.config:RaftConfig.lease_ticks",
                "(100 - self.drift_percent) // 200",
                "(100 - self.drift_percent) // _mutant_hit(100)",
            ),
        ),
        tests=("tests/unit/raft/test_rawnode.py",),
    ),
    Mutant(
        "entries-after-the-first-batch-are-not-applied",
        "only a follower that is far behind has more than one batch to apply",
        (
            replace(
                "coordlib.node.member.group:Group.apply",
                '        self.counters["applied_rounds"] += 1\n',
                '        self.counters["applied_rounds"] += 1\n'
                "        if committed and _mutant_hit():\n            committed.clear()\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "sessions-after-the-first-batch-never-expire",
        "one log entry ends only a batch of the sessions that are due, and the others keep their locks",
        (
            replace(
                _SERVICE + "expire_sessions",
                "(session, []) for session in batch",
                "(session, []) for session in (due if len(due) > len(batch) and _mutant_hit() else batch)",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "release-refused-in-the-log-is-dropped",
        "this library's own bug: the session has too many unread replies, and its lock stays held",
        (
            replace(
                "coordlib.node.client.session:SessionClient.receive",
                "isinstance(error, Overloaded) and request.is_detached",
                "isinstance(error, Overloaded) and request.is_detached and not _mutant_hit()",
            ),
        ),
        tests=("tests/unit/node/test_session.py",),
        unseen="leaders refuse nearly all such requests before they reach the log",
    ),
)
