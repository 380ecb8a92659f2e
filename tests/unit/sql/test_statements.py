"""Tests of the classification of SQL statements, which decides when sessions may share a connection."""

from __future__ import annotations

import pytest

from coordlib.sql.statements import Dialect, Effect, describe


@pytest.mark.parametrize(
    ("sql", "effects"),
    [
        ("SELECT count(*) FROM t WHERE a IN (%(a)s) AND b = 'it''s; COMMIT' -- f()", Effect.NONE),
        ("SELECT \"update\", 'delete', $x$; commit $x$ FROM t", Effect.NONE),
        ("(SELECT 1 FROM t FOR\nNO KEY UPDATE)", Effect.LOCKS_ROWS),
        ("WITH gone AS (DELETE FROM t RETURNING a) SELECT a FROM gone", Effect.WRITES),
        ("SELECT 1; UPDATE t SET a = 1", Effect.WRITES),
        ('SELECT "Take seat" (1)', Effect.MAY_WRITE),
        ("CALL take_seat()", Effect.MAY_WRITE),
        ("DO $$BEGIN PERFORM 1; END$$", Effect.MAY_WRITE),
        ("ROLLBACK TO SAVEPOINT a", Effect.SAVEPOINT | Effect.UNDOES),
        ("SELECT 1; END", Effect.ENDS_TRANSACTION),
        ("USE tenant", Effect.SETS_SESSION),
        ("SET CONSTRAINTS ALL DEFERRED", Effect.SETS_CONSTRAINTS),
    ],
)
def test_the_effects_of_a_statement_are_recognised(sql: str, effects: Effect) -> None:
    assert describe(sql, Dialect.POSTGRESQL).effects == Effect.READS | effects


@pytest.mark.parametrize(
    ("sql", "parameters", "settings"),
    [
        ('SET LOCAL "App"."Tenant" TO 1; RESET ROLE', None, [("app.tenant", True), ("role", False)]),
        ("SET SESSION AUTHORIZATION ada", None, [("session_authorization", False)]),
        ("SELECT set_config('a.b', concat('x, y', %s), %s)", ("z", True), [("a.b", True)]),
        ("SELECT set_config($2::VARCHAR, $1::VARCHAR, false)", ("z", "a.b"), [("a.b", False)]),
        ("SELECT set_config(%(name)s, '', true)", {"name": "a'; DROP"}, [("", False)]),
    ],
)
def test_the_settings_that_a_statement_changes_are_recognised(
    sql: str, parameters: object, settings: list[object]
) -> None:
    assert list(describe(sql, Dialect.POSTGRESQL, parameters).settings) == settings
