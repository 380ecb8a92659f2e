"""Start PostgreSQL, Redis and the shop's programs, place two orders, and run until Ctrl-C. All data is temporary."""

import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx

from coordlib.testing.databases import ServerMissing

from .programs import Broker, celery_worker, create_databases, database_server, running


def main() -> None:
    with database_server() as server, Broker() as broker, TemporaryDirectory(prefix="shop-") as directory:
        create_databases(server, {"apple": 100})
        variables = {"CELERY_BROKER_URL": broker.url}
        with celery_worker(server, broker), running(server, Path(directory), variables=variables) as programs:
            url = programs["orders"].url
            for quantity in (2, 200):
                order = {"customer": "ada", "sku": "apple", "quantity": quantity}
                response = httpx.post(f"{url}/orders", json=order, timeout=30, trust_env=False)
                print(f"{quantity} apples: {response.status_code} {response.text}")
            print(f"Look at the orders: psql '{server.dsn('orders')}' -c 'TABLE orders' -c 'TABLE parcels'")
            print(f"Place more of them: {url}/docs. Press Ctrl-C to stop the shop.", flush=True)
            while True:
                time.sleep(1)  # signal.pause() would miss a signal that arrives just before it


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with suppress(KeyboardInterrupt):
            main()
    except ServerMissing as error:
        sys.exit(str(error))
