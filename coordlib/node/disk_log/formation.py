"""
How members that do not belong to a cluster yet form or join one. This module performs no I/O.

The member's kernel uses a `Formation` in place of its log until the member belongs to a cluster. Members exchange
*announcements*, which state the sender's cluster id (b"" if it has none) and the random id of its disk. A member is
*empty* if its disk belongs to no cluster. Each decision is stored in the disk's identity file before it is announced.

An empty member announces itself to all configured members. If one of them belongs to a cluster, it answers with a
`Form` message, which is an invitation to join. Otherwise they form a new cluster:

1. The member with the lowest name becomes the *candidate* once all members have announced that they are empty. With
   `bootstrap=True`, any member can become a candidate once a quorum has announced this, after waiting a second for
   others to answer.
2. Each member *backs* one candidate, and writes the candidate's name to its disk before announcing it. A candidate
   backs itself.
3. A candidate that is backed by a quorum generates a cluster id, and stores it with the disk ids of all members that
   have announced themselves. The others then join it as described above.

A candidate that learns of a candidate with a lower name backs that one instead, and never becomes a candidate again.
Its backers may then back another candidate. The candidate with the lowest name therefore always remains a candidate. It
waits for all members, unless it or one of its backers was started with `bootstrap=True`.

Invariant: at most one cluster forms, provided that the list of members stays the same and no disk is lost before all
members belong to the cluster.

Proof: two clusters would need two quorums, which share a member. That member must have backed both candidates, one
after the other. It left the first only after the first had durably recorded that it backs another candidate, so the
first was no longer a candidate and could not form a cluster later. (If a disk is lost, the rule that all members must
be present and empty still gives protection. `bootstrap=True` gives that up.)

A member whose directory was wiped never forms a cluster, because any member of the old cluster reports which disk
belongs to its name. The wiped member sees that this is not its own disk: it is *refused*, and stops with a StartError.

`Membership.version` is 0 until the list of founders first changes. After that, for example when a node is added or
replaces a lost disk, an empty member receives a `MemberList` instead of `Form`. It joins once the leader has recorded
its disk in that list.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn

from coordlib.errors import NotLeader, StartError
from coordlib.machine.members import REPLACED
from coordlib.machine.snapshots import SnapshotSink
from coordlib.node.actions import Actions
from coordlib.node.disk_log.peers import DiskPeers
from coordlib.node.timers import NEVER
from coordlib.raft.messages import Entry
from coordlib.wire.messages import Announce, Form

__all__ = ["Formation"]

REFUSED_REMINDERS: Final = 2
"""
The number of `remind` calls, one per second, for which a refused node waits for the remaining members to answer.

