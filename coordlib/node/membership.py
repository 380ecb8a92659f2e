"""
This node's view of the cluster's members. Each node has one `Membership`, which all of its components read.

The replicated list is `machine.members.MemberRegistry`. A node learns versions of that list from its own machine, from
the configurations in its log, from its identity file and from other members. Every version is committed, so the newest
one wins.

A member's own settings determine its address, and `disk_log.peers` describes how the other members follow a change.

Consensus has a separate `Configuration` with the names that count towards quorums, which `member.reconfiguration`
updates.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence

from coordlib import cbor
from coordlib.machine.members import VOTER, MemberRecord
from coordlib.wire.messages import MemberList

__all__ = ["Membership"]


class Membership:
    """
    The names, endpoints and disks of all members. Until this node discovers a cluster, it lists the configured members.

    Attributes:
        cluster_uuid, founders: The id and founding members of the discovered cluster. The id is b"" until then.
        version, records: See `MemberRegistry`. A node that has been removed, or not yet added, has no record.
        voters: The names of the voting members.
        disks: The disk id of each member, where known. Only that disk may vote under the member's name.
        endpoints: The address of each member, or "" if it is unknown. This is where the member last answered, or
            failing that, its `listed_endpoint`. It is shown to people and passed on to other nodes.
        dialed: The endpoint at which this node currently tries to reach each member. Unlike `endpoints`, it may keep
            changing while the member is down.
        revision: Incremented on every change, so that readers can detect changes.
        on_change: Called after every change, for a reader that cannot wait until it next checks `revision`.
    """

    def __init__(self, node_id: str, endpoints: Mapping[str, str]) -> None:
        self.node_id = node_id
        self.configured = dict(endpoints)  # the members in this node's settings
        self.cluster_uuid = b""
        self.founders = tuple((name, b"") for name in sorted(endpoints))
        self.version = 0
        self.revision = 0
        self.on_change: Callable[[], None] = lambda: None
        self._hints: dict[str, str] = {}  # by name: the endpoints that other members use
        # The keys include the record's `since`, so that a new member does not inherit the endpoints of an earlier one
        # with the same name.
        self._chosen: dict[tuple[str, int], str] = {}  # by (name, since); see `dial`
        self._answered: dict[tuple[str, int, str], str] = {}  # by (name, since, logged endpoint); see `note_answer`
        self._set_records(MemberRecord(name) for name in endpoints)

    def _set_records(self, records: Iterable[MemberRecord]) -> None:
        """Replace the records, recompute all the attributes that are derived from them, and report the change."""
        self.records = {record.name: record for record in sorted(records)}
        self.voters = tuple(name for name, record in self.records.items() if record.role == VOTER)
        self.disks = {name: record.disk_id for name, record in self.records.items() if record.disk_id}
        self.endpoints = {}
        self.dialed = {}
        for name, record in self.records.items():
            self.dialed[name] = self._chosen.get((name, record.since)) or self.candidates(name)[0]
            answered = self._answered.get((name, record.since, record.endpoint))
            self.endpoints[name] = record.next_endpoint or answered or self.listed_endpoint(name)
        if self.node_id in self.records:
            self.endpoints[self.node_id] = self.dialed[self.node_id]  # its own settings come first
        self.revision += 1
        self.on_change()

    def listed_endpoint(self, name: str) -> str:
        """Return a member's endpoint in the log, or in the settings if it is a founding member that has never moved."""
        return self.records[name].endpoint or self.configured.get(name) or self._hints.get(name, "")

    def candidates(self, name: str) -> list[str]:
        """
        Return the endpoints at which to look for a member, taken from the settings and from the log.

        The two may differ, and either may be right. The settings may be out of date, but they may also name a proxy, or
        a new address that the cluster has not recorded yet.
        """
        listed = self.listed_endpoint(name)
        configured = self.configured.get(name, listed)
        return [listed] if configured == listed else [configured, listed]

    @property
    def quorum(self) -> int:
        """The smallest number of voters that forms a majority."""
        return len(self.voters) // 2 + 1

    @property
    def digest(self) -> bytes:
        """A hash of the founding members' names, which lets nodes check that they have the same initial member list."""
        return hashlib.sha256(cbor.encode([name for name, _ in self.founders])).digest()[:16]

    @property
    def member_list(self) -> MemberList:
        """The membership as a `MemberList`, for sending to other members and storing in the identity file."""
        endpoints = tuple((name, endpoint) for name, endpoint in self.endpoints.items() if endpoint)
        return MemberList(self.cluster_uuid, self.founders, self.version, tuple(self.records.values()), endpoints)

    def admits(self, name: str, disk_id: bytes) -> bool:
        """
        Return True if a node with this name and disk is a member.

        Until the member list first changes, the name is sufficient, because `Peers.judge` checks the disk.
        """
        if not self.version:
            return name in self.records
        return self.disks.get(name) == disk_id

    # -- updates

    def learn_cluster(self, cluster_uuid: bytes, founders: Iterable[tuple[str, bytes]]) -> None:
        """Replace the configured members with the founding members of a cluster. Later calls do nothing."""
        if not self.cluster_uuid:
            self.cluster_uuid = cluster_uuid
            self.founders = tuple(sorted(founders))
            self._set_records(MemberRecord(name, disk_id=disk_id) for name, disk_id in self.founders)

    def learn(self, version: int, records: Iterable[MemberRecord]) -> None:
        """Replace the member list with the committed `records` if `version` is newer than the current version."""
        if version > self.version:
            self.version = version
            self._set_records(records)
        else:
            self.learn_disks((record.name, record.disk_id) for record in records)

    def replace(self, records: Iterable[MemberRecord]) -> None:
        """Replace the member list with the one from etcd. Member lists from the log are ignored from now on."""
        self.version = 1 << 62  # higher than any version in the log
        self._set_records(records)

    def learn_disks(self, disks: Iterable[tuple[str, bytes]]) -> bool:
        """Record the disk ids of founding members, ignoring empty ids. Return True if anything changed."""
        known = self.disks | {name: disk_id for name, disk_id in disks if disk_id and name in self.records}
        if self.version or known == self.disks:
            return False
        self._set_records(MemberRecord(name, disk_id=known.get(name, b"")) for name in self.records)
        return True

    def learn_endpoints(self, endpoints: Iterable[Sequence[str]]) -> None:
        """Record the given endpoints for the members that have no known endpoint yet."""
        lacking = {name: endpoint for name, endpoint in endpoints if self.endpoints.get(name) == ""}
        if lacking:
            self._hints |= lacking
            self._set_records(self.records.values())

    def dial(self, name: str, endpoint: str) -> None:
        """Try to reach a member at `endpoint` from now on."""
        if endpoint != self.dialed[name]:
            self._chosen[name, self.records[name].since] = endpoint
            self._set_records(self.records.values())

    def note_answer(self, name: str, endpoint: str) -> bool:
        """
        Take the endpoint at which a member has answered as its address, until the log has a different one for it.

        Return True if its address has changed.
        """
        record = self.records.get(name)
        if record is None or endpoint == self.endpoints[name]:
            return False
        self._answered[name, record.since, record.endpoint] = endpoint
        self._set_records(self.records.values())
        return True
