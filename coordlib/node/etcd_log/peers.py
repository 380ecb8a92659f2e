"""
Tracks the members of a cluster in etcd, which are the processes that have a key under `members/`.

`EtcdLog` polls those keys, and passes them to `EtcdPeers.take`, which replaces the member list in `Peers`. The node
then connects to the new members. `Peers` is the record of the other members and their connections, which members with a
disk use too. This module performs no I/O.

Members discover each other at different times, and drop messages from members that they have not discovered yet. Each
member therefore sends an *announcement* (`Announce`) to its peers until they answer. A peer is *trusted* once its own
announcement has arrived, which shows that the discovery is mutual.

The member list identifies a member by the id of its disk. A member here has no disk, and uses its *run id* instead,
which is chosen at random on each start.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from coordlib.machine.members import MemberRecord
from coordlib.node.actions import Actions
from coordlib.node.etcd_log.keyring import Keyring
from coordlib.node.etcd_log.layout import MEMBERS, MemberEntry, members_in
from coordlib.node.peers import Peers
from coordlib.wire.messages import Announce

__all__ = ["EtcdPeers"]


class EtcdPeers:
    """
    Tracks the other members that are registered in etcd, and introduces this member to each of them.

    Args:
        keyring: The keys that authenticate and decrypt the values in etcd.
        out: Collects the messages to send and the lines to log.
        on_met: Called with the name of a member that now accepts our messages, but may have dropped earlier ones.

    Attributes:
        members: The registered members, as of the last poll of etcd.
        too_old: The names of those that this member refuses to work with (see `Peers`).
    """

    def __init__(
        self, peers: Peers, run_id: bytes, keyring: Keyring, out: Actions, on_met: Callable[[str], None]
    ) -> None:
        membership = peers.membership
        self.run_id = run_id
        self.members: dict[str, MemberEntry] = {}
        self.too_old = peers.too_old
        self._peers = peers
        self._keyring = keyring
        self._out = out
        self._on_met = on_met
        self._record = MemberRecord(membership.node_id, membership.endpoints[membership.node_id], self.run_id)
        self._values: dict[bytes, bytes] = {}  # the keys and values under `members/` at the last poll
        membership.replace([self._record])

    def take(self, found: Mapping[bytes, bytes]) -> None:
        """Update the list of members from `found`, the keys and values returned by a poll of etcd."""
        self._peers.is_formed = True  # the cluster exists in etcd
        registrations = {key: value for key, value in found.items() if key.startswith(MEMBERS)}
        if registrations == self._values:
            return
        self._values = registrations
        self.members = members_in(registrations, self._keyring)  # skips the values that are not authentic
        strays = registrations.keys() - {MEMBERS + name.encode() for name in self.members}
        if strays:
            text = f"the key {min(strays)!r:.100} of this cluster in etcd is ignored: no member has written it"
            self._out.log(logging.WARNING, "etcd.stray-key", text)
        # `since` is normally the log index at which a member was added, and `Peers` sees a new member when it changes.
        # There is no such index here. A number taken from the random run id makes each restart count as a new member.
        records = {
            name: MemberRecord(name, member.endpoint, member.run_id, since=int.from_bytes(member.run_id[:7]))
            for name, member in self.members.items()
        }
        # Always list this member, even if it is not registered or another process has registered under its name.
        records[self._record.name] = self._record
        self._peers.membership.replace(records.values())

    @property
    def namesake(self) -> MemberEntry | None:
        """The entry of another process that is registered under this member's name, or None if there is none."""
        member = self.members.get(self._record.name)
        return member if member is not None and member.run_id != self.run_id else None

    def connected(self) -> list[str]:
        """Return the names of the members that are connected to this member and accept its messages."""
        return [name for name, peer in self._peers.known.items() if peer.is_up and peer.is_trusted]

    def is_up(self, name: str) -> bool:
        """Return True if this member's connection to `name` works, whether or not the opposite one does."""
        return self._peers.known[name].is_up

    def unreachable(self) -> list[str]:
        """Return the sorted names of the other registered members that are neither connected nor too old."""
        return sorted(self.members.keys() - {self._record.name, *self.connected(), *self.too_old})

    def problems(self) -> list[str]:
        """Return a message for operators about each member that is too old."""
        return [self._peers.known[name].problem for name in sorted(self.too_old)]

    def peer_up(self, name: str, *, is_same_run: bool) -> None:
        """Announce this member on a new connection. A peer that may have restarted must answer to be trusted again."""
        peer = self._peers.known[name]
        if not is_same_run:
            peer.is_trusted = False
        self._announce(name, wants_answer=True)

    def peer_down(self, name: str) -> None:
        """Do nothing, because a member counts as gone only when its key disappears from etcd."""

    def remind(self) -> None:
        """Announce this member again to each connected peer that has not answered."""
        for name, peer in self._peers.known.items():
            if peer.is_up and not peer.is_trusted:
                self._announce(name, wants_answer=True)

    def receive(self, name: str, message: Any, now: int) -> bool:
        """Process `message` if it is an announcement, and return True if it was."""
        if type(message) is not Announce:
            return False
        peer = self._peers.known[name]
        peer.announce = message
        peer.is_trusted = True
        if peer.is_up:
            if message.wants_answer:
                self._announce(name, wants_answer=False)
            self._on_met(name)
        return True

    def _announce(self, name: str, *, wants_answer: bool) -> None:
        """Send the member `name` an announcement. The receiver reads only `wants_answer`."""
        self._out.send(name, self._peers.profile)  # this member's features, and its fitness to lead
        announcement = Announce(
            cluster_uuid=b"etcd",
            disk_id=self.run_id,
            members_digest=self._peers.membership.digest,
            wants_bootstrap=False,
            last_index=0,
            last_term=0,
            known_disks=(),
            remembered_term=0,
            remembered_index=0,
            wants_answer=wants_answer,
            backs="",
        )
        self._out.send(name, announcement)
