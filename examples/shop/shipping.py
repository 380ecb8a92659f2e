"""The shipping worker: it gives each order a parcel number. Any number of these may run."""

import logging
import time

import psycopg

from coordlib import Cluster, CoordError

cluster = Cluster.from_env()


def ship(connection: psycopg.Connection) -> int:
    """Ship some of the waiting orders, and return how many."""
    waiting = "SELECT id FROM orders WHERE parcel IS NULL LIMIT 500 FOR UPDATE SKIP LOCKED"
    orders = connection.execute(waiting).fetchall()
    for (order,) in orders:
        connection.execute("UPDATE orders SET parcel = %s WHERE id = %s", (cluster.ids().mint(), order))
    return len(orders)


if __name__ == "__main__":
    with cluster:
        while True:
            try:
                with psycopg.connect(dbname="orders") as connection:
                    ship(connection)
            except (psycopg.OperationalError, CoordError) as error:
                logging.warning("shipping waits: %s", error)
            time.sleep(1)
