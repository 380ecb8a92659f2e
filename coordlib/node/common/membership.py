"""
The members of the cluster, as this node knows them. There is one `Membership`, and all parts of the node read it.

The replicated list is `machine.members.MemberRegistry`. A node hears of its versions from its own machine, from configurations
in its log, from its identity file and from other members. Every version is committed, so the newest one wins.

Consensus has a `Configuration` of its own: the names that count in quorums. `member.reconfiguration` updates it.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from coordlib import cbor
from coordlib.machine.members import VOTER, MemberRecord
from coordlib.wire.messages import MemberList

__all__ = ["Membership"]


class Membership:
    """
    Names, endpoints and disks of all members. Until this node hears of a cluster, these are the configured members.

    Attributes:
        cluster_uuid, founders: Of the cluster that this node has heard of; b"" before that.
        version, records: See `MemberRegistry`. A node that was removed, or is not added yet, has no record.
        voters: Their names.
        disks: Member -> disk id, as far as it is known. Only this disk may vote under the member's name.
        endpoints: Member -> where this node looks for it now; "" if that is not known.
        revision: Grows with every change, so that readers notice it.
        on_change: Called after every change, for a reader that cannot wait until it next checks `revision`.
    """

    def __init__(self, node_id: str, endpoints: Mapping[str, str]) -> None:
        self.node_id = node_id
        self.configured = dict(endpoints)
        self.cluster_uuid = b""
        self.founders = tuple((name, b"") for name in sorted(endpoints))
        self.version = self.revision = 0
        self.on_change: Callable[[], None] = lambda: None
        self._hints: dict[str, str] = {}  # endpoints that other members use
        self._attempts: Counter[tuple[str, int]] = Counter()  # see `look_elsewhere`
        self._take(MemberRecord(name) for name in endpoints)

    def _take(self, records: Iterable[MemberRecord]) -> None:
        self.records = {record.name: record for record in sorted(records)}
        self.voters = tuple(name for name, record in self.records.items() if record.role == VOTER)
        self.disks = {name: record.disk_id for name, record in self.records.items() if record.disk_id}
        self.endpoints = {}
        for name, record in self.records.items():
            places = self._places(record)
            self.endpoints[name] = places[self._attempts[name, record.since] % len(places)]
        self.revision += 1
        self.on_change()

    def _places(self, record: MemberRecord) -> list[str]:
        """
        Where a member may be. The log and the settings may differ, and either may be right.

        The settings may be older than a replacement. Or they know of a proxy, or of a move.
        """
        places = [
            place for place in dict.fromkeys((self.configured.get(record.name), record.endpoint)) if place
        ]
        return places or [self._hints.get(record.name, "")]

    @property
    def quorum(self) -> int:
        """The smallest number of voters that is a majority."""
        return len(self.voters) // 2 + 1

    @property
    def digest(self) -> bytes:
        """Equal on all members that were given the same names, and on all members of one cluster."""
        return hashlib.sha256(cbor.encode([name for name, _ in self.founders])).digest()[:16]

    @property
    def member_list(self) -> MemberList:
        """All this, for other members and for the identity file."""
        endpoints = tuple(item for item in self.endpoints.items() if item[1])
        return MemberList(
            self.cluster_uuid, self.founders, self.version, tuple(self.records.values()), endpoints
        )

    def admits(self, name: str, disk_id: bytes) -> bool:
        """Whether a node has a record. Before the first change the name is enough: then `Peers.judge` checks the disk."""
        return self.disks.get(name) == disk_id if self.version else name in self.records

    # -- news

    def learn_cluster(self, cluster_uuid: bytes, founders: Iterable[tuple[str, bytes]]) -> None:
        """Take the founding members of a cluster instead of the configured ones. Only the first cluster counts."""
        if not self.cluster_uuid:
            self.cluster_uuid, self.founders = cluster_uuid, tuple(sorted(founders))
            self._take(MemberRecord(name, "", disk_id) for name, disk_id in self.founders)

    def learn(self, version: int, records: Iterable[MemberRecord]) -> None:
        """Take a committed list of members, unless a newer one is known."""
        if version > self.version:
            self.version = version
            self._take(records)
        else:
            self.learn_disks((record.name, record.disk_id) for record in records)

    def replace(self, records: Iterable[MemberRecord]) -> None:
        """Take the members that etcd lists. From now on, no replicated list is newer."""
        self.version = 1 << 62
        self._take(records)

    def learn_disks(self, disks: Iterable[tuple[str, bytes]]) -> bool:
        """Take recorded disks of founding members; b"" is none. Returns whether anything is new."""
        known = self.disks | {name: disk_id for name, disk_id in disks if disk_id and name in self.records}
        if self.version or known == self.disks:
            return False
        self._take(MemberRecord(name, "", known.get(name, b"")) for name in self.records)
        return True

    def learn_endpoints(self, endpoints: Iterable[Sequence[str]]) -> None:
        """Take the endpoints of members that this node could not find otherwise."""
        lacking = {name: endpoint for name, endpoint in endpoints if self.endpoints.get(name) == ""}
        if lacking:
            self._hints |= lacking
            self._take(self.records.values())

    def look_elsewhere(self, name: str) -> None:
        """A member does not answer: try its other endpoint, if it has two."""
        record = self.records[name]
        if len(self._places(record)) > 1:
            self._attempts[name, record.since] += 1
            self._take(self.records.values())
