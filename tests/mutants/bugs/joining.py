"""Bugs that break one of the six rules of joining a transaction, which the numbered comments below state."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, integration_test

_SHARED_SESSIONS = "databases/test_shared_sessions.py"
_ESCAPING_WRITES = "databases/test_escaping_writes.py"
_DJANGO = "databases/test_django.py"
_BURSTS = "web/test_bursts.py"
_EXPORTS = "tests/contract/transactions/test_exports.py"

MUTANTS = (
    # 1. A request without a transaction is never drawn into one.
    Mutant(
        "plain-request-inherits-a-checkout",
        "a plain request joins the transaction whose SQLAlchemy checkout it uses, and loses its write in an abort",
        integration_test(
            _SHARED_SESSIONS, "test_a_plain_request_keeps_its_write_when_the_sessions_last_user_aborts[read-psycopg]"
        ),
        [
            Edit(
                "coordlib.databases.sqlalchemy.pool:Checkout._belongs_to_another",
                "self._borrower.is_enlisted",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "session-keeps-rows-from-before-the-outcome",
        "a SQLAlchemy session is not expired before a read, and returns a row that it cached before the commit",
        integration_test(
            _SHARED_SESSIONS, "test_a_row_that_was_cached_between_the_vote_and_the_commit_is_read_again[psycopg]"
        ),
        [
            Edit(
                "coordlib.databases.sqlalchemy.ownership:SessionOwnership.before_read",
                "self._expire(session)",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "plain-request-uses-a-joined-django-connection",
        "code without a transaction can run statements on a Django connection that belongs to one",
        integration_test(_DJANGO, "test_a_statement_runs_only_on_its_own_threads_connection[postgresql]"),
        [
            Edit(
                "coordlib.databases.django.lookup:_connection_for",
                "own.owner is not None",
                "own.owner is not None and not _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "pipelined-request-inherits-a-transaction",
        "the context of uvicorn's next request on a connection is not cleared, so it is in the previous transaction",
        integration_test(
            "web/test_request_contexts.py",
            "test_the_next_request_on_a_connection_stays_out_of_a_transaction_that_is_still_open[True]",
        ),
        [Edit("coordlib.api.transactions.lifecycle:clear_context", "reset_request_context()", "_mutant_hit()")],
    ),
    # 2. A write that starts inside a transaction follows its outcome, or raises before it happens.
    Mutant(
        "unregistered-engine-writes-freely",
        "a SQLAlchemy engine that is not registered is guarded only in thread pools, so its write survives an abort",
        integration_test(
            _ESCAPING_WRITES, "test_a_write_on_a_raw_connection_follows_the_outcome_or_is_refused[cursor-psycopg]"
        ),
        [
            Edit(
                "coordlib.databases.sqlalchemy.unregistered:guard_engines",
                "find_transaction() is None and ",
                "_mutant_hit() and ",
            )
        ],
    ),
    Mutant(
        "unregistered-alias-writes-freely",
        "a Django alias that is not registered is treated as independent, so its write survives an abort",
        integration_test(
            _DJANGO, "test_a_write_that_would_escape_aborts_the_transaction[postgresql-is not registered]"
        ),
        [
            Edit(
                "coordlib.databases.django.lookup:_guard_outside",
                "if not resources:\n",
                "if not resources:\n        return _mutant_hit(nullcontext())\n",
            )
        ],
    ),
    Mutant(
        "late-job-ignores-an-abort",
        "a job in a thread pool waits for the outcome, but then writes even if the transaction has aborted",
        integration_test(_ESCAPING_WRITES, "test_a_job_that_writes_after_the_vote_follows_the_outcome[False-psycopg]"),
        [
            Edit(
                "coordlib.patches.thread_pools:PoolJob.check",
                "not self.submitter.jobs.wait_for_commit()",
                "not self.submitter.jobs.wait_for_commit() and not _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "refusal-does-not-abort",
        "a refusal raises but does not doom the transaction, which commits without a job whose error is never read",
        integration_test(
            _ESCAPING_WRITES,
            "test_a_job_that_writes_aborts_its_transaction_even_if_its_error_is_never_read[map-psycopg]",
        ),
        [Edit("coordlib.txn.work:Work.refuse", "self.doom(why)", "_mutant_hit()")],
    ),
    # 3. Sessions take turns.
    Mutant(
        "row-lock-is-not-work-in-progress",
        "a session that has only locked rows does not count as busy, so a second session gets the same row locks",
        integration_test(_SHARED_SESSIONS, "test_a_row_lock_keeps_the_other_sessions_of_its_transaction_out[psycopg]"),
        [
            Edit(
                "coordlib.databases.sqlalchemy.borrowers:Borrower.is_busy",
                "UNFINISHED",
                "_mutant_hit(UNFINISHED & ~Impact.LOCKS)",
            )
        ],
    ),
    Mutant(
        "sessions-overlap-with-uncommitted-changes",
        "a second session can use the shared connection while the first is busy, and thereby commits the first's work",
        integration_test(
            "databases/test_sqlalchemy.py",
            "test_a_second_session_is_refused_while_the_first_has_uncommitted_changes[psycopg]",
        ),
        [
            Edit(
                "coordlib.databases.sqlalchemy.sharing:_check_overlap",
                "each.is_busy",
                "each.is_busy and not _mutant_hit()",
            )
        ],
    ),
    # 4. No part of a transaction silently misses another part's writes.
    Mutant(
        "initiator-misses-a-callees-write",
        "the check of calls lets the initiator read a database that its callee has written",
        f"{_EXPORTS}::test_the_initiator_cannot_read_a_database_that_its_callee_has_written",
        [
            Edit(
                "coordlib.txn.calls:CallHistory.explain_missed_write",
                "_shared_database(callee, branch)",
                "_shared_database(callee, branch) and not _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "second-engine-misses-a-write",
        "a second engine can read a database that the transaction has written through the first",
        integration_test(
            "databases/test_sqlalchemy.py",
            "test_a_second_engine_cannot_miss_what_the_first_has_written_to_its_database[psycopg]",
        ),
        [
            Edit(
                "coordlib.databases.outside:note_statement",
                "address in others",
                "address in others and not _mutant_hit()",
            )
        ],
    ),
    # 5. A burst never freezes a worker, and nothing freezes it for good.
    Mutant(
        "burst-is-admitted-at-once",
        "there are far more slots than connections, so joined requests do not wait for capacity",
        integration_test(_BURSTS, "test_joined_requests_take_turns_and_leave_a_connection_to_other_code"),
        [
            Edit(
                "coordlib.api.transactions.admission:Admission.wait_gen",
                "min(capacities)",
                "_mutant_hit(100)",
            )
        ],
    ),
    Mutant(
        "nested-call-waits-for-its-callers-slot",
        "an exported call has its caller's rank instead of a higher one, so it waits for that caller's slot",
        integration_test(_BURSTS, "test_a_nested_call_is_admitted_at_once_although_its_caller_has_the_only_slot"),
        [Edit("coordlib.api.context.ranks:rank_of_call", "caller.rank + 1", "_mutant_hit(caller.rank)")],
    ),
    # 6. Our reason for a refusal reaches the caller and the callee's log.
    Mutant(
        "caller-forgets-the-callees-reason",
        "the reason in a callee's vote is not passed up a chain of calls, so the initiator never sees it",
        integration_test(
            "web/test_refusals.py",
            "test_the_reason_reaches_the_initiator_and_is_logged_once[cannot change maps-False-http http]",
        ),
        [
            Edit(
                "coordlib.api.transactions.calls.exports:ExportedCall._take_vote",
                "work.note_veto(self.refusal)",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "callee-does-not-log-a-refusal",
        "the reason for a refusal is missing from the callee's log",
        integration_test(
            "web/test_refusals.py",
            "test_the_reason_reaches_the_initiator_and_is_logged_once[two-phase commit-True-http]",
        ),
        [Edit("coordlib.txn.work:Work.log_refusal", "warn_of_refusal(", "_mutant_hit() or warn_of_refusal(")],
    ),
)
