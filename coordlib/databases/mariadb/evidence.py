"""
The evidence that a branch on MariaDB or MySQL stores in its id, the bqual, to show where it was prepared.

The servers have no identifier that a primary shares with its replicas, so the marker table has one (see `markers`).
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from coordlib.txn.gtid import BranchName

__all__ = ["DATABASE_ID_SIZE", "NO_DATABASE_ID", "Evidence"]

DATABASE_ID_SIZE: Final = 8
NO_DATABASE_ID: Final = bytes(DATABASE_ID_SIZE)
"""Stands for the id of a database without a marker table. It is stored, so it must not change."""

_EVIDENCE: Final = struct.Struct(f">{DATABASE_ID_SIZE}sI")  # the fields of `Evidence`


class Evidence(NamedTuple):
    """The part of a bqual that identifies the database and the server."""

    database_id: bytes  # the same on a primary and its replicas, and different in an unrelated database
    server_id: int  # the server's own setting, which has to differ between a primary and its replicas

    @classmethod
    def of(cls, bqual: bytes) -> Evidence | None:
        """Return the evidence that is stored in `bqual`, or None if it has none."""
        name = BranchName.unpack(bqual)
        if name is None or len(name.evidence) != _EVIDENCE.size:
            return None
        return cls(*_EVIDENCE.unpack(name.evidence))

    def pack(self) -> bytes:
        return _EVIDENCE.pack(*self)
