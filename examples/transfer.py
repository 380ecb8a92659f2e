"""
A short tour of transactions: an order takes goods, takes money and writes to a replicated map, or does none of these.

This example runs in one process. In production, the two services would be separate applications in the same cluster,
each with its own journal, and `place` would stay the same. A comment at the end of this file shows how to use
databases.
"""

from typing import Any

import coordlib


class Shelf:
    """
    A service that keeps its stock in memory.

    A service with a database enlists the database instead, and does not need `prepare`, `restore`, `commit` or `abort`.
    See docs/guide/databases.md.
    """

    def __init__(self, cluster: coordlib.Cluster, pieces: int) -> None:
        self.cluster = cluster
        self.pieces = pieces
        self.reserved = 0

    def take(self, count: int) -> int:
        """Request `count` pieces, and return the number available. They are not taken until the transaction commits."""
        with self.cluster.transaction() as tx:  # joins the caller's transaction
            tx.notes["wanted"] = tx.notes.get("wanted", 0) + count
        return self.pieces - self.reserved

    def prepare(self, tx: Any) -> bytes | None:
        """
        Reserve the pieces, or raise to vote no.

        The returned bytes are written to the journal before the yes vote.
        """
        wanted: int = tx.notes.get("wanted", 0)
        if self.pieces - self.reserved < wanted:
            raise ValueError(f"only {self.pieces - self.reserved} left")
        self.reserved += wanted
        return str(wanted).encode()

    def restore(self, redo: bytes) -> None:
        """
        Restore a reservation after a restart.

        This is called for each prepared transaction whose outcome is unknown.
        """
        self.reserved += int(redo)

    def commit(self, redo: bytes) -> None:
        self.reserved -= int(redo)
        self.pieces -= int(redo)

    def abort(self, redo: bytes) -> None:
        self.reserved -= int(redo)


def main() -> None:
    with coordlib.local() as cluster:
        goods, money = Shelf(cluster, 5), Shelf(cluster, 100)
        cluster.participant("inventory")(goods)
        cluster.participant("billing")(money)
        cluster.host_services()

        inventory, billing = cluster.service("inventory"), cluster.service("billing")
        orders = cluster.map("orders")

        # The function is retried after a conflict with another transaction, until its timeout expires.
        @cluster.transactional(timeout=5)
        def place(order: str, pieces: int, price: int) -> None:
            inventory.take(pieces)
            billing.take(pieces * price)
            orders[order] = {"pieces": pieces, "price": price}
            orders["count"] = orders.get("count", 0) + 1

        def show(moment: str) -> None:
            print(
                f"{moment}: {goods.pieces} pieces, {money.pieces} of money, {orders.get('count', 0)} orders,"
                f" {goods.reserved + money.reserved} reserved"
            )

        show("before")
        place("o-1", pieces=2, price=20)
        show("after o-1")

        # There is not enough money. The goods were already reserved, and are released.
        try:
            place("o-2", pieces=3, price=50)
        except coordlib.TransactionAborted as error:
            print(f"o-2 was refused ({error.reason})")
        show("after o-2")

        # An exception in the block aborts the transaction before anything is prepared.
        try:
            with cluster.transaction():
                place("o-3", pieces=1, price=1)  # joins the outer transaction
                raise RuntimeError("the customer has left")
        except RuntimeError as left:
            print(f"o-3: {left}")
        show("after o-3")

        # Databases work in the same way. Register each once in every process that uses it:
        #
        #     ledger = cluster.resource(PostgreSQL("ledger", "dbname=shop"))     # from coordlib.databases
        #     with cluster.transaction() as tx:
        #         tx.enlist(ledger).execute("insert into ledger values (%s)", (order,))
        #         inventory.take(1)


if __name__ == "__main__":
    main()
