"""
The evidence that a branch on MariaDB or MySQL stores in its id, the bqual, to show where it was prepared.

The servers have no identifier that a primary shares with its replicas, so the marker table has one (see `markers`).

The evidence consists of the marker table's random id and the `server_id`. A branch counts as finished only if the
server is still writable after finishing it (see `MariaDB.on_primary`). The alternative, limiting the age of
connections, would leave a period in which commits are lost.
"""

from __future__ import annotations

import struct
from collections.abc import Container
from typing import Final, NamedTuple

from coordlib.txn.gtid import evidence_in

__all__ = ["DATABASE_ID_SIZE", "NO_DATABASE_ID", "XaEvidence", "is_unrelated"]

DATABASE_ID_SIZE: Final = 8
NO_DATABASE_ID: Final = bytes(DATABASE_ID_SIZE)
"""Stands for the id of a database without a marker table. It is stored, so it must not change."""

_EVIDENCE: Final = struct.Struct(f">{DATABASE_ID_SIZE}sI")  # the fields of `XaEvidence`


class XaEvidence(NamedTuple):
    """The part of a bqual that identifies the database and the server."""

    database_id: bytes  # the same on a primary and its replicas, and different in an unrelated database
    server_id: int  # the server's own setting, which has to differ between a primary and its replicas

    @classmethod
    def of(cls, bqual: bytes) -> XaEvidence | None:
        """Return the evidence that is stored in `bqual`, or None if it has none."""
        packed = evidence_in(bqual)
        return cls(*_EVIDENCE.unpack(packed)) if len(packed) == _EVIDENCE.size else None

    def pack(self) -> bytes:
        return _EVIDENCE.pack(*self)


def is_unrelated(bqual: bytes, database_ids: Container[bytes]) -> bool:
    """Return True if a prepared branch is known to be from another database than the one that has these ids."""
    evidence = XaEvidence.of(bqual)
    if evidence is None:
        return bool(evidence_in(bqual))  # that of another kind of database
    return evidence.database_id != NO_DATABASE_ID and evidence.database_id not in database_ids
