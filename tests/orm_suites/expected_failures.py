"""
The tests that are expected to fail inside a transaction, grouped by reason.

A class name stands for all of its tests.
"""

SQLALCHEMY = {
    "The test overlaps two connections while one has uncommitted changes, which coordlib refuses.": [
        "SessionStateTest.test_autoflush",
        "SessionStateTest.test_autoflush_unbound",
        "SessionTransactionTest.test_transactions_isolated",
        "TransScopingTest.test_transaction",
    ],
    "The test writes through an engine of its own, which is refused because it is not registered.": [
        "LegacyJoinIntoAnExternalTransactionTest.test_something",
        "NewStyleJoinIntoAnExternalTransactionTest.test_something",
        "NewStyleJoinIntoAnExternalTransactionTest.test_something_with_context_managers",
        "ReallyNewJoinIntoAnExternalTransactionTest_join_modeconditional_w_savepoint.test_something",
        "ReallyNewJoinIntoAnExternalTransactionTest_join_modeconditional_w_savepoint."
        "test_something_with_context_managers",
        "ReallyNewJoinIntoAnExternalTransactionTest_join_modecreate_savepoint.test_something",
        "ReallyNewJoinIntoAnExternalTransactionTest_join_modecreate_savepoint.test_something_with_context_managers",
        "ReallyNewJoinIntoAnExternalTransactionTest_join_modecreate_savepoint_w_savepoint.test_something",
        "ReallyNewJoinIntoAnExternalTransactionTest_join_modecreate_savepoint_w_savepoint."
        "test_something_with_context_managers",
    ],
    "A session with twophase=True is refused, because it would commit independently.": [
        "SessionTransactionTest.test_twophase",
        "TwoPhaseTest.test_rollback_on_prepare",
        "TwoPhaseTest.test_rollback_on_prepare_failure",
    ],
    "The test invalidates the connection, and the branch is lost with it.": [
        "SessionTransactionTest.test_invalidate",
        "TransactionConnectionsTest.test_invalidated_connection",
    ],
    "The test expects the pool to reset the connection after commit(), but the branch keeps it.": [
        "SessionTransactionTest.test_no_rollback_in_committed_state"
    ],
}

