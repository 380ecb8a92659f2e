"""The decoding of states that are stored as CBOR tables, which `causal` and `counter` share."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from coordlib import cbor
from coordlib.errors import RemoteProtocolError

__all__ = ["decode_tables"]


@lru_cache(maxsize=16)  # a write decodes the same state several times
def decode_tables(state: bytes, tables: tuple[tuple[type, ...], ...]) -> Any:
    """
    Decode `state` as a list of tables with the given column types. The result is cached, so it must not be modified.

    Raises:
        RemoteProtocolError: The state does not have this structure.
    """
    decoded = cbor.decode_untrusted(state)
    if type(decoded) is not list or len(decoded) != len(tables):
        raise RemoteProtocolError("not a state of this strategy")
    for rows, types in zip(decoded, tables, strict=True):
        if not _is_table(rows, types):
            raise RemoteProtocolError("a part of a state has the wrong type")
    return decoded


def _is_table(rows: Any, column_types: tuple[type, ...]) -> bool:
    if type(rows) is not list:
        return False
    if not rows:
        return True
    if set(map(type, rows)) != {list} or set(map(len, rows)) != {len(column_types)}:
        return False
    # Checking whole columns is several times faster than checking each row.
    return all({type(row[index]) for row in rows} == {kind} for index, kind in enumerate(column_types))
