"""Runners for Django's own tests that wrap each test method, but not its fixtures, in a transaction."""

import os
from collections import defaultdict
from collections.abc import Callable
from typing import Any
from unittest import TestResult, TestSuite
from unittest.mock import patch

from django.db import connection, connections, transaction
from django.test import TestCase, TransactionTestCase
from django.test.runner import DiscoverRunner

import coordlib
from coordlib.databases.django.resource import Django
from tests.orm_suites.results import Result, save


class AtomicRunner(DiscoverRunner):  # type: ignore[misc]
    """Runs each test inside Django's own `atomic()` block, as a baseline to compare coordlib with."""

    def call_in_transaction(self, method: Callable[[], None]) -> None:
        with transaction.atomic():
            method()

    def run_suite(self, suite: TestSuite, **options: Any) -> TestResult:
        assert connection.Database.__name__ == os.environ["ORM_SUITES_DRIVER"]
        results: dict[str, Result] = defaultdict(Result)

        def call_test_method(case: TransactionTestCase, method: Callable[[], None]) -> None:
            result = results[case.id()]
            with result.watch_server():
                self.call_in_transaction(lambda: result.run_body(method))

        with (
            # Inside the transaction that TestCase normally opens, coordlib would only use a savepoint.
            patch.object(TestCase, "_databases_support_transactions", return_value=False),
            patch.object(TransactionTestCase, "_fixture_teardown", _delete_all_rows),
            patch.object(TransactionTestCase, "_callTestMethod", call_test_method),
        ):
            outcome: TestResult = super().run_suite(suite, **options)
        for case, _ in outcome.skipped + outcome.expectedFailures:
            results.pop(case.id(), None)
        for case, traceback in outcome.errors + outcome.failures:
            test = getattr(case, "test_case", case)  # a subtest counts towards its test
            results[test.id()].error = traceback
            if test is not case:
                results[test.id()].body_passed = False
        for case in outcome.unexpectedSuccesses:
            results[case.id()].error = "Django expects this test to fail, but it passed"
        save(results)
        return outcome


class CoordlibRunner(AtomicRunner):
    """Runs each Django test inside a coordlib transaction instead of an `atomic()` block."""

    def call_in_transaction(self, method: Callable[[], None]) -> None:
        with self._cluster.transaction(timeout=30):
            method()
            self._cluster.map("second-participant")["key"] = 1  # an earlier write could not commit after a rollback

    def run_suite(self, suite: TestSuite, **options: Any) -> TestResult:
        with coordlib.local() as self._cluster:
            self._cluster.resource(Django("db", is_durable=False))
            return super().run_suite(suite, **options)


def _delete_all_rows(case: TransactionTestCase) -> None:
    """Empty the tables after a test. This is much faster than Django's TRUNCATE."""
    for alias in case._databases_names():
        database = connections[alias]
        database.close()  # a failed test may have left it unusable
        with transaction.atomic(alias), database.cursor() as cursor:
            cursor.execute("SET LOCAL session_replication_role = replica")  # skips foreign key checks
            cursor.execute(";".join(f'DELETE FROM "{table}"' for table in database.introspection.table_names()))
