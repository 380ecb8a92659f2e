"""
The members of a cluster in etcd: whoever has a key under `members/`. Sans-I/O.

Each member learns of another one at its own time, and drops its messages until then. So a peer is trusted only after its
announcement, which shows that both know each other. The id of a run takes the place of the disk id.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from coordlib.machine.members import MemberRecord
from coordlib.node.common.effects import Effects
from coordlib.node.etcd.keyring import Keyring
from coordlib.node.etcd.layout import MEMBERS, MemberEntry, members_in
from coordlib.node.log.peers import Peers
from coordlib.wire.messages import Announce

__all__ = ["EtcdPeers"]


class EtcdPeers:
    """
    Args:
        on_met: Called with a member that may have dropped earlier messages, and takes them from now on.

    Attributes:
        members: As of the last look at etcd.
    """

    def __init__(self, peers: Peers, keyring: Keyring, out: Effects, on_met: Callable[[str], None]) -> None:
        membership = peers.membership
        self.run_id = peers.disk.identity.disk_id
        self.members: dict[str, MemberEntry] = {}
        self._peers = peers
        self._keyring = keyring
        self._out = out
        self._on_met = on_met
        self._record = MemberRecord(membership.node_id, membership.endpoints[membership.node_id], self.run_id)
        self._values: dict[bytes, bytes] = {}
        membership.replace([self._record])

    def take(self, found: Mapping[bytes, bytes]) -> None:
        """Take the members among the keys of a look."""
        self._peers.is_formed = True
        values = {key: value for key, value in found.items() if key.startswith(MEMBERS)}
        if values == self._values:
            return
        self._values = values
        self.members = members_in(values, self._keyring)
        if strays := values.keys() - {MEMBERS + name.encode() for name in self.members}:
            text = (
                f"the key {min(strays)!r:.100} of this cluster in etcd is ignored: no member has written it"
            )
            self._out.say(logging.WARNING, "etcd.stray-key", text)
        records = {
            name: MemberRecord(name, member.endpoint, member.run_id, since=int.from_bytes(member.run_id[:7]))
            for name, member in self.members.items()
        }
        self._peers.membership.replace((records | {self._record.name: self._record}).values())

    @property
    def namesake(self) -> MemberEntry | None:
        """Another process that has this member's name."""
        member = self.members.get(self._record.name)
        return member if member is not None and member.run_id != self.run_id else None

    def connected(self) -> list[str]:
        return [name for name, peer in self._peers.known.items() if peer.is_up and peer.is_trusted]

    def peer_up(self, name: str, *, is_same_run: bool) -> None:
        self._peers.known[name].is_trusted &= is_same_run
        self._announce(name, wants_answer=True)

    def peer_down(self, name: str) -> None:
        """Do nothing: only etcd says that a member is gone."""

    def remind(self) -> None:
        for name, peer in self._peers.known.items():
            if peer.is_up and not peer.is_trusted:
                self._announce(name, wants_answer=True)

    def receive(self, name: str, message: Any, now: int) -> bool:
        if type(message) is not Announce:
            return False
        peer = self._peers.known[name]
        peer.announce, peer.is_trusted = message, True
        if peer.is_up:
            if message.wants_answer:
                self._announce(name, wants_answer=False)
            self._on_met(name)
        return True

    def _announce(self, name: str, *, wants_answer: bool) -> None:
        self._out.send(name, self._peers.profile)
        self._out.send(
            name, self._peers.announcement(name)._replace(known_disks=(), wants_answer=wants_answer)
        )
