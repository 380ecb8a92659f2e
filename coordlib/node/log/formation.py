"""
A member that belongs to no cluster yet, and how members form one. Sans-I/O.

A member with an empty disk asks all configured members. If one belongs to a cluster, that one answers with `Form`, and
this member joins. Otherwise they form a new cluster:

1. One member becomes the *candidate*: the one with the lowest name, once it has heard that all members are empty. With
   `bootstrap=True`, any member that has heard from a quorum of empty members, after a second in which others could
   answer.
2. Each member *backs* one candidate. It writes the name to its disk before it announces it. A candidate backs itself.
3. A candidate that a quorum backs makes a cluster id, and writes it down with the disk ids of all members that it has
   heard from. The others join it as above.

A candidate that hears of another one with a lower name backs that one instead, and is never a candidate again. Members
that had backed it may then back another. So the candidate with the lowest name always remains one. It waits for all
members, unless it or one of its backers was started with `bootstrap=True`.

Invariant: at most one cluster forms, as long as no disk is lost before all members belong to it and the list of members
stays the same.
Why: two clusters would need two quorums, and these share a member. It backed both candidates, one after the other. It
left the first one only after that one had written down that it backs another candidate. So the first was no candidate
any more, and could not form a cluster later. (If a disk is lost, the rule that all members must be there and empty
still protects. `bootstrap=True` gives that up.)

A wiped directory never forms a cluster: any member of the old one says which disk belongs to the name.

A node that was added later, or replaces a lost disk, gets a `MemberList`. It joins when the leader has recorded its disk there.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, NoReturn

from coordlib.errors import NotLeader, StartError
from coordlib.machine.members import REPLACED
from coordlib.machine.snapshots import SnapshotSink
from coordlib.node.common.effects import Effects
from coordlib.node.log.peers import Peers
from coordlib.raft.messages import Entry
from coordlib.wire.messages import Announce, Form

__all__ = ["Formation"]

REFUSED_REMINDERS: Final = 2
"""A refused node waits so many reminders for silent members. They may know that its name was given to a new disk."""

_NEVER: Final = 1 << 62


class Formation:
    """
    Stands in for the log until this member belongs to a cluster: an `OrderedLog` without a leader and without entries.

    Every decision is a change of the disk's identity. When that is durable, `announce` tells the other members.
    """

    def __init__(
        self, peers: Peers, out: Effects, random_bytes: Callable[[int], bytes], *, wants_bootstrap: bool
    ) -> None:
        self.has_news = self.wants_commits = False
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
        self._refusal: StartError | None = None
        self._refused_reminders = 0
        if self._disk.identity.backs not in peers.membership.endpoints:
            # Backed under another list of members: that one cannot form a cluster with this member any more.
            self._disk.identity = self._disk.identity._replace(backs="")
        self.try_to_form()

    # -- input from members

    def peer_up(self, name: str, *, is_same_run: bool) -> None:
        self._peers.announce(name)
        if is_same_run:
            self.try_to_form()  # its announcement counts again

    def peer_down(self, name: str) -> None:
        """Only members that are connected count."""

    def receive(self, name: str, message: Any, now: int) -> bool:
        """Take a message of another member's log. Returns whether it is of any use here."""
        if type(message) is Announce:
            if (
                self._peers.heard(name, message)
                and message.cluster_uuid
                and not self._peers.membership.version
            ):
                self._check_disk(message.known_disks)
            self.try_to_form()
        elif type(message) is Form:
            self._join(name, message)
        else:
            return False
        return True

    def members_changed(self) -> None:
        """A member list has come: join its cluster if it has this disk."""
        membership, identity = self._peers.membership, self._disk.identity
        record = membership.records.get(identity.node_id)
        if identity.cluster_uuid or not membership.version:
            return
        self._refusal = None
        if record is not None and record.disk_id == identity.disk_id:
            self._enter(membership.cluster_uuid, membership.founders, "joined the cluster")
            self._peers.record_members()  # in the same write: without them it would take itself for a founder
        elif record is not None and record.removal != REPLACED:
            self._check_disk(membership.disks.items())

    def _check_disk(self, disks: Iterable[tuple[str, bytes]]) -> None:
        """
        Note if a member knows this node by another disk.

        Raises:
            StartError: It does, and all members have answered.
        """
        try:
            self._peers.check_own_disk(disks)
        except StartError as refusal:
            if all(peer.announce is not None for peer in self._peers.known.values()):
                raise
            self._refusal = refusal

    def remind(self) -> None:
        """Once a second: announce again what may have been lost, and go on with a quorum if that was asked for."""
        self._refused_reminders = self._refused_reminders + 1 if self._refusal else 0
        if self._refusal is not None and self._refused_reminders >= REFUSED_REMINDERS:
            raise self._refusal
        self._peers.announce_to_all()
        self.try_to_form(has_waited=True)

    # -- decisions

    def try_to_form(self, *, has_waited: bool = False) -> None:
        """
        Back a candidate, become one, or form the cluster, as far as the announcements allow it.

        Args:
            has_waited: All members that are there have had time to answer, so that a quorum may do.
        """
        peers, identity = self._peers, self._disk.identity
        node_id = identity.node_id
        if identity.cluster_uuid or any(peer.is_formed for peer in peers.known.values()):
            return  # there is a cluster: its members decide whether this one belongs to it
        if peers.membership.cluster_uuid or self._refusal is not None:
            return  # the same, although its members may have restarted since they said so
        # A member that is away may belong to a cluster by now, whatever it has announced.
        heard = {
            name: peer.announce
            for name, peer in peers.known.items()
            if peer.announce is not None and peer.is_up and not peer.problem
        }
        candidate = min((name for name, announce in heard.items() if announce.backs == name), default="")
        if candidate and self._may_back(candidate):
            self._disk.change(backs=candidate)
            return
        if identity.backs not in ("", node_id):
            return
        quorum = peers.membership.quorum
        has_heard_all = len(heard) == len(peers.known)
        if not identity.backs:
            is_lowest = all(node_id < name for name, announce in heard.items() if not announce.backs)
            can_bootstrap = peers.wants_bootstrap and has_waited and len(heard) + 1 >= quorum
            if not (has_heard_all and is_lowest) and not can_bootstrap:
                return
            self._disk.change(backs=node_id)
        backers = [announce for announce in heard.values() if announce.backs == node_id]
        # A backer cannot form the cluster itself any more, so this node does as the backer was told.
        wants_bootstrap = peers.wants_bootstrap or any(announce.wants_bootstrap for announce in backers)
        if len(backers) + 1 < quorum or not (has_heard_all or wants_bootstrap):
            return
        disks = dict.fromkeys(peers.membership.endpoints, b"")
        disks |= {name: peer.announce.disk_id for name, peer in peers.known.items() if peer.announce}
        disks[node_id] = identity.disk_id
        self._enter(self._random_bytes(16), tuple(disks.items()), "formed a new cluster")

    def _may_back(self, candidate: str) -> bool:
        """Whether this node may switch its backing to `candidate`."""
        backed = self._disk.identity.backs
        if backed == self._disk.identity.node_id:
            return candidate < backed  # only to a lower name, so that one candidate always remains
        announce = self._peers.known[backed].announce if backed else None
        return not backed or (announce is not None and announce.backs not in ("", backed))

    def _join(self, name: str, form: Form) -> None:
        """
        Join the cluster that a peer belongs to.

        Raises:
            StartError: That cluster knows this node by another disk.
        """
        peer, membership = self._peers.known[name], self._peers.membership
        if self._disk.identity.cluster_uuid or peer.announce is None or peer.problem or not form.cluster_uuid:
            return
        if membership.version or membership.cluster_uuid not in (b"", form.cluster_uuid):
            return  # this node knows better
        self._check_disk(form.disks)
        if self._refusal is None and membership.node_id in dict(form.disks):
            self._enter(form.cluster_uuid, form.disks, f"joined the cluster that {name!r} belongs to")

    def _enter(self, cluster_uuid: bytes, disks: tuple[tuple[str, bytes], ...], how: str) -> None:
        """Belong to a cluster, as soon as the disk says so."""
        self._disk.change(cluster_uuid=cluster_uuid, disks=disks, backs="")
        self._out.say(
            logging.INFO,
            "cluster.formed",
            f"{how}: id {cluster_uuid.hex()[:12]}",
            cluster_uuid=cluster_uuid.hex(),
        )

    # -- for people

    def status(self) -> dict[str, Any]:
        return {"is_formed": False, "problems": self.problems()}

    def problems(self) -> list[str]:
        """Why there is no cluster yet."""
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
        """What this node waits for: its record, or an unreachable candidate. Its backers form no cluster until it is back."""
        known, node_id, membership = self._peers.known, self._disk.identity.node_id, self._peers.membership
        if self._refusal is not None:
            return [self._refusal.message]
        if node_id not in membership.records:
            endpoint = membership.configured[node_id]
            return [
                f"{node_id!r} is not a member of the cluster: run `coordlib members add {node_id}={endpoint}`"
            ]
        if membership.cluster_uuid:
            return ["the leader has not recorded this disk yet: see `coordlib members list`"]
        digest = self._peers.membership.digest
        announced = {
            name: peer.announce
            for name, peer in known.items()
            if peer.announce is not None and peer.announce.members_digest == digest
        }
        if any(announce.cluster_uuid for announce in announced.values()):
            return []
        backs = {node_id: self._disk.identity.backs} | {name: a.backs for name, a in announced.items()}
        backers: dict[str, list[str]] = {}
        for name in sorted(backs):
            if name != node_id and not known[name].is_up:
                continue
            candidate = name
            for _ in backs:  # a backed member may back another one itself
                candidate = backs.get(candidate) or candidate
            if candidate in known and not known[candidate].is_up:
                backers.setdefault(candidate, []).append(repr(name))
        return [
            f"member {candidate!r} cannot be reached from here. It may have formed the cluster, backed by "
            f"{' and '.join(names)}: start it. Only if its disk is lost and no member belongs to a cluster, start it on an "
            "empty directory, with all members running and none with bootstrap=True"
            for candidate, names in backers.items()
        ]

    # -- as a log: nobody leads, and there is nothing to apply

    term = last_index = snapshot_index = snapshot_size_bytes = 0
    leader = ""
    is_leader = is_handing_over = is_saving_snapshot = False
    deadline = _NEVER
    counters: dict[str, int] = {}

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise NotLeader("this member belongs to no cluster yet", leader_hint="")

    propose = confirm_read = save_snapshot = _refuse

    def hand_over(self) -> bool:
        return False

    def advance(self, now: int) -> bool:
        return False

    def tick(self, now: int) -> None:
        """There is nothing that takes time: `remind` is called anyway."""
