"""
Decides which peers a member with a disk trusts. This module performs no I/O.

A disk that was wiped, copied or swapped may have lost votes and entries that other members rely on, so it must not take
part in Raft. Each disk therefore has a random id, and the cluster records one disk id for each member's name. On every
new connection, a member sends an *announcement* with its cluster id, its disk id and the position of its log.
`Formation` and `ReplicatedLog` pass the announcements here, and the member's kernel reports connections and member
lists.

A node *is formed* once it belongs to a cluster. It keeps its own disk id, the cluster id and the member list in its
identity file (`storage.base.DiskIdentity`).

Invariant: a peer is *trusted* only if the current run of its process has announced this cluster's id and the disk
recorded for its name. Only messages from trusted peers reach consensus.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from coordlib import cbor
from coordlib.errors import MemberRemoved, StartError
from coordlib.machine.members import MemberRecord
from coordlib.node.actions import Actions
from coordlib.node.disk_log.disk_identity import OwnDisk
from coordlib.node.membership import Membership
from coordlib.node.peers import Peers
from coordlib.wire.messages import Announce, Form, MemberList, Refusal

__all__ = ["DiskPeers"]


class DiskPeers(Peers):
    """
    Exchanges announcements with the other members, and decides from their disks which of them to trust.

    Attributes:
        wants_bootstrap: True if the settings allow forming a cluster without waiting for all members (see `Formation`).
    """

    def __init__(self, membership: Membership, disk: OwnDisk, out: Actions) -> None:
        super().__init__(membership, out)
        self.disk = disk
        self.wants_bootstrap = False

    @property
    def has_list_changed(self) -> bool:
        """True if the member list has changed since the cluster was formed."""
        return self.membership.version != 0

    def enter_cluster(self) -> None:
        """Mark this node as belonging to a cluster, and load the members and their disks from its identity file."""
        identity = self.disk.identity
        self.is_formed = True
        self.wants_bootstrap = False
        self.membership.learn_cluster(identity.cluster_uuid, identity.disks)
        # `disks` has the founders' disks as known at formation, and `recorded` has those that became known later.
        self.membership.learn_disks((*identity.disks, *identity.recorded))
        if identity.member_list:
            version, records, endpoints = cbor.decode(identity.member_list)
            self.membership.learn(version, map(MemberRecord._make, records))
            self.membership.learn_endpoints(endpoints)
        self.match_member_list()

    # -- the member list ---------------------------------------------------------------------------------

    def merge_member_list(self, member_list: MemberList) -> bool:
        """Merge another node's member list into ours. Return True if ours has information that the other node lacks."""
        membership = self.membership
        is_other_cluster = self.disk.identity.cluster_uuid not in (b"", member_list.cluster_uuid)
        if not member_list.cluster_uuid or is_other_cluster:
            return False
        # A node whose disk names no cluster yet adopts the first cluster that it hears of, and ignores any other.
        membership.learn_cluster(member_list.cluster_uuid, member_list.founders)
        if member_list.cluster_uuid != membership.cluster_uuid:
            return False
        membership.learn(member_list.version, member_list.records)
        membership.learn_endpoints(member_list.endpoints)
        is_outdated = member_list.version < membership.version
        missing_endpoints = dict(membership.member_list.endpoints).keys() - dict(member_list.endpoints).keys()
        return self.is_formed and (is_outdated or bool(missing_endpoints))

    def check_membership(self) -> None:
        """
        Check that this node is still a member of the cluster.

        Raises:
            MemberRemoved: This node has been removed from the cluster, or replaced by another disk.
        """
        if not self.has_list_changed:
            return
        name = self.membership.node_id
        record = self.membership.records.get(name)
        if record is None:
            raise MemberRemoved(
                f"member {name!r} was removed from the cluster. To use this machine again, empty its data_dir and run "
                "`coordlib members add`, or make it a client with COORDLIB_MODE=client",
                node=name,
            )
        # A founder that was absent when the cluster formed has no disk on record yet, but has not been replaced.
        is_unrecorded_founder = not record.disk_id and record.since == 0
        if record.disk_id != self.disk.identity.disk_id and not is_unrecorded_founder:
            raise MemberRemoved(
                f"member {name!r} was replaced, and the cluster has given up this data_dir. Unless another machine has "
                "taken its place, start it on an empty directory",
                node=name,
            )

    def save_members(self) -> None:
        """
        Bring the members and their disks up to date in the identity file.

        Without this, a restart before the next snapshot would make this node forget the newer members, whose votes may
        be needed for a majority.
        """
        membership = self.membership
        has_unconfigured_members = bool(membership.records.keys() - membership.configured.keys())
        if self.has_list_changed or has_unconfigured_members:
            self._save_member_list()
        else:
            self._save_late_founder_disks()

    def _save_member_list(self) -> None:
        member_list = self.membership.member_list
        records = self.membership.records
        # Save only the endpoints that the records do not contain already.
        endpoints = [(name, endpoint) for name, endpoint in member_list.endpoints if not records[name].endpoint]
        data = cbor.encode((member_list.version, member_list.records, endpoints))
        if data != self.disk.identity.member_list:
            self.disk.change(member_list=data)

    def _save_late_founder_disks(self) -> None:
        """Save the founders' disks that were unknown when the cluster formed. The identity file has the others."""
        identity = self.disk.identity
        founding_disks = dict(identity.disks)
        recorded = {name: disk for name, disk in self.membership.disks.items() if disk != founding_disks.get(name)}
        if recorded != dict(identity.recorded):
            self.disk.change(recorded=tuple(sorted(recorded.items())))

    # -- the disks of joining members --------------------------------------------------------------------

    def accept_offered_disk(self, name: str, announce: Announce) -> bool:
        """
        Remember the disk id announced by a node that wants to join as the member `name`.

        Return True if the id is new and was accepted. It is only accepted if no disk is recorded for that member yet.
        """
        peer = self.known.get(name)
        if peer is None or name in self.membership.disks or peer.offered_disk == announce.disk_id:
            return False
        # A disk that already belongs to a cluster is accepted only from a founder of this cluster, because only a
        # founder can join before its disk is recorded. Any other such disk has been removed or replaced.
        is_own_founder = peer.is_founder and announce.cluster_uuid == self.membership.cluster_uuid
        if announce.cluster_uuid and not is_own_founder:
            return False
        peer.offered_disk = announce.disk_id
        return True

    def unrecorded_disks(self) -> list[tuple[str, bytes]]:
        """Return the (name, disk id) pairs of the joining members whose disks are not in the member list yet."""
        return [
            (name, peer.offered_disk)
            for name, peer in self.known.items()
            if peer.offered_disk and name not in self.membership.disks
        ]

    # -- sending this node's announcement ----------------------------------------------------------------

    def announcement(self, name: str) -> Announce:
        """Return this node's announcement for the peer `name`, and remember which log position it reports."""
        peer = self.known[name]
        membership = self.membership
        identity = self.disk.identity
        peer.own_announced_position = self.disk.reached
        last_term, last_index = self.disk.reached
        remembered_term, remembered_index = peer.acknowledged
        return Announce(
            cluster_uuid=identity.cluster_uuid,
            disk_id=identity.disk_id,
            members_digest=membership.digest,
            wants_bootstrap=self.wants_bootstrap,
            last_index=last_index,
            last_term=last_term,
            known_disks=tuple((node, membership.disks.get(node, b"")) for node in membership.endpoints),
            # What the peer has acknowledged to this node, from which it can tell whether its disk has lost entries.
            remembered_term=remembered_term,
            remembered_index=remembered_index,
            wants_answer=self.is_formed and not peer.is_formed,
            backs=identity.backs,  # the member that this node allows to form the cluster
        )

    def announce(self, name: str) -> None:
        """Send this node's cluster id, disk id and log position to the peer `name`."""
        has_unwritten_identity = self._out.identity is not None
        if has_unwritten_identity and not self.is_formed:
            return  # a crash could otherwise make this node forget a decision of `Formation` that it has announced
        # A peer that receives a member list with missing endpoints answers with its own list.
        lacks_endpoints = not all(self.membership.endpoints.values())
        if self.is_formed and (self.has_list_changed or lacks_endpoints):
            self._out.send(name, self.membership.member_list)
        if self.profile is not None:
            self._out.send(name, self.profile)
        self._out.send(name, self.announcement(name))

    def announce_to_all(self, *, only_unformed: bool = False) -> None:
        """Announce this node to all connected peers, or only to those that have not announced a cluster yet."""
        for name, peer in self.known.items():
            if only_unformed and peer.is_formed:
                continue
            if peer.is_up:
                self.announce(name)

    # -- evaluating a peer's announcement ----------------------------------------------------------------

    def store_announcement(self, name: str, announce: Announce) -> bool:
        """
        Store a peer's announcement, and stop trusting the peer until `decide_trust` has evaluated it.

        Return False if both nodes are forming a cluster but have different member lists.
        """
        peer = self.known[name]
        peer.announce = announce
        peer.is_trusted = False
        peer.problem = ""
        is_forming = not announce.cluster_uuid and not self.membership.cluster_uuid
        if not is_forming or announce.members_digest == self.membership.digest:
            return True
        if any(disk for _, disk in announce.known_disks):
            # The peer knows disk ids, so it has learnt its members from a cluster, and its settings are not to blame.
            peer.problem = f"member {name!r} has found a cluster, and is waiting to join it"
            return False
        peer.problem = (
            f"member {name!r} was given a different list of members from this node "
            f"({', '.join(self.membership.endpoints)}): give every member the same list, then restart"
        )
        self._out.log(logging.ERROR, "members.differ", peer.problem, peer=name)
        return False

    def detect_lost_entries(self, name: str, announce: Announce) -> None:
        """Check whether a peer's log is now shorter than what it acknowledged, and mark the peer as behind if so."""
        peer = self.known[name]
        term, index = peer.acknowledged
        # A disk can only lose entries across a restart. If the acknowledgement came from the peer's current run, a
        # lower position only means that the announcement was sent before that acknowledgement.
        is_same_run = peer.acknowledged_by == peer.incarnation
        peer.is_behind = (announce.last_term, announce.last_index) < peer.acknowledged and not is_same_run
        if peer.is_behind:
            self._out.log(
                logging.ERROR,
                "disk.behind",
                f"member {name!r} came back with less than its disk had acknowledged (entry {announce.last_index} "
                f"of term {announce.last_term} instead of {index} of {term}): it does not vote until it has caught up",
                peer=name,
            )

    def decide_trust(self, name: str) -> Refusal | Form | MemberList | None:
        """
        Decide whether the peer `name` is trusted, and return the reply to its announcement, if any.

        Raises:
            StartError: The cluster has a different disk recorded for this node, so this node must stop.
        """
        peer = self.known[name]
        identity = self.disk.identity
        announce = peer.announce
        assert announce is not None
        if not self.check_cluster(name, announce.cluster_uuid):
            # Another cluster's disk records are irrelevant here, and must not stop a healthy member.
            return None
        # Once the member list has changed, the peer's disk ids may be out of date. If it has missed a replacement of
        # this node's disk, `check_own_disk` would stop a healthy node. `check_membership` does the check in that case.
        if peer.is_formed and not self.has_list_changed:
            self.check_own_disk(announce.known_disks)
        recorded_disk = self.membership.disks.get(name)
        if recorded_disk is None:
            self.accept_offered_disk(name, announce)
            peer.problem = f"the disk of member {name!r} is new and not recorded yet"
        elif recorded_disk != announce.disk_id:
            peer.problem = _describe_wrong_disk(name, recorded_disk, announce.disk_id)
            self._out.log(logging.ERROR, "disk.differs", peer.problem, peer=name)
            return Refusal("disk-differs", peer.problem)
        else:
            peer.problem = ""
            peer.is_trusted = peer.is_formed  # the disk is right, but the peer must also have joined the cluster
        if peer.is_formed:
            return None
        # The peer belongs to no cluster yet, so send it what it needs to join this one.
        if self.has_list_changed:
            return self.membership.member_list
        return Form(identity.cluster_uuid, identity.disks)

    def check_cluster(self, name: str, cluster_uuid: bytes) -> bool:
        """Log an error and return False if the peer `name` belongs to a different cluster. Otherwise return True."""
        peer = self.known[name]
        own = self.disk.identity.cluster_uuid
        if not own or not cluster_uuid or cluster_uuid == own:
            return True
        problem = (
            f"member {name!r} belongs to another cluster ({cluster_uuid.hex()[:12]}) than this node "
            f"({own.hex()[:12]}): one of them runs with the wrong data_dir"
        )
        if peer.problem != problem:
            peer.problem = problem
            self._out.log(logging.ERROR, "cluster.differs", problem, peer=name)
        return False

    def check_own_disk(self, disks: Iterable[tuple[str, bytes]]) -> None:
        """
        Check that `disks` does not list a different disk for this node.

        Raises:
            StartError: The cluster has a different disk recorded for this node.
        """
        node_id = self.membership.node_id
        disk_id = self.disk.identity.disk_id
        known = dict(disks).get(node_id, b"")
        if known and known != disk_id:
            raise StartError(_describe_wrong_disk(node_id, known, disk_id))

    def knows_this_disk(self, name: str) -> bool:
        """Return True if the peer `name` belongs to this cluster and has this node's current disk id on record."""
        announce = self.known[name].announce
        identity = self.disk.identity
        return (
            announce is not None
            and identity.cluster_uuid != b""
            and announce.cluster_uuid == identity.cluster_uuid
            and (self.membership.node_id, identity.disk_id) in announce.known_disks
        )


def _describe_wrong_disk(name: str, known: bytes, found: bytes) -> str:
    return (
        f"member {name!r} came with disk {found.hex()[:12]}, but this cluster knows it by disk {known.hex()[:12]}: its "
        "data_dir was wiped, copied or swapped. It may lack votes and entries that the other members rely on. "
        f"Give the member its own directory back. If that is lost, run `coordlib members replace {name}`, and start "
        "the member again"
    )
