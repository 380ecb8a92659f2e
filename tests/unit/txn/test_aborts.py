"""Check that the errors of databases are quoted without the values that they contain."""

from __future__ import annotations

import asyncpg  # type: ignore[import-untyped]
import psycopg
import pymysql
import pytest
import sqlalchemy

from coordlib.errors import KeyMissing
from coordlib.txn.aborts import text_of_error


def wrapped(cause: Exception) -> Exception:
    error = sqlalchemy.exc.IntegrityError("INSERT INTO users VALUES (%s)", ("secret",), cause)
    error.__cause__ = cause
    return error


DUPLICATE = 'duplicate key value violates unique constraint "users_pkey"'


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (psycopg.errors.UniqueViolation(f"{DUPLICATE}\nDETAIL:  Key (name)=(secret) already exists."), DUPLICATE),
        (wrapped(psycopg.errors.UniqueViolation(f"{DUPLICATE}\nDETAIL:  secret")), DUPLICATE),
        (
            wrapped(psycopg.errors.InvalidTextRepresentation('invalid input syntax for type integer: "secret"')),
            "the database rejected a value (InvalidTextRepresentation)",
        ),
        (psycopg.errors.SyntaxError('syntax error at or near "secret"'), "syntax error at or near ..."),
        (psycopg.errors.SyntaxError('syntax error in tsquery: "secret"'), "syntax error in tsquery: ..."),
        (psycopg.errors.RaiseException("secret is broke"), "a trigger or a function in the database reported an error"),
        (asyncpg.DataError("invalid input for query argument $1: 4242"), "the database rejected a value (DataError)"),
        (
            pymysql.IntegrityError(1062, "Duplicate entry 'a' for key 'secret' for key 'users.email'"),
            "error 1062, Duplicate entry ... for key 'users.email'",
        ),
        (pymysql.OperationalError(1054, "Unknown column 'total'"), "error 1054, Unknown column 'total'"),
        (pymysql.ProgrammingError(1064, "Check the syntax near 'secret'"), "error 1064, Check the syntax near ..."),
        (pymysql.OperationalError(1146, "It doesn't exist"), "error 1146, It doesn't exist"),
        (KeyMissing("map 'users' has no key 'secret'"), "(the message is omitted, because it quotes a key or a value)"),
        (ValueError("the card 'visa' was declined"), "the card 'visa' was declined"),
    ],
)
def test_an_error_is_quoted_without_its_data(error: Exception, expected: str) -> None:
    assert text_of_error(error) == expected
