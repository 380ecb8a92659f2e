"""Bugs that let a read miss a write that it is guaranteed to see."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, scenario, unit_test

MUTANTS = (
    Mutant(
        "read-before-the-first-entry-of-the-term",
        "etcd #7331, RedisRaft #22: a new leader does not know yet which entries are committed",
        scenario("reads-a-new-leader-waits-for-its-no-op"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode.ready",
                "if leader.has_committed_in_term and reads.is_round_due:",
                "if reads.is_round_due:",
            ),
            Edit(
                "coordlib.raft.rawnode:RawNode.has_ready",
                "(leader.has_committed_in_term and reads.is_round_due)",
                "reads.is_round_due",
            ),
            Edit(
                "coordlib.node.member.requests:RequestService.handle",
                "        if not self.is_ready:\n",
                "        if not self.is_ready and self._log.is_leader:\n"
                "            for request in requests:\n"
                "                if request.kind == RequestKind.QUERY:\n"
                "                    self._confirm_leadership(asker, _mutant_hit(request))\n"
                "            requests = [request for request in requests if request.kind != RequestKind.QUERY]\n"
                "        if not self.is_ready:\n",
            ),
            Edit(
                "coordlib.node.member.requests:RequestService.settle",
                "            if self.is_leading:\n                self._try_to_get_ready(now)\n            return\n",
                "            if self.is_leading:\n                self._try_to_get_ready(now)\n",
            ),
        ],
    ),
    Mutant(
        "read-joins-a-round-that-has-begun",
        "etcd #20418: an old confirmation counts for a newer read",
        scenario("reads-a-round-confirms-only-earlier-reads"),
        [
            Edit(
                "coordlib.raft.leader:LeaderState.begin_read_round",
                "        self._start_round()\n",
                "        if not self._reads.rounds or not _mutant_hit():\n            self._start_round()\n",
            )
        ],
    ),
    Mutant(
        "reply-of-an-older-term-confirms-a-read",
        "Thesis §6.4: a reply of an earlier term does not confirm the current leadership",
        scenario("reads-a-reply-of-an-earlier-term-confirms-nothing"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._handle_heartbeat_reply",
                "        elif message.term == self.term and self._as_leader is not None:\n",
                "        elif self._as_leader is not None:\n"
                "            if message.term < self.term:\n"
                "                message = message._replace(round=_mutant_hit(min(message.round, "
                "self._as_leader.round)))\n",
            )
        ],
    ),
    Mutant(
        "read-lease-starts-with-the-reply",
        "Thesis §6.4.1: the lease must start when the heartbeat is sent, because its reply may be late",
        scenario("reads-a-lease-answers-without-asking"),
        [
            Edit(
                "coordlib.raft.leader:LeaderState._note_answer",
                "            progress.round_echoed = round_number\n",
                "            progress.round_echoed = round_number\n"
                "            self._lease.begin(_mutant_hit(round_number), self._now)\n",
            ),
            Edit("coordlib.raft.config:RaftConfig.lease_ticks", "promise_ticks // 2 - 2", "promise_ticks - 2"),
        ],
    ),
    Mutant(
        "follower-answers-queries",
        "jgroups-raft #208: stale reads by default",
        unit_test("node/member/test_requests.py", "test_a_follower_redirects_requests_to_the_leader"),
        [
            Edit(
                "coordlib.node.member.requests:RequestService._hold_or_redirect",
                "            self._reply(asker, request.request_id, ReplyStatus.NOT_LEADER, hint)\n",
                "            if request.kind == RequestKind.QUERY and _mutant_hit():\n"
                "                self._reply(asker, request.request_id, ReplyStatus.OK, "
                "self._machine.query(request.body))\n"
                "            else:\n"
                "                self._reply(asker, request.request_id, ReplyStatus.NOT_LEADER, hint)\n",
            )
        ],
    ),
    Mutant(
        "restarted-voter-votes-at-once",
        "TiKV and etcd wait after a start: the vote of a restarted follower breaks the leader's read lease",
        scenario("elections-a-restarted-voter-waits"),
        [
            Edit(
                "coordlib.raft.election:ElectionState.__init__",
                "self.silent_until += config.election_ticks_min",
                "self.silent_until += _mutant_hit(0)",
            )
        ],
    ),
    Mutant(
        "lease-is-kept-while-leadership-is-transferred",
        "Thesis §6.4.1: an election by transfer does not wait for the end of the read lease",
        scenario("reads-a-lease-ends-with-a-transfer"),
        [
            Edit("coordlib.raft.leader:LeaderState._send_timeout_now", "self._lease.is_void = True", "_mutant_hit()"),
            Edit(
                "coordlib.raft.leader:LeaderState._is_lease_valid",
                "if not self.has_committed_in_term or self.transfer_target:",
                "if not self.has_committed_in_term:",
            ),
        ],
    ),
    Mutant(
        "etcd-read-ignores-the-batch-in-flight",
        "the leader answers with an older value than a follower has already returned",
        Seeds(17, step=20),
        [
            Edit(
                "coordlib.node.etcd_log.log:EtcdLog._confirm_reads_gen",
                "self._backlog.sent_index",
                "_mutant_hit(self._records.index)",
            )
        ],
    ),
    Mutant(
        "holder-reads-an-old-copy",
        "a sequential map hides the previous holder's write, so a guarded increment is lost",
        Seeds(6),
        [
            Edit(
                "coordlib.api.maps.sequential:LocalMap._query",
                "if grants or self.fresh_ms is None:",
                "if _mutant_hit(self.fresh_ms is None):",
            )
        ],
    ),
)