The member that refused it may be out of date. Another may know that the node's name has been assigned to its new disk.
"""


class Formation:
    """
    A placeholder `OrderedLog` that forms or joins a cluster. It has no leader and no entries.

    Each decision is written to the identity file, and is announced to the other members only once it is durable.
    """

    def __init__(
        self, peers: DiskPeers, out: Actions, random_bytes: Callable[[int], bytes], *, wants_bootstrap: bool
    ) -> None:
        # These attributes belong to the log interface (see `OrderedLog`), and stay empty.
        self.has_news = False
        self.wants_commits = False
        self.received_ms = 0
        self.committed: deque[Entry] = deque()
        self.confirmed: list[tuple[object, int]] = []
        self.failed: list[object] = []
        self.restored: SnapshotSink | None = None

        self._peers = peers
        self._out = out
        self._disk = peers.disk
        self._random_bytes = random_bytes
        peers.wants_bootstrap = wants_bootstrap
        self._refusal: StartError | None = None  # set while a member lists another disk for this node
        self._refused_reminders = 0  # the number of `remind` calls since then
        if self._disk.identity.backs not in peers.membership.endpoints:
            # The identity file may name a candidate that has since been removed from the settings. That candidate can
            # no longer form a cluster with this member, so start out backing no candidate, which is written as "".
            self._disk.identity = self._disk.identity._replace(backs="")
        self.try_to_form()

    @property
    def _has_member_list(self) -> bool:
        """True if this node has received a `MemberList` that supersedes the list of founders."""
        return self._peers.membership.version != 0

    # -- input from members

    def peer_up(self, name: str, *, is_same_run: bool) -> None:
        """Announce this node on a new connection. `is_same_run` is True if the member `name` has not restarted."""
        self._peers.announce(name)
        # The member's last announcement counts again now that it is connected. If it has restarted, wait for a new one.
        if is_same_run:
            self.try_to_form()

    def peer_down(self, name: str) -> None:
        """Do nothing, because `try_to_form` only counts the members that are connected."""

    def receive(self, name: str, message: Any, now: int) -> bool:
        """Handle a formation message from the member `name`. Return False for any other kind of message."""
        if type(message) is Announce:
            is_compatible = self._peers.store_announcement(name, message)
            # If there is a member list, `members_changed` checks the disk against that list instead.
            if is_compatible and message.cluster_uuid and not self._has_member_list:
                self._check_disk(message.known_disks)
            self.try_to_form()
        elif type(message) is Form:
            self._join(name, message)
        else:
            return False
        return True

    def members_changed(self) -> None:
        """Join the cluster if the newly received member list contains this node's disk."""
        membership = self._peers.membership
        identity = self._disk.identity
        record = membership.records.get(identity.node_id)
        if identity.cluster_uuid or not self._has_member_list:
            return
        self._refusal = None
        if record is None:
            return  # this node has not been added to the cluster yet
        if record.disk_id == identity.disk_id:
            self._enter(membership.cluster_uuid, membership.founders, "joined the cluster")
            # Save the member list in the same write of the identity file. Without it, this node would take the founders
            # for the current members after a restart.
            self._peers.save_members()
            return
        if record.removal == REPLACED:
            return  # the listed disk is being replaced, and the leader may yet record this node's disk in its place
        self._check_disk(membership.disks.items())  # passes only if the list has no disk for this node yet

    def _check_disk(self, disks: Iterable[tuple[str, bytes]]) -> None:
        """
        Check that `disks` does not list a different disk id for this node.

        If it does, but some members have not answered yet, the error is saved for `remind` to raise later.

        Raises:
            StartError: A different disk is listed, and all members have answered.
        """
        try:
            self._peers.check_own_disk(disks)
        except StartError as refusal:
            if all(peer.announce is not None for peer in self._peers.known.values()):
                raise
            self._refusal = refusal

    def remind(self) -> None:
        """Resend this node's announcement to its peers, and try again to form a cluster. Called once a second."""
        if self._refusal is None:
            self._refused_reminders = 0
        else:
            self._refused_reminders += 1
            if self._refused_reminders >= REFUSED_REMINDERS:
                raise self._refusal
        self._peers.announce_to_all()
        self.try_to_form(has_waited=True)

    # -- decisions

    def try_to_form(self, *, has_waited: bool = False) -> None:
        """
        Take the next step towards forming a cluster, based on the announcements received from the other members.

        This node may back another candidate, become a candidate itself, or form the cluster if it has enough backers.
        These are the three steps in the module's docstring.

        Args:
            has_waited: True if all running members have had time to answer, so that a quorum may be sufficient.
        """
        if self._knows_of_a_cluster():
            return  # never form a second cluster; the members of the existing one decide whether this node may join
        node_id = self._disk.identity.node_id
        announcements = self._current_announcements()
        candidates = [name for name, announce in announcements.items() if announce.backs == name]
        candidate = min(candidates, default="")
        if candidate and self._may_back(candidate):
            self._disk.change(backs=candidate)
            return
        if not self._disk.identity.backs and self._may_become_candidate(announcements, has_waited):
            self._disk.change(backs=node_id)
        if self._disk.identity.backs == node_id and self._has_enough_backers(announcements):
            self._enter(self._random_bytes(16), self._founding_disks(), "formed a new cluster")

    def _knows_of_a_cluster(self) -> bool:
        """Return True if this node is joining a cluster, or if any message has shown that a cluster may exist."""
        if self._disk.identity.cluster_uuid or self._peers.membership.cluster_uuid:
            return True
        if self._peers.too_old:
            return True  # the announcement of such a peer is dropped, and may have named a cluster
        return self._refusal is not None or any(peer.is_formed for peer in self._peers.known.values())

    def _current_announcements(self) -> dict[str, Announce]:
        """Return the announcements of the connected members, by name, except those with a `Peer.problem`."""
        # A disconnected member may belong to a cluster by now, whatever it announced earlier.
        return {
            name: peer.announce
            for name, peer in self._peers.known.items()
            if peer.announce is not None and peer.is_up and not peer.problem
        }

    def _may_become_candidate(self, announcements: dict[str, Announce], has_waited: bool) -> bool:
        """Return True if this node, which backs no candidate yet, may back itself (step 1)."""
        peers = self._peers
        node_id = self._disk.identity.node_id
        # `announcements` does not include this node, which also counts towards the quorum.
        if peers.wants_bootstrap and has_waited and len(announcements) + 1 >= peers.membership.quorum:
            return True
        # A member that already backs a candidate cannot become one, so its name is left out of the comparison.
        is_lowest = all(node_id < name for name, announce in announcements.items() if not announce.backs)
        return is_lowest and len(announcements) == len(peers.known)

    def _has_enough_backers(self, announcements: dict[str, Announce]) -> bool:
        """Return True if a quorum backs this node, and it does not have to wait for the remaining members."""
        peers = self._peers
        backers = [announce for announce in announcements.values() if announce.backs == self._disk.identity.node_id]
        # A backer cannot become a candidate, so its `bootstrap=True` would have no effect unless this node honoured it.
        wants_bootstrap = peers.wants_bootstrap or any(announce.wants_bootstrap for announce in backers)
        has_quorum = len(backers) + 1 >= peers.membership.quorum  # this node backs itself
        are_all_present = len(announcements) == len(peers.known)
        return has_quorum and (wants_bootstrap or are_all_present)

    def _founding_disks(self) -> tuple[tuple[str, bytes], ...]:
        """Return each member's name and disk id. The id is empty if the member has not announced itself."""
        disks = dict.fromkeys(self._peers.membership.endpoints, b"")
        disks |= {name: peer.announce.disk_id for name, peer in self._peers.known.items() if peer.announce}
        disks[self._disk.identity.node_id] = self._disk.identity.disk_id
        return tuple(disks.items())

    def _may_back(self, candidate: str) -> bool:
        """Return True if this node may back `candidate`, given the candidate that it has backed so far (step 2)."""
        backed = self._disk.identity.backs
        if not backed:
            return True
        if backed == self._disk.identity.node_id:
            return candidate < backed  # give way only to a lower name, so that one candidate always remains
        # Leave another candidate only after it has announced that it backs a different one.
        announce = self._peers.known[backed].announce
        return announce is not None and announce.backs not in ("", backed)

    def _join(self, name: str, form: Form) -> None:
        """
        Join the cluster that the peer `name` belongs to.

        Raises:
            StartError: That cluster has a different disk recorded for this node.
        """
        peer = self._peers.known[name]
        membership = self._peers.membership
        if self._disk.identity.cluster_uuid:
            return  # this node is already joining a cluster
        if peer.announce is None or peer.problem:
            return  # the sender is not known to be compatible with this node
        if not form.cluster_uuid:
            return  # the invitation names no cluster
        if self._has_member_list:
            return  # `form` only lists the founders, so `members_changed` decides instead
        if membership.cluster_uuid not in (b"", form.cluster_uuid):
            return  # this node has already learnt of a different cluster
        self._check_disk(form.disks)
        if self._refusal is None and membership.node_id in dict(form.disks):
            self._enter(form.cluster_uuid, form.disks, f"joined the cluster that {name!r} belongs to")

    def _enter(self, cluster_uuid: bytes, disks: tuple[tuple[str, bytes], ...], how: str) -> None:
        """
        Join a cluster by writing its id and its members' disk ids to the identity file.

        This node belongs to the cluster once the write is durable.
        """
        self._disk.change(cluster_uuid=cluster_uuid, disks=disks, backs="")
        self._out.log(
            logging.INFO, "cluster.formed", f"{how}: id {cluster_uuid.hex()[:12]}", cluster_uuid=cluster_uuid.hex()
        )

    # -- status

    def status(self) -> dict[str, Any]:
        return {"is_formed": False, "problems": self.problems()}

    def problems(self) -> list[str]:
        """Return human-readable reasons why this node does not belong to a cluster yet."""
        if self._peers.membership.cluster_uuid or self._refusal is not None:
            return self.awaited()
        lines = []
        for name, peer in self._peers.known.items():
            if peer.problem:
                lines.append(peer.problem)
            elif peer.announce is None:
                lines.append(f"member {name!r} has not answered")
            elif not peer.is_up:
                lines.append(f"member {name!r} is away, or cannot be reached from here")
        return [*lines, *self.awaited()]

    def awaited(self) -> list[str]:
        """
        Return human-readable messages that describe what must happen before this node can join a cluster.

        For example, the node may have to be added to the member list, or the member that was chosen to form the cluster
        may have to become reachable again.
        """
        node_id = self._disk.identity.node_id
        membership = self._peers.membership
        if self._refusal is not None:
            return [self._refusal.message]
        if node_id not in membership.records:
            endpoint = membership.configured[node_id]
            return [f"{node_id!r} is not a member of the cluster: run `coordlib members add {node_id}={endpoint}`"]
        if membership.cluster_uuid:
            return ["the leader has not recorded this disk yet: see `coordlib members list`"]
        return [
            f"member {candidate!r} cannot be reached from here. It may have formed the cluster, backed by "
            f"{' and '.join(names)}: start it. Only if its disk is lost and no member belongs to a cluster, start it "
            "on an empty directory, with all members running and none with bootstrap=True"
            for candidate, names in self._unreachable_candidates().items()
        ]

    def _unreachable_candidates(self) -> dict[str, list[str]]:
        """Return the unreachable candidates that members are waiting for, each with its backers' names in quotes."""
        known = self._peers.known
        node_id = self._disk.identity.node_id
        digest = self._peers.membership.digest
        announcements = {
            name: peer.announce
            for name, peer in known.items()
            if peer.announce is not None and peer.announce.members_digest == digest
        }
        if any(announce.cluster_uuid for announce in announcements.values()):
            return {}
        backs = {name: announce.backs for name, announce in announcements.items()}
        backs[node_id] = self._disk.identity.backs
        backers: dict[str, list[str]] = {}
        for name in sorted(backs):
            if name != node_id and not known[name].is_up:
                continue
            # A candidate may have given way to another one, so follow the chain of `backs` to its end. No chain is
            # longer than the number of members.
            candidate = name
            for _ in range(len(backs)):
                candidate = backs.get(candidate) or candidate
            if candidate in known and not known[candidate].is_up:
                backers.setdefault(candidate, []).append(repr(name))
        return backers

    # -- the rest of the log interface (see `MemberLog`): there is no leader and nothing to apply

    term = last_index = snapshot_index = snapshot_size_bytes = 0
    leader = ""
    is_leader = is_handing_over = is_saving_snapshot = is_backlog_full = False
    deadline = NEVER
    counters: dict[str, int] = {}

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise NotLeader("this member belongs to no cluster yet", leader_hint="")

    propose = confirm_read = save_snapshot = _refuse

    def hand_over(self) -> bool:
        return False

    def advance(self, now: int) -> bool:
        return False

    def tick(self, now: int) -> None:
        """Do nothing, because all periodic work happens in `remind`."""
