"""
The ticket with which a client can release a lock without waiting for a disk.

The leader issues it in `member.witness`, and the client uses it in `client.witnessed_releases`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from coordlib import cbor

__all__ = ["ReleaseTicket"]


class ReleaseTicket(NamedTuple):
    """A grant, and the members that must confirm a copy of its release. It is encoded as an array of its fields."""

    acquisition: int  # the sequence of the command that acquired the lock
    token: int
    term: int
    members_version: int  # see `MemberRegistry.version`
    members: tuple[str, ...]

    def encode(self) -> bytes:
        return cbor.encode(tuple(self))

    @classmethod
    def decode(cls, data: bytes) -> ReleaseTicket | None:
        """Return the ticket in `data`, or None if it is malformed, which is as harmless as a lost message."""
        with suppress(cbor.CBORError):
            match cbor.decode_untrusted(data):
                case [int(acquisition), int(token), int(term), int(members_version), list(members)]:
                    if all(type(name) is str for name in members):
                        return cls(acquisition, token, term, members_version, tuple(members))
        return None
