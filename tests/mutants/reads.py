"""Defects of reads, leases and session clocks."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_RAWNODE = "coordlib.raft.rawnode:RawNode."
_LEADER = "coordlib.raft.leader:Leader."
_SERVICE = "coordlib.node.member.group:RequestService."
_CLIENT = "coordlib.node.client.session:SessionClient."

MUTANTS = (
    Mutant(
        "read-is-not-confirmed-by-a-quorum",
        "etcd 0.4.1, dqlite #207: a deposed leader answers with old values",
        (
            replace(
                _LEADER + "begin_read_round",
                "        if self.tracker.is_alone:\n",
                "        if self.tracker.is_alone or _mutant_hit():\n",
            ),
        ),
    ),
    Mutant(
        "read-before-the-first-entry-of-the-term",
        "etcd #7331, RedisRaft #22: a new leader does not know yet which entries are committed",
        (
            replace(
                _RAWNODE + "ready",
                "if leader.is_open and reads.is_round_due:",
                "if reads.is_round_due:",
            ),
            replace(
                _RAWNODE + "has_ready",
                "(leader.is_open and reads.is_round_due)",
                "reads.is_round_due",
            ),
            replace(
                _SERVICE + "handle",
                "        if not self.is_ready:\n",
                "        if not self.is_ready and self._log.is_leader:\n"
                "            for request in requests:\n"
                "                if request.kind == RequestKind.QUERY:\n"
                "                    self._confirm(source, _mutant_hit(request))\n"
                "            requests = [request for request in requests if request.kind != RequestKind.QUERY]\n"
                "        if not self.is_ready:\n",
            ),
            replace(
                _SERVICE + "settle",
                "            if self.term:\n                self._try_to_get_ready(now)\n            return\n",
                "            if self.term:\n                self._try_to_get_ready(now)\n",
            ),
        ),
    ),
    Mutant(
        "read-joins-a-round-that-has-begun",
        "etcd #20418: an old confirmation counts for a newer read",
        (
            replace(
                _LEADER + "begin_read_round",
                "        self._start_round()\n",
                "        if not self._reads.rounds or not _mutant_hit():\n            self._start_round()\n",
            ),
        ),
    ),
    Mutant(
        "reply-of-an-older-term-confirms-a-read",
        "Thesis §6.4: a reply of an earlier term does not confirm the present leadership",
        (
            replace(
                _RAWNODE + "_handle_heartbeat_reply",
                "        elif message.term == self.term and self._as_leader is not None:\n",
                "        elif self._as_leader is not None:\n"
                "            if message.term < self.term:\n"
                "                message = message._replace(round=_mutant_hit(min(message.round, self._as_leader.round)))\n",
            ),
        ),
    ),
    Mutant(
        "read-lease-is-too-long",
        "sofa-jraft #34, Consul: the leader trusts its lease after the others have elected a new leader",
        (
            replace(
                "coordlib.raft.config:RaftConfig.lease_ticks",
                "return max(0, self.election_ticks_min * (100 - self.drift_percent) // 200 - 2)",
                "return _mutant_hit(2 * self.election_ticks_max)",
            ),
        ),
    ),
    Mutant(
        "read-lease-starts-with-the-reply",
        "Thesis §6.4.1: the lease must start when the heartbeat is sent, because its reply may be late",
        (
            replace(
                _LEADER + "_note_answer",
                "            progress.round_echoed = round_number\n",
                "            progress.round_echoed = round_number\n"
                "            self._lease.begin(_mutant_hit(round_number), self._now)\n",
            ),
            replace(
                "coordlib.raft.config:RaftConfig.lease_ticks",
                "// 200 - 2)",
                "// 100 - 2)",
            ),
        ),
        tests=("tests/unit/raft",),
    ),
    Mutant(
        "follower-answers-queries",
        "jgroups-raft #208: stale reads by default",
        (
            replace(
                _SERVICE + "_put_off",
                "            self._reply(source, request.request_id, ReplyStatus.NOT_LEADER, hint)\n",
                "            if request.kind == RequestKind.QUERY and _mutant_hit():\n"
                "                self._reply(source, request.request_id, ReplyStatus.OK, self._machine.query(request.body))\n"
                "            else:\n"
                "                self._reply(source, request.request_id, ReplyStatus.NOT_LEADER, hint)\n",
            ),
        ),
    ),
    Mutant(
        "session-starts-with-the-reply",
        "Chubby §2.8: a client that counts from the reply trusts its session longer than the cluster does",
        (
            replace(
                _CLIENT + "_keep_alive_answered",
                "self._promise(sent_ms)",
                "self._promise(_mutant_hit(now))",
            ),
        ),
        tests=("tests/unit/node/test_session.py",),
    ),
    Mutant(
        "session-has-no-margin-for-drift",
        "clock drift: the holder with the slower clock trusts its session too long",
        (
            replace(
                _CLIENT + "_promise",
                "return sent_ms + ttl - (ttl * self._timing.drift_percent + 99) // 100",
                "return _mutant_hit(sent_ms + ttl)",
            ),
        ),
    ),
    Mutant(
        "leader-expires-sessions-early",
        "the TTL is a lower bound: a session expires while its holder may still rely on it",
        (
            replace(
                _SERVICE + "_keep_alive",
                "now + self._machine.sessions.ttl_ms(session)",
                "now + _mutant_hit(self._machine.sessions.ttl_ms(session)) * 9 // 10",
            ),
        ),
    ),
    Mutant(
        "grant-ignores-the-clock",
        "DDIA ch. 8: a paused process continues as if it still held the lock",
        (
            replace(
                "coordlib.ops.request:SessionView.is_valid",
                "return self.state in _ALIVE and now_ms < self.valid_until_ms",
                "return _mutant_hit(self.state in (SessionState.CONNECTED, SessionState.SUSPENDED))",
            ),
        ),
    ),
    Mutant(
        "late-grant-is-used",
        "etcd #11456: a process that was paused until its session expired still uses the lock",
        (
            replace(
                _CLIENT + "tick",
                "            if now >= view.valid_until_ms:\n",
                "            if now >= view.valid_until_ms and not _mutant_hit():\n",
            ),
            replace(
                "coordlib.ops.request:SessionView.is_valid",
                "return self.state in _ALIVE and now_ms < self.valid_until_ms",
                "return self.state in (SessionState.CONNECTED, SessionState.SUSPENDED)",
            ),
        ),
    ),
)
