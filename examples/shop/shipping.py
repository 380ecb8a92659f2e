"""Shipping: a Celery task that gives an order its parcel. As a program, the relay that sends it for each order."""

import signal

import psycopg
from celery import Celery

from coordlib import Cluster, Event

app = Celery("shop")  # CELERY_BROKER_URL names the broker
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    broker_transport_options={"visibility_timeout": 60, "socket_timeout": 10, "socket_connect_timeout": 10},
)
RETRIES = {
    "autoretry_for": [psycopg.OperationalError],
    "retry_backoff": 1,
    "retry_backoff_max": 10,
    "max_retries": None,
}


@app.task(name="ship", **RETRIES)  # type: ignore[untyped-decorator]  # Celery has no type hints
def ship(order: int) -> None:
    with psycopg.connect(dbname="orders") as connection:
        # An order can have only one parcel, so a repeat does nothing.
        connection.execute("INSERT INTO parcels (order_id) VALUES (%s) ON CONFLICT DO NOTHING", [order])


def reserved(event: Event) -> None:
    ship.delay(event.data["order"])


HANDLERS = {"Reserved": reserved}

if __name__ == "__main__":
    with Cluster.from_env() as cluster:
        relay = cluster.consumer_group("shipping", HANDLERS)
        signal.signal(signal.SIGTERM, lambda *_: relay.close())
        relay.run()
