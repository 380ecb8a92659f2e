"""
The shop that runs on each host. It starts the host's member of the cluster, and places orders.

Each input line is an order of the form `CUSTOMER ITEM COUNT`. The shop prints the order's id, followed by its outcome.
If the line ends with the word `pause`, the order stops just before its decision until another line arrives.
"""

import sys

import coordlib
from coordlib.databases import Branch, Finish, PreparedBranch, Resource, Vote

PRICES = {"apples": 2, "pears": 3, "plums": 5}
TIMEOUT_SECONDS = 60  # long, to show that recovery does not wait for it


def place(cluster: coordlib.Cluster, order: int, customer: str, item: str, count: int) -> None:
    """Take the goods and the money and record the order, atomically, even if a process dies halfway."""
    price = count * PRICES[item]
    with (
        cluster.lock(f"customer {customer}", timeout=TIMEOUT_SECONDS),
        cluster.lock(f"item {item}", timeout=TIMEOUT_SECONDS),
        cluster.transaction(timeout=TIMEOUT_SECONDS),
    ):
        cluster.service("inventory").withdraw(order, item, count)
        cluster.service("billing").withdraw(order, customer, price)
        cluster.map("orders")[order] = {"inventory": [item, count], "billing": [customer, price]}


class Pause(Resource[None]):
    """A resource that delays its vote, so that the demo can kill a process in the middle of a commit."""

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: object) -> Branch[None]:
        return PauseBranch(self, bqual, None)

    def prepared(self) -> list[PreparedBranch]:
        return []

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        return Finish.ALREADY


class PauseBranch(Branch[None]):
    def prepare(self) -> Vote:
        sys.stdin.readline()
        return Vote.READ_ONLY

    def commit(self) -> None: ...

    def commit_one_phase(self) -> None: ...

    def rollback(self) -> None: ...


def main() -> None:
    with coordlib.Cluster.from_env() as cluster:
        pause = cluster.resource(Pause("pause"))
        print("ready", flush=True)
        for line in sys.stdin:
            customer, item, count, *pauses = line.split()
            order = cluster.ids("orders").mint()
            print(order, flush=True)
            try:
                if pauses:
                    with cluster.transaction(timeout=TIMEOUT_SECONDS) as tx:
                        place(cluster, order, customer, item, int(count))  # joins this transaction
                        tx.enlist(pause)
                else:
                    place(cluster, order, customer, item, int(count))
            except coordlib.DefiniteError as error:
                print("refused", error.args[0].partition("\n")[0], flush=True)
            except coordlib.IndeterminateError:
                print("unknown", flush=True)
            else:
                print("placed", flush=True)


if __name__ == "__main__":
    main()