# These fail both inside a real atomic() block and inside a coordlib transaction.
DJANGO_ATOMIC = {
    "The test's threads cannot see the uncommitted rows of the enclosing transaction.": [
        "get_or_create.tests.UpdateOrCreateTransactionTests.test_creation_in_transaction",
        "get_or_create.tests.UpdateOrCreateTransactionTests.test_updates_in_transaction",
    ],
    "A durable block cannot be nested.": [
        "transactions.tests.DurableTests.test_commit",
        "transactions.tests.DurableTests.test_nested_both_durable",
        "transactions.tests.DurableTests.test_nested_outer_durable",
        "transactions.tests.DurableTests.test_sequence_of_durables",
        "transactions.tests.DurableTransactionTests.test_commit",
        "transactions.tests.DurableTransactionTests.test_nested_both_durable",
        "transactions.tests.DurableTransactionTests.test_nested_outer_durable",
        "transactions.tests.DurableTransactionTests.test_sequence_of_durables",
    ],
    "Django forbids manual transaction management inside atomic().": [
        "select_for_update.tests.SelectForUpdateTests.test_block",
        "transaction_hooks.tests.TestConnectionOnCommit.test_raises_exception_non_autocommit_mode",
        "transactions.tests.NonAutocommitTests.test_orm_query_after_error_and_rollback",
    ],
    "The test expects to be outside a transaction.": [
        "select_for_update.tests.SelectForUpdateTests.test_for_update_requires_transaction",
        "select_for_update.tests.SelectForUpdateTests.test_for_update_requires_transaction_only_in_execution",
        "transaction_hooks.tests.TestConnectionOnCommit.test_executes_immediately_if_no_transaction",
        "transaction_hooks.tests.TestConnectionOnCommit.test_robust_if_no_transaction",
        "transactions.tests.AtomicMiscTests.test_mark_for_rollback_on_error_in_autocommit",
    ],
    "Commit hooks run only when the enclosing transaction commits.": [
        "transaction_hooks.tests.TestConnectionOnCommit.test_db_query_in_hook",
        "transaction_hooks.tests.TestConnectionOnCommit.test_delays_execution_until_after_transaction_commit",
        "transaction_hooks.tests.TestConnectionOnCommit.test_discards_hooks_from_rolled_back_savepoint",
        "transaction_hooks.tests.TestConnectionOnCommit.test_error_in_hook_doesnt_prevent_clearing_hooks",
        "transaction_hooks.tests.TestConnectionOnCommit.test_executes_only_after_final_transaction_committed",
        "transaction_hooks.tests.TestConnectionOnCommit.test_hook_in_hook",
        "transaction_hooks.tests.TestConnectionOnCommit.test_hooks_cleared_after_rollback",
        "transaction_hooks.tests.TestConnectionOnCommit.test_hooks_cleared_after_successful_commit",
        "transaction_hooks.tests.TestConnectionOnCommit.test_inner_savepoint_does_not_affect_outer",
        "transaction_hooks.tests.TestConnectionOnCommit.test_inner_savepoint_rolled_back_with_outer",
        "transaction_hooks.tests.TestConnectionOnCommit.test_robust_transaction",
        "transaction_hooks.tests.TestConnectionOnCommit.test_runs_hooks_in_order_registered",
        "transaction_hooks.tests.TestConnectionOnCommit.test_transaction_in_hook",
    ],
    "The test breaks the enclosing transaction and then runs another query.": [
        "transactions.tests.AtomicErrorsTests.test_atomic_prevents_queries_in_broken_transaction_after_client_close",
        "transactions.tests.AtomicMiscTests.test_mark_for_rollback_on_error_in_transaction",
    ],
}

# These pass inside a real atomic() block, but fail inside a coordlib transaction.
DJANGO_COORDLIB = {
    "The test writes or locks rows on connection.copy(), which is refused because it is outside the transaction.": [
        "delete_regress.tests.DeleteLockingTest.test_concurrent_delete",
        "select_for_update.tests.SelectForUpdateTests.test_nowait_raises_error_on_block",
        "select_for_update.tests.SelectForUpdateTests.test_raw_lock_not_available",
        "select_for_update.tests.SelectForUpdateTests.test_skip_locked_skips_locked_rows",
    ],
    "The fixture opens an atomic() block around the transaction, which coordlib refuses.": [
        "transactions.tests.AtomicInsideTransactionTests"
    ],
    "The fixture turns autocommit off before the transaction, which coordlib refuses.": [
        "transactions.tests.AtomicWithoutAutocommitTests",
        "transactions.tests.NonAutocommitTests.test_orm_query_without_autocommit",
    ],
    "The test passes, but closes the transaction's connection, so the commit raises TransactionAborted.": [
        "transaction_hooks.tests.TestConnectionOnCommit.test_hooks_cleared_on_reconnect"
    ],
    "The test swallows an error. atomic() then rolls back silently, whereas coordlib raises TransactionAborted.": [
        "basic.tests.SelectOnSaveTests.test_select_on_save",
        "basic.tests.SelectOnSaveTests.test_select_on_save_lying_update",
        "bulk_create.tests.BulkCreateTests.test_ignore_conflicts_ignore",
        "bulk_create.tests.BulkCreateTests.test_update_conflicts_two_fields_unique_fields_both",
        "bulk_create.tests.BulkCreateTests.test_update_conflicts_unique_two_fields_unique_fields_one",
        "force_insert_update.tests.ForceInsertInheritanceTests.test_force_insert_not_base",
        "update.tests.AdvancedTests.test_update_annotated_queryset",
    ],
}
