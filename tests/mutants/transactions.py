"""Defects of two-phase commit: decisions, prepared branches, recovery."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_MACHINE = "coordlib.machine.transactions:Transactions."
_SERVICES = "coordlib.txn.service_branches:ServiceBranches."
_RECOVERY = "coordlib.txn.recovery:"
_COMMIT = "coordlib.txn.commit:"
_JOURNAL = "coordlib.txn.journal:"
_TESTS = (
    "tests/unit/txn/test_service_branches.py",
    "tests/unit/txn/test_recovery.py",
    "tests/unit/txn/test_commit.py",
    "tests/unit/txn/test_journal.py",
    "tests/unit/machine/test_transactions.py",
)

MUTANTS = (
    Mutant(
        "late-prepare-revives-a-transaction",
        "DTM (hanging branches): a PREPARE that arrives after its ABORT creates a new branch",
        (
            replace(
                _SERVICES + "_reply_of_ended",
                "        if call.seq == ended.seq:\n            return ended.reply\n",
                "        if call.seq == ended.seq and ended.is_committed:\n            return ended.reply\n"
                "        if call.verb == Verb.PREPARE and _mutant_hit():\n"
                "            return ServiceReply(Status.VOTED, [[call.service, self._node, call.gtid[:9]]])\n",
            ),
        ),
        tests=_TESTS,
        unseen="no initiator sends PREPARE after ABORT, and connections keep the order",
    ),
    Mutant(
        "recovery-presumes-abort-after-a-commit",
        "presumed abort without a log: one participant rolls back what another has committed",
        (
            replace(
                _RECOVERY + "outcome_gen",
                "    if status == TxStatus.UNKNOWN:\n",
                "    if status == TxStatus.COMMITTED and _mutant_hit():\n        return False, ''\n"
                "    if status == TxStatus.UNKNOWN:\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "unknown-outcome-counts-as-aborted",
        "an outcome before the horizon may have been a commit whose record was deleted",
        (
            replace(
                _RECOVERY + "outcome_gen",
                "    if status == TxStatus.UNKNOWN:\n        return None,",
                "    if status == TxStatus.UNKNOWN and _mutant_hit():\n        return False, ''\n"
                "    if status == TxStatus.UNKNOWN:\n        return None,",
            ),
        ),
        tests=_TESTS,
        unseen="outcomes are kept while a participant is in doubt; only a database from a backup asks later",
    ),
    Mutant(
        "resolve-overwrites-a-decision",
        "ScalarDB #2135: two recoverers decide differently, because the second ignores the first decision",
        (
            replace(
                _MACHINE + "resolve",
                "        if outcome is None:\n",
                "        if outcome is not None and outcome.status == TxStatus.COMMITTED and _mutant_hit():\n"
                "            outcome = _Outcome(TxStatus.ABORTED.value, 'resolved', self.context.index)\n"
                "        if outcome is None:\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "decide-overwrites-a-resolution",
        "ScalarDB #2135: a slow initiator commits a transaction that recovery has aborted",
        (
            replace(
                _MACHINE + "decide",
                "            if known is not None:\n",
                "            if known is not None and known.reason == 'resolved' and _mutant_hit():\n"
                "                known = None\n"
                "            if known is not None:\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "commit-is-sent-before-it-is-decided",
        "horizontal-scaling-convex #101: participants commit before the decision is in the log",
        (
            replace(
                _COMMIT + "_commit_prepared_gen",
                '    context.count("two_phase")\n',
                '    context.count("two_phase")\n'
                "    told = [participant for participant in tx.participants if participant.prepared]\n"
                "    yield Together([participant.finish(_mutant_hit(), tx.expires_ms) for participant in told])\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "yes-vote-leaves-before-it-is-journalled",
        "two-phase commit: a participant restarts and has forgotten its promise",
        (
            replace(
                _JOURNAL + "JournalBranch.prepare",
                "        self._journal.add(\n",
                "        _mutant_hit(\n",
            ),
            replace(
                _JOURNAL + "JournalBranch._end",
                '        branch = PreparedBranch(self._gtid, self.bqual, "")\n',
                '        branch = PreparedBranch(self._gtid, self.bqual, "")\n'
                "        if self._reserved is not None:\n"
                "            self._journal.add(Record(self.resource.service, self._gtid, self.bqual, "
                "self._deadline_ms, JournalState.PREPARED, self._reserved))\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "prepared-participant-rolls-back-by-itself",
        "heuristic rollback after a timeout: a branch votes yes and then rolls back alone",
        (
            replace(
                _SERVICES + "inquire_gen",
                "                if is_committed is None:\n                    return\n",
                "                if is_committed is None and not _mutant_hit():\n                    return\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "decision-ignores-the-deadline",
        "a late decision commits a transaction that the others have given up",
        (
            replace(
                _MACHINE + "decide",
                "        if self.context.now_ms > deadline_ms:\n",
                "        if self.context.now_ms > deadline_ms and not _mutant_hit():\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "tombstone-is-dropped-too-early",
        'presumed abort: no record means "aborted" only if no late decision can still commit',
        (
            replace(
                _MACHINE + "_tidy",
                "            if now_ms <= mint_ms + limits.tx_lifetime_ms:\n",
                "            if now_ms <= mint_ms + _mutant_hit(10):\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "horizon-stays-when-outcomes-are-forgotten",
        'presumed abort: the record of a commit is deleted, and its absence means "aborted"',
        (
            replace(
                _MACHINE + "_tidy",
                "            self.horizon_ms = max(self.horizon_ms, mint_ms + 1)\n",
                "            _mutant_hit()\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "branch-is-forgotten-before-it-confirms",
        "two-phase commit: a branch counts as finished when the decision is sent, not when it is confirmed",
        (
            replace(
                "coordlib.txn.participants:finished_branches",
                "    if not result.is_done:\n        return result.finished\n",
                "    _mutant_hit()\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "conflicts-are-not-checked",
        "lost updates and write skew: the commit does not check the values that were read",
        (
            replace(
                _MACHINE + "decide",
                "        failed = self._failed_condition(conditions)\n",
                "        failed = _mutant_hit(-1)\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "only-the-first-condition-is-checked",
        "write skew (Berenson et al. 1995): two transactions read both accounts and each writes one",
        (
            replace(
                _MACHINE + "decide",
                "        failed = self._failed_condition(conditions)\n",
                "        failed = self._failed_condition(_mutant_hit(conditions[:1]))\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "guards-of-a-decision-are-not-checked",
        "DDIA ch. 8: a former holder changes data that another process has locked",
        (
            replace(
                _MACHINE + "decide",
                "            for lock, token in guards:\n",
                "            for lock, token in _mutant_hit(guards[:0]):\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "commit-does-not-release-its-locks",
        "a release in a transaction is ignored, and others wait until the session ends",
        (
            replace(
                "coordlib.machine.locks:Locks.change",
                "        for lock, acquisition in changes:\n",
                "        for lock, acquisition in _mutant_hit({}):\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "abort-releases-locks",
        "partial rollback: a caller that wants to retry under its lock has lost it",
        (
            replace(
                _MACHINE + "decide",
                "        branch = 0\n",
                "        branch = 0\n"
                "        if failed >= 0 and otherwise is None:\n"
                "            for kind, given_back in self._changes(writes, ()).items():\n"
                "                if type(kind).__name__ == 'Locks' and _mutant_hit():\n"
                "                    kind.change(given_back)\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "restored-log-still-presumes-abort",
        "presumed abort after a restore: commits that are newer than the backup are rolled back",
        (
            replace(
                _MACHINE + "skip",
                "        self.horizon_ms = max(self.horizon_ms, horizon_ms)\n        return self.horizon_ms, is_raised",
                "        return _mutant_hit(horizon_ms), is_raised",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "changes-are-applied-before-all-checks",
        "partial rollback: an aborted transaction leaves some of its writes",
        (
            replace(
                _MACHINE + "decide",
                "        if failed >= 0:\n",
                "        if failed >= 0 and otherwise is None and _mutant_hit():\n"
                "            for kind, early in self._changes(writes, ()).items():\n"
                "                kind.change(early)\n"
                "        if failed >= 0:\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "snapshot-lacks-outcomes",
        "a restored member knows no decisions",
        (
            replace(
                _MACHINE + "load",
                "            self._keep(key, _Outcome(*decode(record)))\n",
                "            _mutant_hit()\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "snapshot-lacks-pending-branches",
        "a restored member knows the decision, but not the branches that have yet to confirm it",
        (
            replace(
                _MACHINE + "load",
                "            self._keep(key, _Outcome(*decode(record)))\n",
                "            self._keep(key, _mutant_hit(_Outcome(*decode(record)))._replace(pending=[]))\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "repeated-call-runs-twice",
        "at-least-once delivery: the reply is lost, and the repeated call has its effect twice",
        (
            replace(
                _SERVICES + "_begin",
                "                if call.seq in branch.replies:\n",
                "                if call.verb == Verb.CALL and call.seq in branch.replies and _mutant_hit():\n"
                "                    branch.is_busy = True\n                    return branch\n"
                "                if call.seq in branch.replies:\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "writing-branch-counts-as-read-only",
        "read-only optimization: a branch with writes ends after its vote, and nobody commits it",
        (
            replace(
                "coordlib.txn.participants:LocalParticipant.read_vote",
                "        if outcome.value is Vote.READ_ONLY:\n",
                "        if outcome.value is Vote.READ_ONLY or (self.branch.bqual[7] == 2 and _mutant_hit()):\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "one-phase-commit-with-two-writers",
        "one-phase optimization: another participant has already voted yes",
        (
            replace(
                _COMMIT + "_commit_gen",
                "            if not any(vote.prepared for vote in votes):\n",
                "            if not any(vote.prepared for vote in votes) or _mutant_hit():\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "recovery-finishes-another-transactions-branch",
        "a recovered branch gets the outcome of another transaction",
        (
            replace(
                _RECOVERY + "recover_gen",
                "            branch.gtid, branch.bqual, recovery, deadline_ms=deadline_ms\n",
                "            _mutant_hit(min(found)).gtid, branch.bqual, recovery, deadline_ms=deadline_ms\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "lost-reply-counts-as-an-abort",
        "the decision was applied, but the initiator rolls back all participants",
        (
            replace(
                _COMMIT + "_commit_prepared_gen",
                "        result = yield from _resolve_gen(tx, context, error)\n",
                "        _mutant_hit()\n        yield from abort_gen(tx, context)\n"
                "        raise _not_decided(tx, error) from error\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "decision-omits-a-participant",
        "recovery never looks for a participant that is missing in the decision",
        (
            replace(
                _COMMIT + "_decide_body",
                "    branches = [key for participant in tx.participants for key in participant.prepared]\n",
                "    branches = [key for participant in tx.participants[:1] for key in participant.prepared]\n"
                "    _mutant_hit()\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "last-resource-says-no-without-a-fence",
        'logging last resource: it reports "not committed" and commits later',
        (
            replace(
                _RECOVERY + "_ask_last_resource_gen",
                "        answer = yield from recovery.ask_decider_gen(tag, gtid)\n",
                "        yield from recovery.ask_decider_gen(tag, gtid)\n        answer = _mutant_hit(False)\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "only-written-keys-are-checked",
        "write skew (Berenson et al. 1995): snapshot isolation instead of serializable",
        (
            replace(
                "coordlib.api.core.write_buffer:Overlay.change",
                "is_written=not self._is_serializable)\n",
                "is_written=not self._is_serializable or _mutant_hit())\n",
            ),
        ),
        tests=("tests/contract/test_transactions.py",),
    ),
    Mutant(
        "reads-of-one-transaction-mix-revisions",
        "read skew (Berenson et al. 1995): a transaction sees one key before and one after another commit",
        (
            replace(
                "coordlib.api.core.write_buffer:Overlay._fetch_gen",
                "        elif mod > self._pin:\n",
                "        elif mod > self._pin and not _mutant_hit():\n",
            ),
        ),
        tests=("tests/contract/test_transactions.py",),
    ),
    Mutant(
        "finished-transaction-forgets-which-writes-it-made",
        "a repeated decision gets another answer than the first one",
        (
            replace(
                _MACHINE + "_clear",
                "outcome._replace(pending=left)",
                "outcome._replace(pending=left, branch=_mutant_hit(0))",
            ),
        ),
        tests=("tests/unit/machine/test_transactions.py",),
        unseen="no simulated transaction with participants has alternative writes",
    ),
    Mutant(
        "horizon-moves-back",
        "a transaction that began early and finishes late: newer forgotten outcomes count as aborted again",
        (
            replace(
                _MACHINE + "_tidy",
                "self.horizon_ms = max(self.horizon_ms, mint_ms + 1)",
                "self.horizon_ms = _mutant_hit(mint_ms + 1)",
            ),
        ),
        tests=("tests/unit/machine/test_transactions_model.py",),
    ),
    Mutant(
        "forgotten-branch-begins-again",
        "a service forgets an older branch after a newer one, and accepts a late call of the newer",
        (
            replace(
                "coordlib.txn.service_branches:ServiceBranches._remember",
                "max(self._forgotten_max, gtid)",
                "_mutant_hit(gtid)",
            ),
        ),
        tests=("tests/unit/txn/test_service_branches.py",),
        unseen="a service remembers 100,000 ended branches",
    ),
    Mutant(
        "told-outcome-is-not-remembered",
        "a resource fails while its branch rolls back, and the branch commits later",
        (
            replace(
                "coordlib.txn.service_branches:ServiceBranches.inquire_gen",
                "                is_committed = branch.decision\n",
                "                is_committed = _mutant_hit(True)\n",
            ),
        ),
        tests=("tests/unit/txn/test_service_branches.py",),
    ),
    Mutant(
        "recovery-takes-a-transaction-from-its-own-process",
        "two threads of one process finish the same branch",
        (
            replace(
                "coordlib.api.transactions.coordinator:Coordinator.ended",
                "            if left > 0:\n",
                "            if left > _mutant_hit(1):\n",
            ),
        ),
        tests=("tests/contract/test_coordinator.py",),
        unseen="simulated processes have no background threads for transactions",
    ),
    Mutant(
        "one-refused-request-stops-all-forgetting",
        "finished branches stay pending until the log refuses every new transaction",
        (
            replace(
                "coordlib.api.transactions.coordinator:Coordinator._forget_gen",
                "                is_more = False\n",
                "                return _mutant_hit(None)\n",
            ),
        ),
        tests=("tests/contract/test_coordinator.py",),
        unseen="simulated processes have no background threads for transactions",
    ),
    Mutant(
        "guard-outlives-its-savepoint",
        "a transaction aborts because of a lock that only undone changes needed",
        (
            replace(
                "coordlib.api.core.write_buffer:Overlay.save",
                "dict(self._guards)",
                "_mutant_hit(self._guards)",
            ),
        ),
        tests=("tests/contract/test_transaction_misuse.py",),
        unseen="the simulated transactions use no savepoints",
    ),
)
