"""
Bugs in how requests are retried and routed.

They execute a command twice, wrongly tell the caller that a command had no effect, or make a client depend on a single
member.
"""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, scenario, unit_test

MUTANTS = (
    Mutant(
        "repeated-command-is-executed-again",
        "Thesis §6.3; Jepsen: a retry through the next leader is applied twice",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.sessions:Sessions.begin",
                "stored_reply = replies.get(sequence)",
                "stored_reply = None",
            ),
            Edit(
                "coordlib.node.member.requests:RequestService._append_command",
                "            if reply is not None:\n",
                "            if reply is not None and not _mutant_hit():\n",
            ),
        ],
    ),
    Mutant(
        "expired-session-is-revived-by-a-late-command",
        "Thesis §6.3: a command from an expired session must not execute",
        unit_test("machine/test_machine.py", "test_the_machine_agrees_with_the_model"),
        [
            Edit(
                "coordlib.machine.sessions:Sessions.begin",
                "        if session is None:\n            raise _expired(id)\n",
                "        if session is None:\n"
                "            _mutant_hit()\n"
                '            session = Session(id, _ID.pack(id), 3000, "", 0)\n'
                "            self._insert(session)\n",
            )
        ],
    ),
    Mutant(
        "retry-gets-a-new-sequence",
        "jetcd 0.8.2, FoundationDB commit_unknown_result: a retry looks like a new request",
        Seeds(0),
        [
            Edit(
                "coordlib.node.client.session:SessionClient._drain_queue",
                "                if is_new:\n",
                "                if is_new or (request.attempts and _mutant_hit()):\n",
            )
        ],
    ),
    Mutant(
        "timeout-is-reported-as-failure",
        'Jepsen (many clients): no reply does not mean "it did not happen"',
        scenario("sessions-a-timeout-is-not-a-failure"),
        [
            Edit(
                "coordlib.node.client.session:SessionClient._timeout_error",
                "        if request.attempts:\n",
                "        if request.attempts and not _mutant_hit():\n",
            )
        ],
    ),
    Mutant(
        "refusal-of-a-retry-is-reported-as-failure",
        "maelstrom: the first attempt may have been applied although the retry is refused",
        unit_test("node/client/test_session.py", "test_session_expiry_is_definite_only_for_the_first_attempt"),
        [
            Edit(
                "coordlib.node.client.session:SessionClient._take_error",
                "if request.kind == RequestKind.COMMAND and request.attempts > 1:",
                "if request.kind == RequestKind.COMMAND and request.attempts > 1 and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "definite-error-for-what-may-commit",
        "RedisRaft #23: NOLEADER for a command that the next leader commits",
        unit_test("node/member/test_requests.py", "test_a_deposed_leader_answers_all_pending_requests"),
        [
            Edit(
                "coordlib.node.member.requests:RequestService._redirect_waiting",
                "self._reply(asker, request_id, ReplyStatus.UNKNOWN, hint)",
                "self._reply(asker, request_id, ReplyStatus.ERROR, "
                'commands.encode_error(_mutant_hit(NotLeader("leadership was lost"))))',
            )
        ],
    ),
    Mutant(
        "snapshot-lacks-the-replies",
        "Thesis §6.3: without its stored replies, a restored member executes retries again",
        unit_test("machine/test_locks.py", "test_an_acquisition_that_arrives_after_its_release_is_refused"),
        [
            Edit(
                "coordlib.machine.sessions:_freeze",
                "sorted(session.replies.items())",
                "_mutant_hit([])",
            )
        ],
    ),
    Mutant(
        "duplicate-call-is-delivered-twice",
        "at-least-once delivery: a message that the network duplicates executes twice",
        unit_test("node/network/test_calls.py", "test_a_call_is_delivered_once_and_only_to_its_session"),
        [
            Edit(
                "coordlib.node.network.calls:CallTracker.is_new",
                "        if call_id <= self._highest_id_from.get(source, 0):\n",
                "        if call_id < self._highest_id_from.get(source, 0) + _mutant_hit(0):\n",
            )
        ],
    ),
    Mutant(
        "closed-connection-ends-a-session",
        "Chubby §2.8: a session outlives its connections, because its process may still run",
        Seeds(0),
        [
            Edit(
                "coordlib.node.member.kernel:MemberKernel._take_client_info",
                "            self.owners.add(info.session, info.process, self.group.machine)",
                "            self.owners._sessions[repr(route)] = [info.session]",
            ),
            Edit(
                "coordlib.node.member.kernel:MemberKernel.client_gone",
                "        self._clients.pop(route, None)\n",
                "        self._clients.pop(route, None)\n"
                "        self.owners.process_ended(repr(_mutant_hit(route)), self._now)\n",
            ),
        ],
    ),
    Mutant(
        "client-takes-no-detour-around-a-silent-leader",
        "Alquraan et al., OSDI 2018: a partial partition stops clients that could reach a majority",
        unit_test(
            "node/client/test_kernel.py", "test_a_client_bypasses_an_unresponsive_leader_and_returns_to_it_later"
        ),
        [
            Edit(
                "coordlib.node.client.kernel:ClientKernel._begin_detour",
                "if len(self._connected) > 1 and",
                "if _mutant_hit(False) and",
            )
        ],
    ),
    Mutant(
        "client-uses-only-its-nearest-member",
        "Huang et al., HotOS 2017 (gray failure): a member whose disk hangs stops the applications of its host",
        "tests/simulation/test_minority.py::test_applications_keep_working_while_a_minority_is_faulty",
        [
            Edit(
                "coordlib.node.client.kernel:ClientKernel._send_batch",
                "member = self.session.member",
                "member = _mutant_hit(self.host_member) if self.host_member in self._connected "
                "else self.session.member",
            )
        ],
    ),
)
