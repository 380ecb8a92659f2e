"""
The members of the cluster, as this node knows them. There is one `Membership`, and all parts of the node read it.

The replicated list is `machine.members.Members`. A node hears of its versions from its own machine, from configurations
in its log, from its identity file and from other members. Every version is committed, so the newest one wins.

Consensus has a `Configuration` of its own: the names that count in quorums. `reconfiguration` lets it follow the list.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from coordlib import cbor
from coordlib.machine.members import VOTER, Seat
from coordlib.wire.messages import Roster

__all__ = ["Membership"]


class Membership:
    """
    Names, endpoints and disks of all members. Until this node hears of a cluster, these are the configured members.

    Attributes:
        cluster_uuid, founders: Of the cluster that this node has heard of; b"" before that.
        version, seats: See `Members`. A node that was removed, or is not added yet, has no seat.
        voters: Their names.
        disks: Member -> disk id, as far as it is known. Only this disk may vote under the member's name.
        endpoints: Member -> where this node looks for it now; "" if that is not known.
        revision: Grows with every change, so that readers notice it.
    """

    def __init__(self, node_id: str, endpoints: Mapping[str, str]) -> None:
        self.node_id = node_id
        self.configured = dict(endpoints)
        self.cluster_uuid = b""
        self.founders = tuple((name, b"") for name in sorted(endpoints))
        self.version = self.revision = 0
        self._hints: dict[str, str] = {}  # endpoints that other members use
        self._attempts: Counter[tuple[str, int]] = Counter()  # see `look_elsewhere`
        self._take(Seat(name) for name in endpoints)

    def _take(self, seats: Iterable[Seat]) -> None:
        self.seats = {seat.name: seat for seat in sorted(seats)}
        self.voters = tuple(name for name, seat in self.seats.items() if seat.role == VOTER)
        self.disks = {name: seat.disk_id for name, seat in self.seats.items() if seat.disk_id}
        self.endpoints = {}
        for name, seat in self.seats.items():
            places = self._places(seat)
            self.endpoints[name] = places[self._attempts[name, seat.since] % len(places)]
        self.revision += 1

    def _places(self, seat: Seat) -> list[str]:
        """
        Where a member may be. The log and the settings may differ, and either may be right.

        The settings may be older than a replacement. Or they know of a proxy, or of a move.
        """
        places = [place for place in dict.fromkeys((self.configured.get(seat.name), seat.endpoint)) if place]
        return places or [self._hints.get(seat.name, "")]

    @property
    def quorum(self) -> int:
        """The smallest number of voters that is a majority."""
        return len(self.voters) // 2 + 1

    @property
    def digest(self) -> bytes:
        """Equal on all members that were given the same names, and on all members of one cluster."""
        return hashlib.sha256(cbor.encode([name for name, _ in self.founders])).digest()[:16]

    @property
    def roster(self) -> Roster:
        """All this, for other members and for the identity file."""
        endpoints = tuple(item for item in self.endpoints.items() if item[1])
        return Roster(self.cluster_uuid, self.founders, self.version, tuple(self.seats.values()), endpoints)

    def admits(self, name: str, disk_id: bytes) -> bool:
        """Whether a node has a seat. Before the first change the name is enough: then `Peers.judge` checks the disk."""
        return self.disks.get(name) == disk_id if self.version else name in self.seats

    # -- news

    def learn_cluster(self, cluster_uuid: bytes, founders: Iterable[tuple[str, bytes]]) -> None:
        """Take the founding members of a cluster instead of the configured ones. Only the first cluster counts."""
        if not self.cluster_uuid:
            self.cluster_uuid, self.founders = cluster_uuid, tuple(sorted(founders))
            self._take(Seat(name, "", disk_id) for name, disk_id in self.founders)

    def learn(self, version: int, seats: Iterable[Seat]) -> None:
        """Take a committed list of members, unless a newer one is known."""
        if version > self.version:
            self.version = version
            self._take(seats)
        else:
            self.learn_disks((seat.name, seat.disk_id) for seat in seats)

    def replace(self, seats: Iterable[Seat]) -> None:
        """Take the members that etcd lists. From now on, no replicated list is newer."""
        self.version = 1 << 62
        self._take(seats)

    def learn_disks(self, disks: Iterable[tuple[str, bytes]]) -> bool:
        """Take recorded disks of founding members; b"" is none. Returns whether anything is new."""
        known = self.disks | {name: disk_id for name, disk_id in disks if disk_id and name in self.seats}
        if self.version or known == self.disks:
            return False
        self._take(Seat(name, "", known.get(name, b"")) for name in self.seats)
        return True

    def learn_endpoints(self, endpoints: Iterable[Sequence[str]]) -> None:
        """Take the endpoints of members that this node could not find otherwise."""
        lacking = {name: endpoint for name, endpoint in endpoints if self.endpoints.get(name) == ""}
        if lacking:
            self._hints |= lacking
            self._take(self.seats.values())

    def look_elsewhere(self, name: str) -> None:
        """A member does not answer: try its other endpoint, if it has two."""
        seat = self.seats[name]
        if len(self._places(seat)) > 1:
            self._attempts[name, seat.since] += 1
            self._take(self.seats.values())
