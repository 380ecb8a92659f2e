"""Tests of finding the rows that a query selects by key."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.sql.keys import Lookup, Source, TableKeys, find_lookups, find_write_lookups
from coordlib.sql.lexer import Dialect

TABLES: TableKeys = {"item": [("id",), ("shop", "code")], "order": [("id",)]}


def lookups(sql: str, dialect: Dialect = Dialect.POSTGRESQL) -> list[Lookup]:
    return list(find_lookups(sql, dialect, TABLES))


@pytest.mark.parametrize(
    ("sql", "key"),
    [
        ("SELECT * FROM item WHERE id = 7", {"id": ["7"]}),
        ("select * from ITEM i where i.ID = 'a-1'", {"id": ["'a-1'"]}),
        ('SELECT %s FROM "item" WHERE "item"."id" IN (%s, %s) LIMIT %s', {"id": ["$2", "$3"]}),
        ("SELECT * FROM item AS item_1 WHERE %(pk)s::UUID = item_1.id", {"id": ["%(pk)s :: uuid"]}),
        ("SELECT * FROM item WHERE id = $2::TIMESTAMP WITH TIME ZONE", {"id": ["$2 :: timestamp with time zone"]}),
        ("SELECT * FROM item WHERE code = $1 AND shop = $2", {"shop": ["$2"], "code": ["$1"]}),
        ("SELECT * FROM item WHERE (code, shop) IN ((1, 2), (3, 4))", {"shop": ["2", "4"], "code": ["1", "3"]}),
        ("SELECT * FROM item WHERE code = true AND shop = 1", {"shop": ["1"], "code": ["true"]}),
        ("SELECT * FROM item WHERE (item.id) IN ((%s), (%s))", {"id": ["$1", "$2"]}),
        ("SELECT * FROM item WHERE (shop, code) = (%s, %s)", {"shop": ["$1"], "code": ["$2"]}),
        ("SELECT * FROM a JOIN b ON a.x = b.x, item WHERE item.id = 1", {"id": ["1"]}),
        ("SELECT * FROM (item JOIN crate ON item.id = crate.id) WHERE crate.id = 1", {"id": ["1"]}),
        ("SELECT * FROM item WHERE id = 1 AND NOT (id = 2 OR id = 3)", {"id": ["1"]}),
        ("SELECT (SELECT 1 FROM a U0 WHERE U0.id = 1), (SELECT 1 FROM item U0 WHERE U0.id = 2)", {"id": ["2"]}),
        ("SELECT id FROM a WHERE id = 1 UNION SELECT id FROM item WHERE id = 2", {"id": ["2"]}),
        ("SELECT * FROM item WHERE note = ' id = 1 ' AND id = 2 -- AND id = 3", {"id": ["2"]}),
    ],
)
def test_the_values_of_a_key_are_found(sql: str, key: dict[str, list[str]]) -> None:
    assert [(each.source.table, each.key) for each in lookups(sql)] == [("item", key)]


def test_a_lookup_keeps_its_schema() -> None:
    sql = "SELECT * FROM `Shop`.`order` WHERE `Shop`.`order`.id = %s"
    assert lookups(sql, Dialect.MARIADB) == [Lookup(Source("Shop", "order", "order"), {"id": ["$1"]})]


@pytest.mark.parametrize(
    "condition",
    [
        *("id > 1", "id >= 1", "id != 1", "id NOT IN (1)", "NOT id = 1", "code = 1", "id IN %s", "id = $$x' OR 'x$$"),
        *("length(id) = 1", "strpos(shop, code) = 1", "now() - id = %s", "id = %s + 1", "id = %s::int[]"),
    ],
)
def test_other_conditions_are_not_lookups(condition: str) -> None:
    assert lookups(f"SELECT * FROM item WHERE {condition}") == []


@pytest.mark.parametrize(
    ("sql", "is_found"),
    [
        ("UPDATE item SET n = (SELECT count(*) FROM part) WHERE id = 1", True),
        ("UPDATE item SET n = part.n FROM part WHERE item.id = 1", True),
        ("UPDATE part, item SET item.n = part.n WHERE item.id = 1", True),
        ("WITH a AS (SELECT count(*) AS n FROM part) UPDATE item SET n = a.n FROM a WHERE item.id = 1", True),
        ("DELETE FROM item WHERE id = 1 AND NOT (EXISTS (SELECT 1 FROM part))", True),
        ("DELETE FROM item USING part WHERE item.id = 1", True),
        ("UPDATE item SET n = n + 1 WHERE id = 1", False),
        ("UPDATE part SET n = (SELECT n FROM item WHERE id = 1)", False),
        ("CREATE VIEW first AS SELECT * FROM item WHERE id = 1", False),
    ],
)
def test_a_write_has_lookups_only_if_it_reads_other_rows(sql: str, is_found: bool) -> None:
    keys = [each.key for each in find_write_lookups(sql, Dialect.POSTGRESQL, TABLES)]
    assert keys == ([{"id": ["1"]}] if is_found else [])


def test_a_column_is_not_mistaken_for_a_table_of_the_same_name() -> None:
    assert lookups("SELECT a.x, a.item FROM a JOIN b ON (a.item = b.id) WHERE b.id = 1 ORDER BY a.x, a.item") == []


@given(st.lists(st.sampled_from(["select", "from", "item", "id", "as", "in", "not", "%s", "::", *"=(),.'\"1"])))
def test_any_text_is_accepted(tokens: list[str]) -> None:
    lookups(" ".join(tokens))
