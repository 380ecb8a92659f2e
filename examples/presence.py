"""
Two chat servers track who is online. They keep working while they cannot reach each other, and converge afterwards.

    python examples/presence.py

Presence is an *eventual* map, so each server reads and writes its own copy without contacting the other. Rooms are
sets: if both servers change a room at the same time, it ends up with every user who joined on either side. The network
is simulated, and is cut for half a minute.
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
        """
        Mark `user` as online.

        Unless this is called again within 15 seconds, the user goes offline on all servers.
        """
        self.online.put(user, "online", ttl=15)


def serve(cluster: coordlib.Cluster, users: Iterable[str], seen: dict[str, str]) -> None:
    """Run a chat server for `users`, who enter the lobby at ten-second intervals and then stay online."""
    name = cluster.stats()["node"]
    chat = Chat(cluster)
    arrivals = dict(enumerate(users, start=1))
    for second in range(1000):
        for number, user in arrivals.items():
            if second == 10 * number:
                chat.rooms.add("lobby", user)
            if second >= 10 * number:
                chat.hear_from(user)
        seen[name] = f"online: {', '.join(chat.online)}; in the lobby: {', '.join(sorted(chat.rooms.get('lobby', [])))}"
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
