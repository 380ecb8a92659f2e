"""The log entry that changes who votes. `node.member.reconfiguration` decides when there is one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coordlib import cbor
from coordlib.machine.members import MemberRecord
from coordlib.raft.messages import Configuration

__all__ = ["ConfigurationEntry"]


class ConfigurationEntry(NamedTuple):
    """
    The data of a CONFIGURATION entry. It has the committed list of members that says which disks its names stand for.

    Disk, Wire: CBOR [[voters, learners, outgoing], version, [seat, ...]].
    """

    configuration: Configuration
    version: int
    records: Sequence[MemberRecord]

    @classmethod
    def decode(cls, data: bytes) -> ConfigurationEntry:
        names, version, records = cbor.decode(data)
        return cls(Configuration(*map(tuple, names)), version, [MemberRecord(*record) for record in records])
