"""Defects of sessions: exactly-once execution, expiry, reported failures."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_SESSIONS = "coordlib.machine.sessions:Sessions."
_SERVICE = "coordlib.node.member.group:RequestService."
_MEMBER = "coordlib.node.member.kernel:MemberKernel."
_ROUTING = "coordlib.node.client.kernel:ClientKernel."
_CLIENT = "coordlib.node.client.session:SessionClient."

MUTANTS = (
    Mutant(
        "repeated-command-is-executed-again",
        "Thesis §6.3; Jepsen: a retry through the next leader is applied twice",
        (
            replace(_SESSIONS + "begin", "kept = replies.get(sequence)", "kept = None"),
            replace(
                _SERVICE + "_command",
                "            if reply is not None:\n",
                "            if reply is not None and not _mutant_hit():\n",
            ),
        ),
    ),
    Mutant(
        "reply-is-kept-under-a-wrong-sequence",
        "ClickHouse Keeper: a caller gets the stored reply to another request",
        (
            replace(
                _SESSIONS + "finish",
                "session.replies[sequence] = reply",
                "session.replies[_mutant_hit(session.mark + len(session.replies))] = reply",
            ),
        ),
    ),
    Mutant(
        "expired-session-is-revived-by-a-late-command",
        "Thesis §6.3: a command of an ended session must not execute",
        (
            replace(
                _SESSIONS + "begin",
                "        if session is None:\n            raise _expired(id)\n",
                "        if session is None:\n            _mutant_hit()\n"
                '            session = Session(id, _ID.pack(id), 3000, "", 0)\n            self._insert(session)\n',
            ),
        ),
        tests=("tests/unit/machine",),
    ),
    Mutant(
        "leader-expires-a-session-without-a-log-entry",
        "Thesis §6.3: a session must end at the same place in the log on all members",
        (
            replace(
                _SERVICE + "expire_sessions",
                "        self._expiring.update((session, []) for session in batch)\n",
                "        self._expiring.update((session, []) for session in batch)\n"
                "        self._machine.sessions.end(_mutant_hit(batch), 'expired')\n",
            ),
        ),
    ),
    Mutant(
        "keep-alive-is-acknowledged-without-a-quorum",
        "ZooKeeper and Chubby ask their quorum: a deposed leader extends a session that its successor lets expire",
        (
            replace(
                _SERVICE + "_keep_alive",
                "        self._confirm(source, request, by_quorum=True)\n",
                '        self._reply(source, request.request_id, ReplyStatus.OK, _mutant_hit(b""))\n',
            ),
        ),
    ),
    Mutant(
        "new-leader-halves-the-remaining-ttl",
        "etcd lessor: after a failover every lease gets its full TTL",
        (
            replace(
                _SERVICE + "_try_to_get_ready",
                "self._deadlines[session.session] = now + remaining",
                "self._deadlines[session.session] = now + _mutant_hit(remaining) // 2",
            ),
        ),
    ),
    Mutant(
        "keep-alive-does-not-clear-the-checkpoint",
        "etcd #13508 (lease checkpoints): the next leader uses a remaining time that was extended long ago",
        (
            replace(
                _SERVICE + "_keep_alive",
                "            if session in self._checkpointed:\n",
                "            if session in self._checkpointed and not _mutant_hit():\n",
            ),
        ),
        tests=("tests/unit/node/test_service.py",),
    ),
    Mutant(
        "retry-gets-a-new-sequence",
        "jetcd 0.8.2, FoundationDB commit_unknown_result: a retry looks like a new request",
        (
            replace(
                _CLIENT + "flush",
                "                if request.sequence == 0:\n",
                "                if request.sequence == 0 or (request.attempts and _mutant_hit()):\n",
            ),
        ),
    ),
    Mutant(
        "timeout-is-reported-as-failure",
        'Jepsen (many clients): no reply does not mean "it did not happen"',
        (
            replace(
                _CLIENT + "_timeout_error",
                "        if request.attempts:\n",
                "        if request.attempts and not _mutant_hit():\n",
            ),
        ),
    ),
    Mutant(
        "refusal-of-a-retry-is-reported-as-failure",
        "maelstrom: the first attempt may have been applied although the retry is refused",
        (
            replace(
                _CLIENT + "_refused",
                "if request.kind == RequestKind.COMMAND and request.attempts > 1:",
                "if request.kind == RequestKind.COMMAND and request.attempts > 1 and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/node/test_session.py",),
    ),
    Mutant(
        "loss-of-a-session-is-reported-as-failure",
        "ZooKeeper: the end of a session says nothing about its last request",
        (
            replace(
                _CLIENT + "_end_requests_of",
                "elif not request.attempts:",
                "elif not request.attempts or _mutant_hit():",
            ),
        ),
    ),
    Mutant(
        "unanswered-requests-count-as-acknowledged",
        "RIFL §3: the session's mark passes a request without a reply, and its retry is refused",
        (
            replace(
                _CLIENT + "_queue_again",
                "        if not request.is_queued:\n",
                "        if request.sequence:\n            self._lowest = max(self._lowest, _mutant_hit(request.sequence))\n"
                "        if not request.is_queued:\n",
            ),
        ),
        tests=("tests/unit/node/test_session.py",),
        unseen="the caller only learns that the outcome is unknown, as is allowed after a retry",
    ),
    Mutant(
        "withdrawn-request-is-executed-when-it-arrives",
        "Jepsen etcd client: an abandoned acquisition gets the lock later, and nobody releases it",
        (
            replace(
                "coordlib.machine.locks:Locks._release",
                "            self.context.withdraw(acquisition)\n",
                "            _mutant_hit()\n",
            ),
        ),
        tests=("tests/unit/machine",),
        unseen="the mark of the withdrawal also refuses the request, unless older requests are unanswered",
    ),
    Mutant(
        "pending-commands-of-an-earlier-term-count",
        "a leader that leads again refuses a session that has nothing pending",
        (
            replace(
                _SERVICE + "_forget",
                "self._pending_of: dict[int, int] = {}",
                "self._pending_of: dict[int, int] = vars(self).get('_pending_of', _mutant_hit({}))",
            ),
        ),
        tests=("tests/unit/node/test_second_term.py",),
    ),
    Mutant(
        "expiry-of-an-earlier-term-is-waited-for",
        "its entry was lost with the leadership: the session never ends, and keeps its locks",
        (
            replace(
                _SERVICE + "_forget",
                "self._expiring: dict[int, list[_Read]] = {}",
                "self._expiring: dict[int, list[_Read]] = vars(self).get('_expiring', _mutant_hit({}))",
            ),
        ),
        tests=("tests/unit/node/test_second_term.py",),
    ),
    Mutant(
        "retry-joins-a-lost-command-of-an-earlier-term",
        "a leader that leads again never answers the retry",
        (
            replace(
                _SERVICE + "_forget",
                "self._by_key: dict[tuple[int, int], _Proposed] = {}",
                "self._by_key: dict[tuple[int, int], _Proposed] = vars(self).get('_by_key', _mutant_hit({}))",
            ),
        ),
        tests=("tests/unit/node/test_second_term.py",),
    ),
    Mutant(
        "late-answer-ends-the-next-session",
        "ZooKeeper: the expiry of one session is taken for that of its successor",
        (replace(_CLIENT + "_lose", "        self._keep_alives.clear()\n", "        _mutant_hit()\n"),),
        tests=("tests/unit/node/test_session.py",),
        unseen="a reply that is late by a whole session comes over a connection that has been made anew",
    ),
    Mutant(
        "refused-session-is-not-asked-for-again",
        "a limit on sessions that was reached once keeps a process out for ever",
        (
            replace(
                _CLIENT + "_refused",
                "self._reopen_at = now + self._timing.keep_alive_ms",
                "self._reopen_at = _mutant_hit(_NEVER)",
            ),
        ),
        tests=("tests/unit/node/test_session.py",),
        unseen="the simulated cluster has room for all sessions",
    ),
    Mutant(
        "closed-connection-ends-a-session",
        "Chubby §2.8: a session outlives its connections, because its process may still run",
        (
            replace(
                _MEMBER + "_introduced",
                "            self.owners.add(info.session, info.process, self.group.machine)",
                "            self.owners._sessions[repr(route)] = [info.session]",
            ),
            replace(
                _MEMBER + "client_gone",
                "        self._clients.pop(route, None)\n",
                "        self._clients.pop(route, None)\n"
                "        self.owners.process_ended(repr(_mutant_hit(route)), self._now)\n",
            ),
        ),
    ),
    Mutant(
        "client-takes-no-detour-around-a-silent-leader",
        "Alquraan et al., OSDI 2018: a partial partition stops clients that could reach a majority",
        (replace(_ROUTING + "tick", "if len(self._up) > 1 and", "if _mutant_hit(False) and"),),
    ),
    Mutant(
        "client-uses-only-its-nearest-member",
        "Huang et al., HotOS 2017 (gray failure): a member whose disk hangs stops the applications of its host",
        (
            replace(
                _ROUTING + "collect",
                "self.out.send(session.leader, Requests(",
                "self.out.send(_mutant_hit(self.nearest) if self.nearest in self._up else session.leader, Requests(",
            ),
        ),
    ),
)
