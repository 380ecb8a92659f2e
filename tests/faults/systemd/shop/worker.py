"""
A worker that holds one lock for as long as it runs, and writes under its guard twice a second.

After SIGTERM, it drains until the file `finish` exists, and then writes once more. It handles no errors, so it crashes
if the lock is lost or a write fails.
"""

import signal
import time
from pathlib import Path

import coordlib

cluster = coordlib.Cluster.from_env()
signal.signal(signal.SIGTERM, lambda *_: cluster.close(wait=False))

with cluster.lock("worker") as grant:
    writes = cluster.counter("writes")
    print("worker: holding", flush=True)
    while not grant.should_stop:
        print("worker: wrote", writes.add(guard=grant), flush=True)
        grant.sleep(0.5)
    print("worker: draining", flush=True)
    while not Path("finish").exists():
        time.sleep(0.1)
    writes.add(guard=grant)
print("worker: finished", flush=True)
