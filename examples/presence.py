"""Who is online? Two chat servers go on while they cannot reach each other, and agree afterwards.

    python examples/presence.py

Presence is an *eventual* map: each server reads and writes its own copy, and needs nobody for that. The rooms are sets.
If two servers change the same room at the same time, everybody who came is in it. The network is simulated: it is cut
for half a minute.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

import coordlib
import coordlib.types
from coordlib.testing import Simulation


class Chat:
    def __init__(self, cluster: coordlib.Cluster) -> None:
        self.online: coordlib.types.EventualMap[str, str] = cluster.map("online", consistency="eventual")
        self.rooms: coordlib.types.EventualMap[str, list[str]] = cluster.map(
            "rooms", consistency="eventual", resolve="set"
        )

    def hear_from(self, user: str) -> None:
        """Call this for every sign of life. After 15 seconds without one, the user is offline everywhere."""
        self.online.put(user, "online", ttl=15)


def serve(cluster: coordlib.Cluster, users: Iterable[str], seen: dict[str, str]) -> None:
    """The chat server of some users, who stay online. Each enters the room after ten seconds more than the one before."""
    name, chat = cluster.stats()["node"], Chat(cluster)
    arrivals = dict(enumerate(users, start=1))
    for second in range(1000):
        for number, user in arrivals.items():
            if second == 10 * number:
                chat.rooms.add("lobby", user)
            if second >= 10 * number:
                chat.hear_from(user)
        seen[name] = (
            f"online: {', '.join(chat.online)}; in the lobby: {', '.join(sorted(chat.rooms.get('lobby', [])))}"
        )
        time.sleep(1)


def main() -> None:
    seen: dict[str, str] = {}
    with Simulation(seed=1, members=2) as network:

        def run(seconds: int, title: str) -> None:
            network.run(seconds=seconds)
            print(title, *(f"  {name}: {status}" for name, status in sorted(seen.items())), sep="\n")

        network.start("n1", serve, ["ada", "alan"], seen)
        network.start("n2", serve, ["grace", "linus"], seen)
        run(15, "Connected.")
        network.cut("n1", "n2")
        run(30, "The network has been cut for half a minute.")
        network.heal()
        run(5, "Connected again.")


if __name__ == "__main__":
    main()
