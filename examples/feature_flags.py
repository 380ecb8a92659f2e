"""
A feature-flag service that keeps answering when its data centre is cut off.

    python examples/feature_flags.py

Three data centres run the service, each with a member of the cluster. The simulated network cuts off the third data
centre for a minute, during which an administrator changes a flag.

* The flags are a *sequential* map, so a lookup reads the process's own memory and takes about a microsecond. The
  isolated data centre keeps answering. Its answers are stale, but it can report how old they are.
* Changing a flag requires a majority, so flags cannot be changed in the isolated data centre.
* The service counts lookups in an *eventual* map. It keeps counting while it is cut off, and no counts are lost.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

import coordlib
import coordlib.types
from coordlib.testing import Simulation


@dataclass(frozen=True)
class Flag:
    percent: int = 0  # the share of customers that have the feature


class FeatureFlags:
    """The interface to the flags for request handlers. All threads can share one instance."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self._flags: coordlib.types.SequentialMap[str, Flag] = cluster.map(
            "flags", value_type=Flag, consistency="sequential"
        )
        self._questions = cluster.map("questions", consistency="eventual", resolve="counter")

    def is_on(self, name: str, customer: int) -> bool:
        """Look up a flag. It is not part of the caller's transaction, which would abort if the flag changed."""
        with coordlib.independent():
            self._questions.add(name)
            return customer % 100 < self._flags.get(name, Flag()).percent

    def set(self, name: str, percent: int) -> None:
        """Enable a flag for `percent` of the customers. Raises NoQuorum if this data centre is cut off."""
        self._flags[name] = Flag(percent)

    def status(self, name: str) -> str:
        percent = self._flags.get(name, Flag()).percent
        age = self._flags.age() or 0
        return f"on for {percent} %, {age:.0f} s old, {self._questions.get(name, 0)} questions"


def serve(cluster: coordlib.Cluster, seen: dict[str, str]) -> None:
    """Simulate a web service that looks up a flag for one customer every second."""
    name = cluster.stats()["node"]
    flags = FeatureFlags(cluster)
    for customer in range(1000):
        flags.is_on("new-checkout", customer)
        seen[name] = flags.status("new-checkout")
        time.sleep(1)  # simulated, like everything here


def administrate(cluster: coordlib.Cluster) -> None:
    flags = FeatureFlags(cluster)
    flags.set("new-checkout", percent=10)
    time.sleep(30)
    flags.set("new-checkout", percent=50)


def main() -> None:
    seen: dict[str, str] = {}
    with Simulation(seed=1, members=3) as network:

        def run(seconds: int, title: str) -> None:
            network.run(seconds=seconds)
            print(title, *(f"  {name}: {status}" for name, status in sorted(seen.items())), sep="\n")

        for name in ("n1", "n2", "n3"):
            network.start(name, serve, seen)
        network.start("admin", administrate)
        run(20, "All data centres are connected.")
        network.isolate("n3")
        run(60, "n3 has been cut off for a minute, during which the flag was changed.")
        network.heal()
        run(10, "n3 is back.")


if __name__ == "__main__":
    main()
