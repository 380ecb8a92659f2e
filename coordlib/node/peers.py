"""
Tracks this member's peers, which are the other members, and its connections to them. This module performs no I/O.

On every new connection, a member introduces itself with an *announcement*. Each kind of log has its own rule for when
that makes the peer *trusted*: see `disk_log.peers` and `etcd_log.peers`.
"""

from __future__ import annotations

from coordlib.node.actions import Actions, Redirect
from coordlib.node.membership import Membership
from coordlib.wire.messages import Announce, MemberStatus, Profile

__all__ = ["Peer", "Peers"]


class Peer:
    """This node's information about another member."""

    __slots__ = (
        "acknowledged",
        "acknowledged_by",
        "announce",
        "dialing_second",
        "endpoint",
        "incarnation",
        "is_behind",
        "is_trusted",
        "is_up",
        "offered_disk",
        "own_announced_position",
        "problem",
        "reached_incarnation",
        "reported_endpoints",
        "since",
        "status",
        "status_ms",
    )

    def __init__(self, since: int, endpoint: str) -> None:
        self.since = since  # the index of the log entry that added this member, or 0 for a founder

        # The connections.
        self.endpoint = endpoint  # where this node tries to reach the peer
        self.reported_endpoints: dict[str, str] = {}  # the peer's addresses for all members, including itself
        # Counts the seconds for which `endpoint` has not answered, so that `endpoint_search` knows when to try another.
        self.dialing_second = 0
        self.is_up = False  # this node's connection to the peer is established
        self.incarnation = 0  # the run of the peer that last connected to this node
        self.reached_incarnation = 0  # the run of the peer to which this node last connected

        # Trust.
        self.announce: Announce | None = None  # the latest announcement of the peer's current run
        self.is_trusted = False
        self.problem = ""  # a human-readable reason why the peer is not trusted
        self.offered_disk = b""  # the disk of a node that wants to become this member, while no disk is recorded

        # Detecting a disk that has lost log entries.
        self.own_announced_position = (0, 0)  # the position of this node's log, as last announced to the peer
        self.acknowledged = (0, 0)  # the highest position that the peer's disk has acknowledged to this node
        self.acknowledged_by = 0  # the incarnation that sent that acknowledgement
        # The peer's disk has lost acknowledged entries, so its vote does not count until it has caught up.
        self.is_behind = False

        # The peer's latest report of its status, which the kernel stores here.
        self.status: MemberStatus | None = None
        self.status_ms = 0  # when `status` arrived

    @property
    def is_founder(self) -> bool:
        """True if the peer is one of the members that formed the cluster, rather than one that was added later."""
        return self.since == 0

    @property
    def is_one_way(self) -> bool:
        """True if a connection with the peer's latest run has been made in only one direction."""
        return self.incarnation != self.reached_incarnation

    @property
    def is_formed(self) -> bool:
        """True if the peer has announced that it belongs to a cluster."""
        return self.announce is not None and self.announce.cluster_uuid != b""


class Peers:
    """
    The other members, which follow the member list.

    Attributes:
        known: All the other members, by name.
        too_old: The names of the peers whose latest profile has shown a version that this node refuses to work with.
        is_formed: True if this node belongs to a cluster.
    """

    def __init__(self, membership: Membership, out: Actions) -> None:
        self.membership = membership
        self.known: dict[str, Peer] = {}
        self.too_old: set[str] = set()
        self.is_formed = False
        self.profile: Profile | None = None  # this node's features and fitness to lead; sent with each announcement
        self._out = out
        self.match_member_list()

    def match_member_list(self) -> list[str]:
        """
        Update the peers and their connections to match the member list.

        Return the names of the peers that have been removed or replaced.
        """
        membership = self.membership
        links = self._out.links
        records = membership.records
        # A different `since` means that the member was replaced, and that a new member now has its name.
        removed = [
            name for name, peer in self.known.items() if name not in records or records[name].since != peer.since
        ]
        for name in removed:
            del self.known[name]
            self.too_old.discard(name)
            links[name] = Redirect("", is_new_member=True)  # disconnect
        for name, endpoint in membership.dialed.items():
            peer = self.known.get(name)
            if peer is None and name != membership.node_id:
                self.known[name] = Peer(records[name].since, endpoint)
                links[name] = Redirect(endpoint, is_new_member=True)
            elif peer is not None and peer.endpoint != endpoint:
                peer.endpoint = endpoint
                # The driver may not have seen the previous redirect yet. Do not lose its `is_new_member`.
                is_new_member = name in links and links[name].is_new_member
                links[name] = Redirect(endpoint, is_new_member)
        return removed
