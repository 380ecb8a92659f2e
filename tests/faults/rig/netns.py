"""
A network in which each host has its own namespace, and all are connected by a bridge.

nftables rules drop packets and reset connections, and a token bucket filter (tbf) holds or slows traffic. All
addresses, rules and devices are confined to the run's namespaces. This requires root, ip, tc and nft.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterable, Sequence
from typing import Final

from tests.faults.rig.network import AffectedTraffic, Link
from tests.faults.rig.workspace import command

__all__ = ["NamespaceNetwork"]

PORT: Final = 7400
_TABLE: Final = "coordlib_nemesis"
# 2 kbit/s lets a few packets through at first. With a lower rate tbf would drop full-sized packets.
_HOLD: Final = ("rate", "2kbit", "burst", "4kb", "limit", "20mb")
_RELEASE: Final = ("rate", "1gbit", "burst", "1mb", "limit", "20mb")
_RELEASE_SECONDS: Final = 0.3


class NamespaceNetwork:
    """An implementation of `Network` that uses Linux network namespaces."""

    def __init__(self, tag: str, members: Sequence[str], clients: Sequence[str]) -> None:
        self._names = [*members, *clients]
        self._members = list(members)
        self._tag = tag
        self._address = {name: f"10.77.0.{number}" for number, name in enumerate(self._names, start=1)}
        self._cut: set[str] = set()  # hosts that have an nftables rule
        self._queued: set[str] = set()  # hosts that have a tbf queue
        self._unit = ""

    def _namespace(self, name: str) -> str:
        return f"{self._tag}-{name}"

    async def open(self) -> None:
        hub = self._namespace("hub")
        await command("ip", "netns", "add", hub)
        await command("ip", "-n", hub, "link", "add", "bridge", "type", "bridge")
        await command("ip", "-n", hub, "link", "set", "bridge", "up")
        for number, name in enumerate(self._names):
            namespace, port = self._namespace(name), f"port{number}"
            await command("ip", "netns", "add", namespace)
            peer = ("peer", "name", "eth0", "netns", namespace)
            await command("ip", "-n", hub, "link", "add", port, "type", "veth", *peer)
            await command("ip", "-n", hub, "link", "set", port, "master", "bridge", "up")
            await command("ip", "-n", namespace, "addr", "add", f"{self._address[name]}/24", "dev", "eth0")
            await command("ip", "-n", namespace, "link", "set", "lo", "up")
            await command("ip", "-n", namespace, "link", "set", "eth0", "up")

    async def close(self) -> None:
        for name in (*self._names, "hub"):
            await command("ip", "netns", "del", self._namespace(name), is_checked=False)

    def endpoints(self, seen_from: str) -> dict[str, str]:
        return {name: f"tcp://{self._address[name]}:{PORT}" for name in self._members}

    def address(self, name: str) -> str:
        return self._address[name]

    async def move(self, name: str) -> None:
        """
        Give a host a new address, as happens when a pod is replaced.

        Packets sent to the old address get no response, not even a reset.
        """
        number = 1 + max(int(address.rpartition(".")[2]) for address in self._address.values())
        self._address[name] = f"10.77.0.{number}"
        await command("ip", "-n", self._namespace(name), "addr", "flush", "dev", "eth0")
        await command("ip", "-n", self._namespace(name), "addr", "add", f"{self._address[name]}/24", "dev", "eth0")

    async def publish(self, name: str, port: int) -> None:
        """
        Forward `port` to a member, as `docker run --publish` does.

        The port is reachable from other namespaces, but not from the member's own.
        """
        rule = f"tcp dport {port} dnat to {self._address[name]}:{PORT}"
        chain = f"chain ports {{\ntype nat hook prerouting priority -100;\n{rule}\n}}"
        await self._nft(name, f"table ip published {{\n{chain}\n}}\n")

    def prefix(self, name: str) -> Sequence[str]:
        # `ip netns exec` would also copy the mounts, and keep a filesystem busy.
        return ("nsenter", f"--net=/run/netns/{self._namespace(name)}")

    async def _nft(self, name: str, text: str) -> str:
        return await command(*self.prefix(name), "nft", "-f", "-", stdin=text)

    async def _rules(self, links: Iterable[Link], verdict: str) -> None:
        into: dict[str, list[str]] = {}
        for source, target in sorted(links):
            into.setdefault(target, []).append(self._address[source])
        self._cut = set(into)
        tables = []
        for target, sources in into.items():
            rules = "\n".join(f"ip saddr {source} counter {verdict}" for source in sources)
            chain = f"chain input {{\ntype filter hook input priority 0; policy accept;\n{rules}\n}}"
            tables.append(self._nft(target, f"table inet {_TABLE} {{\n{chain}\n}}\n"))
        await asyncio.gather(*tables)

    async def cut(self, links: Iterable[Link]) -> None:
        self._unit = "packets dropped"
        await self._rules(links, "drop")

    async def reset(self, links: Iterable[Link]) -> None:
        self._unit = "packets answered by a reset"
        both = {link for one in links for link in (one, one[::-1])}
        await self._rules(both, "meta l4proto tcp reject with tcp reset")

    async def hold(self, names: Iterable[str]) -> None:
        self._unit = "packets held"
        await self._queue(set(names), _HOLD)

    async def slow(self, names: Iterable[str], rate_bits_per_second: int) -> None:
        self._unit = "packets delayed"
        shape = ("rate", f"{rate_bits_per_second}bit", "burst", "4kb", "limit", "20mb")
        await self._queue(set(names), shape)

    async def _queue(self, names: set[str], shape: Sequence[str]) -> None:
        self._queued = names
        await asyncio.gather(*(self._tc(name, "replace", shape) for name in sorted(names)))

    async def _tc(self, name: str, verb: str, shape: Sequence[str]) -> str:
        return await command(
            *self.prefix(name), "tc", "qdisc", verb, "dev", "eth0", "root", *(["tbf", *shape] if shape else [])
        )

    async def _queue_stats(self, name: str) -> dict[str, int]:
        text = await command(*self.prefix(name), "tc", "-s", "-j", "qdisc", "show", "dev", "eth0")
        stats: dict[str, int] = json.loads(text)[0]
        return stats

    async def heal(self) -> AffectedTraffic:
        count = 0
        for name in sorted(self._cut):
            listed = await command(*self.prefix(name), "nft", "list", "table", "inet", _TABLE)
            count += sum(int(packets) for packets in re.findall(r"counter packets (\d+)", listed))
            await command(*self.prefix(name), "nft", "delete", "table", "inet", _TABLE)
        self._cut = set()
        queued, self._queued = sorted(self._queued), set()
        for name in queued:
            stats = await self._queue_stats(name)
            count += stats["qlen"] if self._unit == "packets held" else stats["overlimits"]
            await self._tc(name, "change", _RELEASE)
        if queued:
            # Let the queues drain first, because deleting a queue drops its packets.
            await asyncio.sleep(_RELEASE_SECONDS)
            for name in queued:
                await self._tc(name, "del", ())
        return AffectedTraffic(count, self._unit)
