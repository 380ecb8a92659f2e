"""Bugs that let participants disagree about a transaction's outcome, or let the outcome change."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, integration_test, unit_test

_OVER_HTTP = "tests/simulation/test_web_services.py::test_transactions_over_http_keep_their_promises"
_RELEASE = "coordlib.node.network.call_router:CallRouter._release_if_committed"

MUTANTS = (
    Mutant(
        "slow-callee-is-taken-for-dead",
        "a sweep removes the listener of a live callee, which then calls the wrong hooks",
        "tests/unit/api/test_transaction_agent.py::test_a_member_removes_the_listener_of_a_dead_callee_without_any_resource",
        [
            Edit(
                "coordlib.txn.recovery_sweep:_sweep_branch_gen",
                "if is_listening:",
                "if is_listening and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "listener-of-a-dead-callee-stays",
        "locks wait indefinitely for a callee that has died after its vote",
        _OVER_HTTP,
        [
            Edit(
                "coordlib.txn.recovery_sweep:sweep_gen",
                "{**resources, LISTENERS.name: LISTENERS}",
                "_mutant_hit({**resources})",
            )
        ],
    ),
    Mutant(
        "callee-is-unpinned-before-the-decision",
        "the lock of a dead callee goes to the next waiter although its transaction can still commit",
        "tests/simulation/test_transactions.py::test_the_lock_of_a_dead_callee_stays_held_until_the_decision",
        [
            Edit(
                "coordlib.txn.recovery_sweep:_can_unpin_gen",
                "outcome.status is not TxStatus.NONE",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "recovery-commits-a-duplicate-request",
        "a proxy has delivered a request twice, and both executions commit",
        _OVER_HTTP,
        [Edit("coordlib.txn.recovery:_recover_branch_gen", "not outcome.includes(branch.bqual)", "not _mutant_hit()")],
    ),
    Mutant(
        "missed-branch-counts-as-a-duplicate",
        "a committed branch is rolled back, because a process has looked for it on an unrelated server",
        _OVER_HTTP,
        [
            Edit(
                "coordlib.txn.recovery_requests:LoggedOutcome.includes",
                "bqual in self.missed",
                "(bqual in self.missed and not _mutant_hit())",
            )
        ],
    ),
    Mutant(
        "pin-of-an-unrelated-server-counts-as-finished",
        "a lock passes on before its holder's row has committed, because an unrelated server does not have the branch",
        unit_test(
            "txn/test_unrelated_servers.py", "test_a_stranger_unpins_a_branch_only_once_its_transaction_has_aborted"
        ),
        [
            Edit(
                "coordlib.txn.recovery_sweep:_sweep_pins_gen",
                "if can_unpin:",
                "if can_unpin or (resource is not LISTENERS and _mutant_hit()):",
            )
        ],
    ),
    Mutant(
        "recovery-ignores-a-failover",
        "a branch whose commit the standby has missed is rolled back as a duplicate",
        integration_test("databases/test_failovers.py", "test_a_commit_that_the_standby_missed_waits_for_an_operator"),
        [Edit("coordlib.txn.recovery:_recover_branch_gen", "return _AFTER_FAILOVER", "_mutant_hit()")],
    ),
    Mutant(
        "reused-transaction-number-counts-as-proof",
        "a branch that a failover has lost counts as committed, because another transaction has taken its number",
        integration_test(
            "databases/test_failovers.py", "test_a_vanished_branch_counts_as_committed_only_if_the_standby_had_it"
        ),
        [
            Edit(
                "coordlib.databases.postgresql.evidence:classify_vanished_gen",
                "UNKNOWN not in (written_lsn, inherited_lsn) and written_lsn <= inherited_lsn",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "recovery-presumes-abort-after-a-commit",
        "presumed abort without a log: one participant rolls back what another has committed",
        unit_test("txn/test_recovery.py", "test_a_branch_that_cannot_be_finished_does_not_block_the_others"),
        [
            Edit(
                "coordlib.txn.recovery_requests:outcome_gen",
                "    notes = ",
                "    if status == TxStatus.COMMITTED:\n        status = _mutant_hit(TxStatus.ABORTED)\n    notes = ",
            )
        ],
    ),
    Mutant(
        "unknown-outcome-counts-as-aborted",
        "an outcome before the horizon may have been a commit whose record was deleted",
        unit_test("txn/test_recovery.py", "test_an_outcome_before_the_horizon_is_never_presumed"),
        [
            Edit(
                "coordlib.txn.recovery_requests:outcome_gen",
                "    notes = ",
                "    if status == TxStatus.UNKNOWN:\n        status = _mutant_hit(TxStatus.ABORTED)\n    notes = ",
            )
        ],
    ),
    Mutant(
        "resolve-overwrites-a-decision",
        "ScalarDB #2135: two recoverers decide differently, because the second ignores the first decision",
        unit_test("machine/test_transactions.py", "test_a_repeated_decide_or_resolve_returns_the_first_decision"),
        [
            Edit(
                "coordlib.machine.transactions:Transactions.resolve",
                "        if outcome is None:\n",
                "        if outcome is not None and outcome.status == TxStatus.COMMITTED and _mutant_hit():\n"
                "            outcome = _Outcome(TxStatus.ABORTED.value, 'resolved', self.context.index)\n"
                "        if outcome is None:\n",
            )
        ],
    ),
    Mutant(
        "commit-is-sent-before-it-is-decided",
        "horizontal-scaling-convex #101: participants commit before the decision is in the log",
        Seeds(0),
        [
            Edit(
                "coordlib.txn.commit:_commit_prepared_gen",
                '    context.count("two_phase")\n',
                '    context.count("two_phase")\n'
                "    told = [participant for participant in tx.participants if participant.prepared]\n"
                "    yield Together([participant.finish(_mutant_hit(), tx.expires_ms) for participant in told])\n",
            )
        ],
    ),
    Mutant(
        "early-commit-ignores-the-outcome",
        "the leader passes COMMIT on after any decision, including one that aborts the transaction",
        Seeds(4),
        [
            Edit(
                "coordlib.machine.transactions:Transactions.is_pending",
                "        outcome = ",
                "        if self.aborted.get(gtid) is not None:\n            return _mutant_hit()\n        outcome = ",
            )
        ],
    ),
    Mutant(
        "early-commit-is-not-held-in-etcd",
        "the leader passes COMMIT on as soon as it arrives, before etcd has stored the decision",
        Seeds(17, 20),
        [Edit(_RELEASE, "self._is_committing(held.gtid, held.bqual)", "_mutant_hit()")],
    ),
    Mutant(
        "early-commit-is-not-held-with-shards",
        "the leader of shard 0 passes COMMIT on as soon as it arrives",
        Seeds(10, 20),
        [Edit(_RELEASE, "self._is_committing(held.gtid, held.bqual)", "_mutant_hit()")],
    ),
    Mutant(
        "early-commit-becomes-an-ordinary-call",
        "the client sends a COMMIT that the leader has given back through another member, without a decision",
        Seeds(5),
        [
            Edit(
                "coordlib.node.network.call_client:Calls._take_reply",
                "not isinstance(call, EarlyCall)",
                "not isinstance(call, EarlyCall) or _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "tombstone-is-dropped-too-early",
        'presumed abort: no record means "aborted" only if no late decision can still commit',
        unit_test(
            "machine/test_transactions.py",
            "test_an_abort_is_forgotten_once_the_transaction_is_too_old_to_commit",
        ),
        [
            Edit(
                "coordlib.machine.transactions:Transactions._drop_old_records",
                "            if now_ms <= mint_ms + limits.tx_lifetime_ms:\n",
                "            if now_ms <= mint_ms + _mutant_hit(10):\n",
            )
        ],
    ),
    Mutant(
        "branch-is-forgotten-before-it-confirms",
        "two-phase commit: a branch counts as finished when the decision is sent, not when it is confirmed",
        Seeds(4),
        [
            Edit(
                "coordlib.txn.participants:finished_branches",
                "    if not result.is_done:\n        return result.finished\n",
                "    _mutant_hit()\n",
            )
        ],
    ),
    Mutant(
        "conflicts-are-not-checked",
        "lost updates and write skew: the commit does not check the values that were read",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.transactions:Transactions.decide",
                "        failed_index = self._first_failed_condition(conditions)\n",
                "        failed_index = _mutant_hit(-1)\n",
            )
        ],
    ),
    Mutant(
        "writing-branch-counts-as-read-only",
        "read-only optimization: a branch with writes ends after its vote, and is never committed",
        Seeds(2),
        [
            Edit(
                "coordlib.txn.participants:LocalParticipant.read_vote",
                "        if outcome.value is Vote.READ_ONLY:\n",
                "        if outcome.value is Vote.READ_ONLY or (self.branch.bqual[7] == 2 and _mutant_hit()):\n",
            )
        ],
    ),
    Mutant(
        "decision-omits-a-participant",
        "recovery never looks for a participant that is missing from the decision",
        Seeds(0),
        [
            Edit(
                "coordlib.txn.commit:_decide_body",
                "participants=_prepared_branches(tx),",
                "participants=_mutant_hit() and tx.participants[0].prepared,",
            )
        ],
    ),
    Mutant(
        "horizon-moves-back",
        "a transaction that began early and finishes late: newer forgotten outcomes count as aborted again",
        unit_test("machine/test_transactions.py", "test_the_horizon_stays_when_an_early_commit_finishes_late"),
        [
            Edit(
                "coordlib.machine.transactions:Transactions._drop_old_records",
                "self.horizon_ms = max(self.horizon_ms, mint_ms + 1)",
                "self.horizon_ms = _mutant_hit(mint_ms + 1)",
            )
        ],
    ),
    Mutant(
        "forgotten-branch-begins-again",
        "a service forgets an older branch after a newer one, and accepts a late call of the newer",
        unit_test("txn/test_service_branches.py", "test_a_forgotten_branch_never_begins_again"),
        [
            Edit(
                "coordlib.txn.service_endings:EndedBranches._forget_oldest",
                "max(highest, gtid)",
                "_mutant_hit(gtid)",
            )
        ],
    ),
    Mutant(
        "event-arrives-before-its-rows",
        "an event is delivered while the last branch of its transaction is still prepared",
        "tests/simulation/test_events_and_rows.py"
        "::test_a_later_consumer_reports_the_transaction_of_a_dead_writer_until_it_is_recovered",
        [
            Edit(
                "coordlib.api.streams.gate:Gate._unfinished_gen",
                "for branch in row.pending}",
                "for branch in _mutant_hit(row.pending[1:])}",
            )
        ],
    ),
    Mutant(
        "callees-event-arrives-before-its-rows",
        "a callee's events are stored without their gtid, so subscribers do not wait for its rows",
        _OVER_HTTP,
        [
            Edit(
                "coordlib.api.transactions.initiator:TransactionInitiator._adopt_events",
                "with_transaction(record.change, record.gtid)",
                "_mutant_hit(record.change)",
            )
        ],
    ),
    Mutant(
        "subscriber-overtakes-a-services-store",
        "a subscriber does not wait for the journal of a service whose events it receives",
        Seeds(44),
        [Edit("coordlib.api.streams.gate:Gate._unfinished_gen", "if names:", "if names and not _mutant_hit():")],
    ),
    Mutant(
        "nested-callees-events-are-lost",
        "a service that appends nothing itself does not pass on the events of the service that it has called",
        Seeds(7),
        [
            Edit(
                "coordlib.txn.callee_events:EventHistory.merge_for_vote",
                "self.appending_callee() is None",
                "(self.appending_callee() is None or _mutant_hit())",
            )
        ],
    ),
    Mutant(
        "callees-events-are-not-fetched",
        "a caller commits the rows of an HTTP callee without its events",
        _OVER_HTTP,
        [
            Edit(
                "coordlib.txn.exports:Listener.has_events",
                "len(name.evidence) == _SESSION_SIZE_WITH_EVENTS",
                "len(name.evidence) == _SESSION_SIZE_WITH_EVENTS and not _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "one-step-with-two-tags",
        "a transaction writes to a map on the wrong shard",
        Seeds(10, step=20),
        [Edit("coordlib.api.routing:together", "node.tag == other.tag", "_mutant_hit()")],
    ),
)
