"""Tests of the classification of SQL statements."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from itertools import cycle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.sql.statements import OPAQUE, PLAIN_READ, Dialect, Impact, describe, may_use_tables, read_savepoint

# The spaces in these statements are all between tokens, so that a test can replace them.
POSTGRESQL = {
    Impact.NONE: [
        "SELECT count (*) FROM t WHERE a IN ( %(a)s ) AND b = 'it''s;COMMIT'",
        "SELECT \"update\", 'pg_advisory_unlock(1)', $1, $$;commit$$, t . delete , release_lock FROM t",
        "WITH RECURSIVE a (x) AS ( SELECT 1), b (y) AS NOT MATERIALIZED ( TABLE a) SELECT x :: vector (3) FROM b",
        "SELECT * FROM t u (a), (VALUES (1)) v (b), pg_catalog . unnest (c) WITH ORDINALITY AS w (d, e)",
        "EXPLAIN DELETE FROM t",
        "EXPLAIN ( ANALYZE false ) DELETE FROM t",
        "COPY t (a) TO STDOUT",
        "COPY ( SELECT a FROM t) TO STDOUT WITH (FORMAT csv)",
        "BEGIN ;",
    ],
    Impact.WRITES: [
        "WITH gone AS ( DELETE FROM t RETURNING a) SELECT a FROM gone",
        "SELECT 1 ; UPDATE t SET a = 1",
        "SELECT 1. INTO t",
        "EXPLAIN ( VERBOSE , ANALYZE ) DELETE FROM t",
        "COPY t FROM STDIN",
        "COPY ( DELETE FROM t RETURNING a) TO STDOUT",
        "INSERT INTO release_lock (a) VALUES (';END')",
        "CREATE FUNCTION f() RETURNS bool BEGIN ATOMIC SELECT 1 ; SELECT CASE WHEN g() THEN 1 END ; END",
    ],
    Impact.MAY_WRITE: [
        'SELECT "Take" (1)',
        "SELECT shop . count (1)",
        "SELECT ( take (1) ) . seat",
        "SELECT take ( .5 )",
        "SELECT DISTINCT ON (a) take (a) FROM t",
        "SELECT * FROM t , take (a) AS ( seat int)",
        "SELECT * FROM t JOIN LATERAL take (a) ON true",
        "CALL take ()",
        "DO $_1$BEGIN/**/NULL;END$_1$",
    ],
    Impact.WRITES | Impact.ENDS_TRANSACTION: [
        "INSERT INTO t VALUES ( -1 , 'a' ) ; END",
        "CREATE PROCEDURE p() BEGIN ATOMIC END ; COMMIT",
        "CREATE PROCEDURE p() BEGIN ATOMIC SELECT 1 ; END ; END",
    ],
    Impact.LOCKS_ROWS: ["( SELECT 1 FROM t FOR NO KEY UPDATE )"],
    Impact.ACQUIRES_ADVISORY: ["SELECT pg_try_advisory_lock ( hashtext ('a'))"],
    Impact.ADVISORY_XACT_LOCK: ['SELECT pg_catalog . "pg_advisory_xact_lock" (1)'],
    Impact.RELEASES_ADVISORY | Impact.WRITES: ["DELETE FROM t RETURNING pg_advisory_unlock (a)"],
    Impact.RELEASES_ADVISORY | Impact.MAY_WRITE: ["DO $$BEGIN/**/PERFORM(pg_advisory_unlock(1));END$$"],
    Impact.SAVEPOINT | Impact.UNDOES: ["ROLLBACK WORK TO SAVEPOINT a"],
    Impact.SETS_LOCAL: [
        "SET LOCAL search_path TO a",
        "SET TRANSACTION READ ONLY",
        "SELECT set_config ( 'a.b' , a , true )",
    ],
    Impact.SETS_TRANSACTION: ["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"],
    Impact.SETS_CONSTRAINTS: ["SET CONSTRAINTS ALL DEFERRED"],
}
MARIADB = {
    Impact.NONE: [
        "DESCRIBE t",
        "SELECT IF (a, INSERT (b, 1, 1, ''), 0) FROM t USE INDEX (i) WHERE MATCH (a) AGAINST ('b')",
    ],
    Impact.WRITES: [
        "INSERT release_lock (a) VALUES (1)",
        "SET STATEMENT a = 1 FOR DELETE FROM t",
        "ANALYZE DELETE FROM t",
    ],
    Impact.MAY_WRITE: ["BEGIN NOT ATOMIC DELETE FROM t ; END"],
    Impact.LOCKS_ROWS: ["SELECT a FROM t LOCK IN SHARE MODE"],
    Impact.RELEASES_ADVISORY: ["DO RELEASE_LOCK ('a')", "SELECT /*!RELEASE_ALL_LOCKS()*/"],
    Impact.SETS_SESSION: ["USE tenant", "SET LOCAL a = 1 , @b = 2", "SELECT 1 INTO @a"],
    Impact.SETS_SESSION | Impact.MAY_WRITE: ["SET @a = take ()"],
}
OTHER = {
    Impact.NONE: ["PRAGMA table_info (t)", "BEGIN IMMEDIATE", "SELECT anything (:update), get_lock (1)"],
    Impact.WRITES: [
        "CREATE TRIGGER a AFTER INSERT ON t BEGIN DELETE FROM u ; END",
        "WITH a AS (SELECT 1) DELETE FROM t",
    ],
}
EXAMPLES = [
    (dialect, sql, impact)
    for dialect, examples in zip(Dialect, (POSTGRESQL, MARIADB, OTHER), strict=True)
    for impact, statements in examples.items()
    for sql in statements
]
GAPS = ["  ", "\r\n\t", "/**/", "/* '; COMMIT; set_config( */", '-- "; DELETE /*\n']
OWN_GAPS = {Dialect.POSTGRESQL: "/* /* */ ; END */", Dialect.MARIADB: "# ' f(\n", Dialect.OTHER: "/* /* */"}


@pytest.mark.parametrize(("dialect", "sql", "impact"), EXAMPLES)
def test_the_impact_of_a_statement_is_recognised(dialect: Dialect, sql: str, impact: Impact) -> None:
    assert describe(sql, dialect).impact == Impact.READS | impact
    assert (describe(sql.encode(), dialect) is PLAIN_READ) == (not impact)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, len(GAPS)), st.sampled_from([str.lower, str.upper, str.title])), min_size=1))
def test_case_spacing_and_comments_never_change_a_verdict(styles: list[tuple[int, Callable[[str], str]]]) -> None:
    for dialect, sql, _ in EXAMPLES:
        gaps = [*GAPS, OWN_GAPS[dialect]]
        respelled = "".join(
            gaps[gap] + (word if word.startswith(('"', "%")) else change_case(word))
            for word, (gap, change_case) in zip([*sql.split(), ""], cycle(styles))
        )
        for verdict in (describe, may_use_tables, read_savepoint):
            assert verdict(respelled, dialect) == verdict(sql, dialect), respelled


@given(
    st.lists(st.sampled_from([word for _, sql, _ in EXAMPLES for word in sql.split()]) | st.text()),
    st.sampled_from(Dialect),
)
def test_invalid_sql_is_left_for_the_server_to_reject(words: list[str], dialect: Dialect) -> None:
    assert Impact.READS in describe(" ".join(words), dialect).impact


@pytest.mark.slow
@pytest.mark.parametrize("dialect", Dialect)
@pytest.mark.parametrize(
    ("start", "piece"), [("'", "0a"), ("", "a"), ("", " "), ("", "/* "), ("$a$", "$b$"), ("E'", "\\'")]
)
def test_a_huge_unfinished_token_does_not_hang(dialect: Dialect, start: str, piece: str) -> None:
    assert describe(f"SELECT {start}{piece * 300_000}", dialect) is PLAIN_READ


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_composed_statement_is_read_without_a_connection(driver: str) -> None:
    sql = import_module(f"{driver}.sql")
    parts = sql.Identifier("pg_catalog", "set_config"), sql.Literal("role"), sql.Literal(object()), sql.Placeholder()
    statement = describe(sql.SQL("SELECT {}({}, {}, {})").format(*parts), Dialect.POSTGRESQL, [True])
    assert (statement.impact, list(statement.settings)) == (Impact.READS | Impact.SETS_LOCAL, [("role", True)])


def test_a_statement_without_text_may_write() -> None:
    assert describe(None, Dialect.OTHER) is OPAQUE


@pytest.mark.parametrize(
    ("sql", "parameters", "settings"),
    [
        ('SET LOCAL "App"."Tenant" TO 1; RESET ROLE', None, [("app.tenant", True), ("role", False)]),
        ("SET local.tenant = 1; SET LOCAL TIME ZONE 'UTC'", None, [("local.tenant", False), ("timezone", True)]),
        ('SET "a\'b" = 1', None, [("", False)]),
        ("UPDATE t SET a = pg_catalog.set_config(%(Name)s, '', 'on')", {"Name": "role"}, [("role", True)]),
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


@pytest.mark.parametrize(
    ("sql", "calls", "settings"),
    [
        ("SELECT now(), count(*), nextval('s'), pg_advisory_lock(1) FROM t", [], []),
        ('SELECT shop."Act"(f(x)) FROM t', ["f", "shop.Act"], []),
        ("SELECT set_config(lower(x), '', false)", [], []),
        ("SELECT set_config('a.b', '', x > 1)", [], [("a.b", False), ("a.b", True)]),
        ("DO $$BEGIN UPDATE t SET a.b = 1; RAISE 'SET LOCAL ROLE x'; /* SET ROLE x */ END$$", [], []),
        ("DO $$BEGIN IF x THEN SET LOCAL ROLE x; END IF; RESET a.b; END$$", [], [("a.b", False), ("role", True)]),
        ("DO 'BEGIN PERFORM f(set_config(''a.b'', x, false)); END'", ["f"], [("a.b", False)]),
        ("DO $$BEGIN EXECUTE format('SET LOCAL %I = 1', x); END$$", [], [("", True)]),
        ("DO $$BEGIN EXECUTE 'SELECT set_config(''a.b'', $1, true)' USING x; END$$", [], [("a.b", True)]),
        ("DO $$BEGIN EXECUTE 'UPDATE ' || t || format(' SET %I = 1', c); END$$", [], []),
    ],
)
def test_the_ways_in_which_a_statement_may_hide_a_setting_are_recognised(
    sql: str, calls: list[str], settings: list[object]
) -> None:
    code = describe(sql, Dialect.POSTGRESQL).code
    assert (sorted(code.calls), sorted(code.settings)) == (calls, settings)
