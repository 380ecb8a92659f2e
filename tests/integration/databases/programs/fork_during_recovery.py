"""
Fork while the recovery thread is importing the PostgreSQL adapter, and check that the child can use the database.

    python fork_during_recovery.py SOCKET_DIRECTORY
"""

import os
import signal
import sys
import threading
import time

import django.conf

import coordlib
from coordlib.databases import Django

CHILD_SECONDS_MAX = 30


class SlowImport:
    """An import hook that delays the import of the adapter, so that the fork falls within it."""

    def __init__(self) -> None:
        self.has_begun = threading.Event()

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        if name == "coordlib.databases.postgresql.resource":
            self.has_begun.set()
            time.sleep(0.2)


def main(host: str) -> None:
    slow_import = SlowImport()
    sys.meta_path.insert(0, slow_import)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "coordlib", "HOST": host}
    django.conf.settings.configure(DATABASES={"default": database}, TIME_ZONE="UTC")
    with coordlib.local() as cluster:
        resource = cluster.resource(Django(is_durable=False))
        slow_import.has_begun.wait()
        if os.fork() == 0:
            signal.alarm(CHILD_SECONDS_MAX)  # kills the child if it deadlocks
            resource.prepared()
            os._exit(0)
        _pid, status = os.wait()
        assert status == 0


if __name__ == "__main__":
    main(*sys.argv[1:])
