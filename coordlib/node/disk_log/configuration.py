"""The log entry that changes the set of voters. `node.member.reconfiguration` decides when to append one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from coordlib import cbor
from coordlib.machine.members import MemberRecord
from coordlib.raft.messages import Configuration

__all__ = ["ConfigurationEntry"]


class ConfigurationEntry(NamedTuple):
    """
    The payload of a CONFIGURATION entry: a Raft configuration, and the member list that maps its names to disks.

    The payload is encoded in CBOR as [[voters, learners, outgoing], version, [member record, ...]]. It is stored on
    disk and sent to other members, so the format must not change.

    Attributes:
        configuration: The names of the members that take part in Raft from this entry on.
        version: The version of the member list that was committed when the leader appended this entry.
        records: That member list, with one record for each member.
    """

    configuration: Configuration
    version: int
    records: Sequence[MemberRecord]

    @classmethod
    def decode(cls, data: bytes) -> ConfigurationEntry:
        names, version, records = cbor.decode(data)
        return cls(Configuration(*map(tuple, names)), version, [MemberRecord(*record) for record in records])
