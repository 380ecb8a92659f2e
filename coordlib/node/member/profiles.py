"""
What members tell each other about themselves: which commands they know, and how well they can lead. Sans-I/O.

Wire: a profile travels as a `StatusReply` that nobody has asked for, just before each `Announce`. Members of the first
version ignore it. They would drop a new kind of message together with its whole batch.

Invariant: the leader appends no command that would stop a connected member, or so many known members that no quorum is left.
A process keeps locks without being told to. So that alone must not stop any member, nor close the way back from an upgrade.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.errors import UpgradeNeeded
from coordlib.machine import Machine
from coordlib.machine.commands import decode_command
from coordlib.machine.locks import Locks, Terms
from coordlib.machine.versions import FIRST_FEATURES, Feature, known_features, needed_features
from coordlib.node.common.effects import Effects
from coordlib.node.log.peers import Peers
from coordlib.wire.messages import StatusReply

__all__ = ["Profile", "Profiles"]


class Profile(NamedTuple):
    """The defaults are those of a member of the first version, which sends none."""

    priority: int = 1
    is_fit: bool = True  # False: it keeps stalling, or is closing
    features: frozenset[Feature] = FIRST_FEATURES
    has_met_first: bool = False  # its process has run beside a member of the first version

    @property
    def rank(self) -> tuple[bool, bool, int]:
        """A member with a higher rank is the better leader."""
        return self.priority > 0, self.is_fit, self.priority


_FIRST: Final = Profile()
_CLAIM: Final = Locks.claim.number


class Profiles:
    """This member's profile, and those of its peers."""

    def __init__(self, peers: Peers, out: Effects, priority: int) -> None:
        self.own = Profile(priority, True, known_features())
        self._peers = peers
        self._out = out
        self._heard: dict[str, tuple[bytes, Profile]] = {}  # as it came, and decoded
        self._lacking: dict[str, frozenset[Feature]] = {}  # only of older peers
        self._publish()

    def _publish(self) -> None:
        fields = {**self.own._asdict(), "features": sorted(self.own.features)}
        self._peers.profile = StatusReply(0, cbor.encode(fields))

    def set_fit(self, is_fit: bool) -> None:
        """Tell all peers if this member's fitness to lead has changed."""
        if is_fit != self.own.is_fit:
            self._change(self.own._replace(is_fit=is_fit))

    def _change(self, own: Profile) -> None:
        self.own = own
        self._publish()
        for name in self._peers.known:
            self.tell(name)

    def tell(self, name: str) -> None:
        """Send this member's profile again, if the peer understands it."""
        if self.of(name) is not _FIRST:
            self._out.send(name, self._peers.profile)

    def of(self, name: str) -> Profile:
        return self._heard.get(name, (b"", _FIRST))[1]

    def restarted(self, name: str) -> None:
        """A peer runs in a new process, which may have any version."""
        if self._peers.known[name].announce is not None and self.of(name) is _FIRST:
            self._change(self.own._replace(has_met_first=True))
        self._note(name, b"", _FIRST)

    def forget(self, name: str) -> None:
        """A member is gone for good."""
        self._heard.pop(name, None)
        self._lacking.pop(name, None)

    def receive(self, name: str, body: bytes) -> bool:
        """Take the profile of a peer. Returns False if it is malformed. Unknown keys are ignored."""
        if name in self._heard and self._heard[name][0] == body:
            return True
        try:
            fields = cbor.decode(body)
            features = frozenset((sort, number) for sort, number in fields["features"])
            profile = Profile(
                int(fields["priority"]), bool(fields["is_fit"]), features, bool(fields.get("has_met_first"))
            )
        except (cbor.CBORError, LookupError, TypeError, ValueError, OverflowError):
            return False
        self._note(name, body, profile)
        return True

    def _note(self, name: str, body: bytes, profile: Profile) -> None:
        self._heard[name] = body, profile
        self._lacking[name] = self.own.features - profile.features
        if not self._lacking[name]:
            del self._lacking[name]

    def check_known(self, machine: Machine, command: bytes) -> None:
        """
        Refuse a valid command that older members cannot apply.

        An older member does not count if it is down and no quorum needs it: it may be lost, or being upgraded. Nor does
        it count if the log has a command already that stops it.

        Raises:
            UpgradeNeeded: It names the members.
        """
        if command[1] == _CLAIM:  # the first item of its array
            self._check_keeping(machine, command)
        if not self._lacking:
            return
        needed = needed_features(command, machine.limits)
        if needed <= FIRST_FEATURES:
            return
        applied = {(0, number) for number in machine.applied_commands}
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

    def _check_keeping(self, machine: Machine, claim: bytes) -> None:
        """Refuse a block of tokens while a member may have the first version, or may go back to it."""
        profiles = [self.own, *map(self.of, self._peers.known)]
        if (
            any(each is _FIRST or each.has_met_first for each in profiles)
            and all((0, number) in FIRST_FEATURES for number in machine.applied_commands)
            and Terms(*decode_command(claim, machine.limits)[1][2:]).tokens > 1
        ):
            raise UpgradeNeeded("no lock is kept until the upgrade of all members is complete")

    def status(self, name: str) -> dict[str, object]:
        """What `stats()` shows of a member."""
        profile = self.own if name == self._peers.membership.node_id else self.of(name)
        return {"priority": profile.priority, "is_fit": profile.is_fit, "is_older": name in self._lacking}
