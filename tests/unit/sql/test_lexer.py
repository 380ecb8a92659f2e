"""Tests of how SQL is split into tokens."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.sql.lexer import Dialect, Lexer


@pytest.mark.parametrize(
    ("name", "sql", "tokens"),
    [
        ("postgresql", "A /* b /* c */ ' */ D --e\rf", "a d f"),
        ("postgresql", "$t1$A$$;$t1$ a$b$ $1 #", "'A$$;' a$b$ $1 #"),
        ("postgresql", r"'\' E'\'' date'\' a", r"'\' '\'' date '\' a"),
        ("postgresql", '"A""b" %(Key)s::int %%s', '"A""b" %(Key)s :: int %% s'),
        ("postgresql", "a $$b;", "a 'b;'"),
        ("mariadb", r"""'\';' "\";" `A;` # b""", r"""'\';' "\";" "A;" """),
        ("mariadb", "1--2 -- a", "1 - - 2"),
        ("mysql", "/*!50000 A*/* /*M! b */ */* /* */ c", "a * b * c"),
        ("sqlite", r"[A;] '\' /* /* */ b /* c", r""" "A;" '\' b"""),
    ],
)
def test_each_dialect_has_its_own_quotes_and_comments(name: str, sql: str, tokens: str) -> None:
    assert list(Lexer(sql, Dialect.named(name))) == tokens.split()


@given(
    st.lists(st.sampled_from([*"';\"`\\[]#\n(,é", " e", " 1 ", "$$", "--", "/*", "/*!", "*/"])),
    st.sampled_from(Dialect),
)
def test_skipping_a_statement_is_the_same_as_reading_it(pieces: list[str], dialect: Dialect) -> None:
    sql = "".join(pieces) + "; a"
    tokens, lexer = list(Lexer(sql, dialect)), Lexer(sql, dialect)
    lexer.skip_statement()
    assert list(lexer) == (tokens[tokens.index(";") + 1 :] if ";" in tokens else [])
