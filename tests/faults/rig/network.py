"""The interface for network faults, which `netns` and `proxy` implement."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol, TypeAlias

__all__ = ["AffectedTraffic", "Link", "Network", "links_between"]

Link: TypeAlias = tuple[str, str]
"""One direction of traffic between two processes, as a pair of names: (source, target)."""


class AffectedTraffic(NamedTuple):
    """The amount of traffic that a network fault affected. Zero means that the fault had no effect."""

    number: int
    unit: str


class Network(Protocol):
    """
    The network between the processes of a run.

    `cut`, `hold`, `slow` and `reset` start a fault and return immediately, and `heal` ends it. Only one fault can be
    active at a time.
    """

    async def open(self) -> None:
        """Create the network."""

    async def close(self) -> None:
        """Tear down the network. This is safe even if `open` failed."""

    def endpoints(self, seen_from: str) -> dict[str, str]:
        """
        Return the address that host `seen_from` uses to reach each member.

        If that host is itself a member, its own entry is the address on which it listens.
        """

    def prefix(self, name: str) -> Sequence[str]:
        """Return the command prefix that runs a program on the network of host `name`."""

    async def cut(self, links: Iterable[Link]) -> None:
        """Block all traffic on `links`. Data sent in the meantime is either lost or retransmitted later by TCP."""

    async def reset(self, links: Iterable[Link]) -> None:
        """Reset both ends of every connection that uses one of `links`."""

    async def hold(self, names: Iterable[str]) -> None:
        """Hold back all data that the named processes send. `heal` then delivers the data in one burst, in order."""

    async def slow(self, names: Iterable[str], rate_bits_per_second: int) -> None:
        """Limit the rate at which these processes send."""

    async def heal(self) -> AffectedTraffic:
        """End the current fault. Return its observed effect."""


def links_between(left: Iterable[str], right: Iterable[str]) -> set[Link]:
    """Return the links in both directions between every process in `left` and every process in `right`."""
    pairs = {(a, b) for a in left for b in right if a != b}
    return pairs | {(b, a) for a, b in pairs}
