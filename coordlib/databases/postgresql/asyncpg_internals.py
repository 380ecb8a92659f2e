"""
Everything that depends on the internals of asyncpg: finding its socket, and running a script that returns rows.

`sqlalchemy.bridges` uses this module for the PostgreSQL adapter's own SQL. To save round trips, the adapter sends
*scripts*: several statements in one message, separated by "; ". It needs only the rows of the last statement.
"""

from __future__ import annotations

import re
from typing import Any, Final

from coordlib.databases.flows import Rows

__all__ = ["exchange", "fileno"]

# What each character means after a backslash in the output of COPY. "N" is NULL, which the adapter reads as "".
_COPY_ESCAPES: Final = {"N": "", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "\\": "\\"}


def fileno(connection: Any) -> int:
    return int(connection._transport.get_extra_info("socket").fileno())


async def exchange(connection: Any, sql: str) -> Rows:
    """Send statements in one message, and return the rows of the last one."""
    earlier, separator, last = sql.rpartition("; ")
    if last.startswith("SELECT"):
        # asyncpg's query methods take two round trips, and accept only one statement. A script takes one round trip,
        # but asyncpg discards its rows unless they come from COPY. So the SELECT is turned into a COPY.
        output = await _copy_out(connection, f"{earlier}{separator}COPY ({last}) TO STDOUT")
        return _parse_copy_output(output)
    if sql.startswith("SHOW"):  # COPY cannot wrap a SHOW, which the adapter always sends on its own
        statement = await connection.prepare(sql, name="")  # an unnamed statement is not kept on the server
        return [[await statement.fetchval()]]
    await connection.execute(sql)
    return []


async def _copy_out(connection: Any, sql: str) -> str:
    """
    Run statements that end with COPY TO STDOUT, and return its output.

    This needs a private method of asyncpg, because the public ones cannot send other statements before the COPY.
    """
    output = bytearray()

    async def collect(chunk: bytes) -> None:
        output.extend(chunk)

    await connection._copy_out(sql, collect, None)
    return output.decode(errors="replace")


def _parse_copy_output(output: str) -> Rows:
    """Parse the text format of PostgreSQL's COPY. NULL becomes an empty string."""
    rows = []
    for line in output.split("\n")[:-1]:  # every row ends with a newline
        rows.append([re.sub(r"\\(.)", _unescape, value) for value in line.split("\t")])
    return rows


def _unescape(escape: re.Match[str]) -> str:
    return _COPY_ESCAPES[escape[1]]
