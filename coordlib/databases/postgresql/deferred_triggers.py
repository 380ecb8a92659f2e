"""
Finding out whether PostgreSQL's deferred triggers could run as the wrong tenant.

A *deferred trigger* is a constraint trigger that runs at the commit. The real commit runs it with the settings of that
moment, which may select a different tenant from the one under which the rows were written. The adapters refuse that,
unless the settings are variables that the trigger cannot read.

We assume that a trigger can read a variable if the variable's name occurs in the trigger's function, or in any
function, view or row-level policy that is reachable from it. Code that writes, or that computes a statement or a
variable's name, is assumed to read every variable.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from coordlib.databases.postgresql.local_settings import Select
from coordlib.databases.postgresql.stored_functions import FUNCTION_SOURCE
from coordlib.sql.statements import Impact

__all__ = ["explain_unsafe_triggers", "has_deferred_triggers_sql"]

_WRITTEN_TABLES: Final = "SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'"

# The code that the deferred triggers of the written tables can reach, by following each word that names a function or a
# table. Reading a table runs its policies and its view's query.
_TRIGGER_CODE: Final = rf"""(WITH RECURSIVE code (source) AS (
    SELECT {FUNCTION_SOURCE} FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid
    WHERE tgdeferrable AND NOT tgisinternal AND tgrelid IN ({_WRITTEN_TABLES})
    UNION SELECT reached FROM code, LATERAL (
        SELECT ARRAY(SELECT DISTINCT word::name FROM unnest(regexp_split_to_array(lower(source), $$\W+$$)
            || string_to_array(source, '"')) word) AS words OFFSET 0
    ) parsed, LATERAL (
        SELECT {FUNCTION_SOURCE} FROM pg_proc p WHERE p.oid >= 16384 AND proname = ANY (words)
        UNION ALL SELECT part FROM pg_class c, LATERAL (
            SELECT concat(pg_get_expr(polqual, polrelid), ' ', pg_get_expr(polwithcheck, polrelid))
                FROM pg_policy WHERE polrelid = c.oid
            UNION ALL SELECT pg_get_ruledef(oid) FROM pg_rewrite WHERE ev_class = c.oid
        ) parts (part) WHERE c.oid >= 16384 AND relname = ANY (words)
    ) found (reached)
) SELECT lower(coalesce(string_agg(source, ' '), '')) FROM code)"""
_MAY_READ_ANY_VARIABLE: Final = re.compile(
    r"\b(execute|spi_exec\w*)\b"  # a computed statement
    r"|current_setting\s*\((?!\s*'[\w.]+'(::text)?\s*[,)])"  # a computed name
    # A write also runs defaults, constraints, cascades and further triggers.
    r"|\b((insert|merge)\s+into|delete\s+from|update\s[^;]*\sset)\b"
)


def has_deferred_triggers_sql(impact: Impact) -> str:
    """
    Return an expression that is 'true' if statements with `impact` wrote to a table with deferred triggers.

    It is NULL if the database has no such triggers at all.
    """
    column = "condeferrable" if Impact.SETS_CONSTRAINTS in impact else "condeferred"
    triggers = f"SELECT FROM pg_constraint WHERE contype = 't' AND {column}"
    # CASE usually avoids reading pg_locks.
    return f"CASE WHEN EXISTS ({triggers}) THEN (EXISTS ({triggers} AND conrelid IN ({_WRITTEN_TABLES})))::text END"


def explain_unsafe_triggers(select: Select, names: Collection[str]) -> str:
    """Given that deferred triggers are pending, say why they cannot run with other values for `names`, or return ""."""
    if names and all("." in name for name in names):
        (code,) = select([_TRIGGER_CODE])
        names = [name for name in names if name in code or _MAY_READ_ANY_VARIABLE.search(code)]
    if not names:
        return ""
    settings = ", ".join(sorted(name or "a setting with a computed name" for name in names))
    return (
        "the transaction has written to a table with deferred constraint triggers, which would run without the value "
        f"of {settings} that applied when the application committed. Make those triggers NOT DEFERRABLE"
    )
