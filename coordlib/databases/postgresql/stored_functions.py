"""Reading the source of PostgreSQL's stored functions, to learn which settings a call may change."""

from __future__ import annotations

import json
from typing import Final

from coordlib.databases.postgresql.local_settings import Select, affects_tenant
from coordlib.sql.routines import CONSTRAINTS, NO_CODE, Code, read_code
from coordlib.sql.settings import Assignment
from coordlib.sql.statements import Impact

__all__ = ["FUNCTION_SOURCE", "StoredFunctions"]

FUNCTION_SOURCE: Final = "CASE prosrc WHEN '' THEN pg_get_functiondef(p.oid) ELSE prosrc END"
"""The body of the function `p`. One in standard SQL has no `prosrc`."""

# The distinct bodies of the functions with a name, as a JSON array. Lower ids belong to PostgreSQL's own functions.
_SOURCES: Final = (
    f"(SELECT coalesce(json_agg(source), '[]')::text FROM (SELECT {FUNCTION_SOURCE} AS source "
    "FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace "
    "WHERE p.oid >= 16384 AND proname = {name}::name AND ({schema} IN ('', 'pg_temp') OR nspname = {schema}::name) "
    "GROUP BY 1) sources)"
)
_COLUMNS_MAX: Final = 1000  # PostgreSQL allows 1,664 in a query


class StoredFunctions:
    """
    The stored functions that one branch has called. Each is read from the server once.

    A name without a schema stands for the functions of that name in every schema, because the search path may be
    different at the next call.

    Attributes:
        settings: All settings that the code given to `settings_of` may have changed.
    """

    def __init__(self, select: Select) -> None:
        self.settings: set[Assignment] = set()
        self._select = select
        self._code: dict[str, Code] = {}

    @property
    def impact(self) -> Impact:
        """`SETS_CONSTRAINTS` if that code may have deferred a trigger."""
        return Impact.SETS_CONSTRAINTS if CONSTRAINTS in self.settings else Impact.NONE

    def settings_of(self, code: Code) -> frozenset[Assignment]:
        """Return the settings for `affects_tenant` that `code` or its calls may change. This may run queries."""
        visited: set[str] = set()
        while names := sorted(code.calls - visited)[:_COLUMNS_MAX]:
            self._read([name for name in names if name not in self._code])
            visited.update(names)
            for name in names:
                code = code.union(self._code[name])
        self.settings |= code.settings
        return frozenset(setting for setting in code.settings if affects_tenant(setting.name))

    def _read(self, names: list[str]) -> None:
        if not names:
            return
        for name, sources in zip(names, self._select([_sources_sql(name) for name in names]), strict=True):
            code = NO_CODE
            for source in json.loads(sources):
                code = code.union(read_code(source))
            self._code[name] = code


def _sources_sql(qualified_name: str) -> str:
    qualifiers, _, name = qualified_name.rpartition(".")
    _, _, schema = qualifiers.rpartition(".")  # the name of the database may come first
    return _SOURCES.format(name=_literal(name), schema=_literal(schema))


def _literal(text: str) -> str:
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"
