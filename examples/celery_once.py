"""
A Celery task that is queued or running at most once at a time, however often it is requested.

    export COORDLIB_LOCAL_DIR=.coordlib CELERY_BROKER_URL=redis://localhost
    celery --app celery_once worker
    python celery_once.py books books films

The process that queues the task acquires a lease, and the worker releases it. A lock would not do, because it is
released when the process that took it exits.
"""

import sys
import time

from celery import Celery

import coordlib

QUEUE_SECONDS = 3600
"""
The time in seconds that a task may wait for a worker.

If its message is lost, new requests are accepted after this time.
"""
RUN_SECONDS = 600
"""The time in seconds that a task may run. If its worker is killed, new requests are accepted after this time."""

app = Celery("celery_once")
cluster = coordlib.Cluster.from_env()


def request_rebuild(index: str) -> None:
    """Request a rebuild once the caller's transaction has committed, or immediately if there is none."""
    # The lease must wait for the commit too, because a rollback would leave it held with no task to release it.
    cluster.on_commit(lambda: queue_rebuild(index))


def queue_rebuild(index: str) -> None:
    """Queue a rebuild, unless one is already queued or running."""
    lease = cluster.lease(f"rebuild-{index}")
    grant = lease.acquire(ttl=QUEUE_SECONDS)
    if grant is None:
        print(index, "is already queued")
        return
    try:
        rebuild.delay(index, grant.key)
    except BaseException:
        lease.release(grant.key)
        raise
    print(index, "was queued")


@app.task(name="rebuild", time_limit=RUN_SECONDS)  # type: ignore[untyped-decorator]
def rebuild(index: str, key: str) -> None:
    lease = cluster.lease(f"rebuild-{index}")
    # This raises if the lease expired in the queue, as another task may have replaced this one.
    lease.extend(key, ttl=RUN_SECONDS)
    try:
        time.sleep(0.1)  # the actual work
        cluster.map("rebuilds").add(index)
    except Exception:
        # Do not use `finally`: when a worker shuts down, the message may return to the queue with the same key.
        lease.release(key)
        raise
    lease.release(key)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        request_rebuild(name)
