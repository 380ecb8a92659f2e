"""Faults of a network. `netns` and `proxy` implement them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol, TypeAlias

__all__ = ["Link", "Network", "Seen", "links_between"]

Link: TypeAlias = tuple[str, str]
"""(source, target): one direction between two processes, by name."""


class Seen(NamedTuple):
    """The observed effect of a fault: a number, and its unit. 0 means that the fault had no effect."""

    number: int
    unit: str


class Network(Protocol):
    """
    The network between the processes of a run.

    `cut`, `hold`, `slow` and `reset` begin a fault and return at once. `heal` ends it. There is one fault at a time.
    """

    async def open(self) -> None:
        """Create the network."""

    async def close(self) -> None:
        """Remove the network, also after a failed `open`."""

    def endpoints(self, seen_from: str) -> dict[str, str]:
        """Return all members' endpoints for one process. A member's own endpoint is the address on which it listens."""

    def prefix(self, name: str) -> Sequence[str]:
        """Return a command that runs a program in this process's part of the network."""

    async def cut(self, links: Iterable[Link]) -> None:
        """Let nothing pass in these directions. Data sent meanwhile is lost, or TCP sends it again later."""

    async def reset(self, links: Iterable[Link]) -> None:
        """Reset all connections with one of these directions, on both sides."""

    async def hold(self, names: Iterable[str]) -> None:
        """Hold all data that these processes send. `heal` delivers it at once, in order."""

    async def slow(self, names: Iterable[str], rate_bits_per_second: int) -> None:
        """Limit the rate at which these processes send."""

    async def heal(self) -> Seen:
        """End the current fault. Return its observed effect."""


def links_between(left: Iterable[str], right: Iterable[str]) -> set[Link]:
    """Return both directions between each process on the left and each on the right."""
    pairs = {(a, b) for a in left for b in right if a != b}
    return pairs | {(b, a) for a, b in pairs}
