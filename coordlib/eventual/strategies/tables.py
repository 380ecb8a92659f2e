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
    return all(type(row) is list and tuple(map(type, row)) == column_types for row in rows)
