"""
What members tell each other about themselves: which commands they know, and how well they can lead. Sans-I/O.

Invariant: the leader appends no command that would stop a connected member, or so many known members that no quorum is left.
"""

from __future__ import annotations

from typing import Final

from coordlib.errors import UpgradeNeeded
from coordlib.machine import Machine
from coordlib.machine.features import Feature, known_features, needed_features
from coordlib.node.common.effects import Effects
from coordlib.node.log.peers import Peers
from coordlib.wire.messages import Profile

__all__ = ["Profiles", "rank"]

_UNKNOWN: Final = Profile(priority=1, is_fit=True, features=())


def rank(profile: Profile) -> tuple[bool, bool, int]:
    """A member with a higher rank is the better leader."""
    return profile.priority > 0, profile.is_fit, profile.priority


class Profiles:
    """This member's profile, and those of its peers."""

    def __init__(self, peers: Peers, out: Effects, priority: int) -> None:
        self.own = peers.profile = Profile(priority, True, tuple(sorted(known_features())))
        self._peers = peers
        self._out = out
        self._heard: dict[str, Profile] = {}
        self._lacking: dict[str, frozenset[Feature]] = {}  # only of older peers

    def set_fit(self, is_fit: bool) -> None:
        """Tell all peers if this member's fitness to lead has changed."""
        if is_fit != self.own.is_fit:
            self.own = self._peers.profile = self.own._replace(is_fit=is_fit)
            for name in self._peers.known:
                self.tell(name)

    def tell(self, name: str) -> None:
        """Send this member's profile again."""
        self._out.send(name, self.own)

    def of(self, name: str) -> Profile:
        """The profile of a peer. Until it has sent one, it has the default priority."""
        return self._heard.get(name, _UNKNOWN)

    def forget(self, name: str) -> None:
        """A peer is gone for good, or runs in a new process, which may have any version."""
        self._heard.pop(name, None)
        self._lacking.pop(name, None)

    def receive(self, name: str, profile: Profile) -> None:
        """Take the profile of a peer."""
        self.forget(name)
        self._heard[name] = profile
        if lacking := frozenset(self.own.features).difference(profile.features):
            self._lacking[name] = lacking

    def check_known(self, machine: Machine, command: bytes) -> None:
        """
        Refuse a valid command that older members cannot apply.

        An older member does not count if it is down and no quorum needs it: it may be lost, or being upgraded. Nor does
        it count if the log has a command already that stops it.

        Raises:
            UpgradeNeeded: It names the members.
        """
        if not self._lacking:
            return
        needed = needed_features(command, machine.limits)
        applied = {Feature(0, number) for number in machine.applied_commands}
        older = {
            name: peer
            for name, peer in self._peers.known.items()
            if peer.announce is not None
            and (lacking := self._lacking.get(name, frozenset())) & needed
            and not lacking & applied
        }
        membership = self._peers.membership
        if (
            any(peer.is_up for peer in older.values())
            or len(set(membership.voters) - set(older)) < membership.quorum
        ):
            names = ", ".join(older)
            raise UpgradeNeeded(
                f"this operation needs a newer version of coordlib than these members have: {names}. Nothing was changed. "
                "Upgrade all members before you use new features",
                members=names,
            )

    def status(self, name: str) -> dict[str, object]:
        """What `stats()` shows of a member."""
        profile = self.own if name == self._peers.membership.node_id else self.of(name)
        return {"priority": profile.priority, "is_fit": profile.is_fit, "is_older": name in self._lacking}
