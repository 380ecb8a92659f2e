"""
This node's view of which members the cluster has, and where to reach them. All of a node's components read one copy.

The authoritative list is replicated, in `machine.members.MemberRegistry`. It has a record for each member, and its
*version* rises with each change. At version 0 it has the founders. A node learns versions from its own state machine,
from its log, from the identity file on its disk and from other members. Only committed versions are passed around, so
the newest one is always right.

A member is identified by its name and its disk id. If it comes back with another disk, it has forgotten its votes and
its log, and must not be taken for the same member.

A member's own settings determine its endpoint, so the endpoint in its record may be out of date. Up to three endpoints
are therefore distinguished for each member (`EndpointSearch` decides when to try another):

* The *listed* endpoint is the one in its record, or if that is empty, in this node's settings.
* The *dialed* endpoint is the one at which this node is currently trying to reach it.
* The *answered* endpoint is the one at which it last answered, if that was a new address.

Raft does not read this view. It has its own `Configuration` with the names that count towards quorums, which
`member.reconfiguration` updates.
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
        cluster_uuid: The id of the cluster, or b"" until this node has discovered it.
        founders: The name and disk id of each founding member. The disk id is b"" if it is unknown.
        version: The version of the replicated list that `records` comes from.
        records: The record of each member, by name. A node that has been removed, or not yet added, has none.
        voters: The names of the voting members.
        disks: The disk id of each member, where known. Only that disk may vote under the member's name.
        endpoints: The address of each member, or "" if it is unknown. This is where the member last answered, or
            failing that, its `listed_endpoint`. It is shown to people and passed on to other nodes.
        dialed: The endpoint at which this node currently tries to reach each member. Unlike `endpoints`, it may keep
            changing while the member is down.
        revision: A local counter that every change increments, even one of an endpoint, so that readers can detect it.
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
        # A *hint* is an endpoint that was passed on to this node, for a member that would otherwise have none.
        self._hints: dict[str, str] = {}
        # The endpoints that were given to `dial`, by (name, `record.since`). That is the log index which created the
        # record, so a new member does not inherit the endpoint of an earlier one with the same name.
        self._chosen: dict[tuple[str, int], str] = {}
        # The endpoints that were given to `note_answer`, by (name, `record.since`, `record.endpoint`). An answer
        # therefore stops applying once the log has a newer address for the member.
        self._answered: dict[tuple[str, int, str], str] = {}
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
            # `next_endpoint` is set only while a member is being replaced, and is the address of its replacement.
            self.endpoints[name] = record.next_endpoint or answered or self.listed_endpoint(name)
        if self.node_id in self.records:
            self.endpoints[self.node_id] = self.dialed[self.node_id]  # this node knows its own address best
        self.revision += 1
        self.on_change()

    def listed_endpoint(self, name: str) -> str:
        """
        Return a member's endpoint according to its record, or "" if no endpoint is known.

        The record of a founder that has never moved has no endpoint. The settings are used then, or else a hint.
        """
        return self.records[name].endpoint or self.configured.get(name) or self._hints.get(name, "")

    def candidates(self, name: str) -> list[str]:
        """
        Return the endpoints at which to look for a member: first the one in the settings, then the listed one.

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

        At version 0 the name is sufficient, because the disks of some founders may still be unknown.
        `DiskPeers.decide_trust` checks the disk in that case.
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
            # The list is not newer, but at version 0 it may have the disk id of a founder that this node lacks.
            self.learn_disks((record.name, record.disk_id) for record in records)

    def replace(self, records: Iterable[MemberRecord]) -> None:
        """Take the member list from etcd, for a cluster whose log is there. `learn` has no effect from now on."""
        self.version = 1 << 62  # higher than any version in the log
        self._set_records(records)

    def learn_disks(self, disks: Iterable[tuple[str, bytes]]) -> bool:
        """Record the disk ids of founding members, ignoring empty ids. Return True if anything changed."""
        offered = {name: disk_id for name, disk_id in disks if disk_id and name in self.records}
        if self.version:  # after version 0, disk ids come only from the replicated records
            return False
        known = self.disks | offered
        if known == self.disks:
            return False
        self._set_records(MemberRecord(name, disk_id=known.get(name, b"")) for name in self.records)
        return True

    def learn_endpoints(self, endpoints: Iterable[Sequence[str]]) -> None:
        """Keep the given (name, endpoint) pairs as hints, for those members that have no known endpoint yet."""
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
