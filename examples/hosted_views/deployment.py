"""Run the store and its caller in one process, with a temporary PostgreSQL server."""

from collections.abc import Iterator
from contextlib import contextmanager

import httpx
from django.conf import settings
from django.core import mail
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connections

import coordlib
from coordlib.testing.databases import PostgreSQLServer

from .hosting import HostedViews, ServiceTransport

STORE = "http://store"
ENDPOINTS = ["POST /orders", "GET /orders/[0-9]+", "POST /orders/[0-9]+/lines"]


@contextmanager
def running_store() -> Iterator[tuple[coordlib.Cluster, httpx.Client]]:
    """Yield the cluster and a client of the store. Django's settings are global, so a process can do this only once."""
    with PostgreSQLServer() as server, coordlib.local(transaction_timeout=30) as cluster:
        database = {"NAME": "postgres", "USER": "coordlib", "HOST": str(server.directory)}
        settings.configure(
            INSTALLED_APPS=[f"{__package__}.store"],
            ROOT_URLCONF=f"{__package__}.store.views",
            ALLOWED_HOSTS=["store"],
            DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
            MAILERS={"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}},
            MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"],  # registers the database
            COORDLIB_HANDLE=cluster,
            COORDLIB_PATHS=[],  # nothing joins over HTTP
            COORDLIB_DATABASES={"default": {"name": "store"}},
        )
        application = get_wsgi_application()
        call_command("migrate", run_syncdb=True, verbosity=0)
        mail.outbox = []

        # The store does this in each of its workers.
        cluster.participant("store")(HostedViews(cluster, application, ENDPOINTS))
        cluster.host_services()

        # A real caller leaves out `transport`, which stands in for the store's web server here.
        transport = ServiceTransport(cluster, "store", STORE, transport=httpx.WSGITransport(application))
        try:
            with httpx.Client(base_url=STORE, transport=transport) as client:
                yield cluster, client
        finally:
            connections.close_all()


def place_order(client: httpx.Client, quantity: int) -> int:
    """Create an order and add a line to it, which takes two writing requests. Return the order's id."""
    order_id: int = client.post("/orders", json={"customer": "ada@example.com"}).raise_for_status().json()["id"]
    client.post(f"/orders/{order_id}/lines", json={"sku": "apple", "quantity": quantity}).raise_for_status()
    return order_id
