"""
A scheduler that runs in three processes, using an election, a semaphore and `once_per`.

The leader puts jobs into a map and sends the daily report. All processes work on the jobs, but at most two at a time.
The first leader is killed halfway through. Its successor creates the remaining jobs, and does not send the report
again. A leader that survives an error, or the loss of its leadership, campaigns again.

Set COORDLIB_ENDPOINTS, COORDLIB_CLUSTER and COORDLIB_SECRET to point to your cluster.
"""

import logging
import multiprocessing
import os
import signal
import threading
import time
import uuid
from collections.abc import Callable

import coordlib

JOBS = 8
PAUSE_SECONDS = 1

log = logging.getLogger(__name__)


def say(text: str) -> None:
    print(text + "\n", end="", flush=True)  # one write, so that the lines of the processes do not mix


def keep_trying(task: Callable[[], None]) -> None:
    """Call `task` until it returns or the cluster object closes."""
    while True:
        try:
            task()
            return
        except coordlib.ClusterClosed:
            return
        except Exception:  # including `LockLost`, which an election's block raises if the leadership was lost
            log.exception("trying again after an error")
            time.sleep(PAUSE_SECONDS)  # so that an error that persists does not make this loop spin


def plan(cluster: coordlib.Cluster, run: str) -> None:
    """Campaign, create the jobs that are still missing, and remain the leader until this process stops."""
    jobs = cluster.map(f"{run}/jobs")
    with cluster.election(f"{run}/planner") as grant:
        if cluster.once_per(f"{run}/report", seconds=86400):
            say("the daily report is sent")
        for number in range(len(jobs), JOBS):
            jobs.put(number, "due", guard=grant)  # refused if another process has become the leader
            if number == JOBS // 2:
                say("the leader is killed")
                os.kill(os.getpid(), signal.SIGKILL)
        while not grant.should_stop:
            grant.sleep(60)  # a real scheduler would create the next jobs in this loop


def work(cluster: coordlib.Cluster, run: str) -> None:
    """Run every job that is not locked, and then wait for the remaining jobs in case their worker dies."""
    jobs = cluster.map(f"{run}/jobs")
    for is_waiting in (False, True):
        for number in range(JOBS):
            jobs.wait_for(number)
            try:
                with cluster.lock(f"{run}/job-{number}", timeout=None if is_waiting else 0) as grant:
                    if jobs[number] == "due":
                        with cluster.semaphore(f"{run}/database", 2):
                            time.sleep(0.05)  # the work
                        jobs.put(number, "done", guard=grant)
            except coordlib.LockTimeout:
                continue


def serve(run: str) -> None:
    with coordlib.connect(session_ttl=3) as cluster:
        planner = threading.Thread(target=keep_trying, args=(lambda: plan(cluster, run),))
        planner.start()
        keep_trying(lambda: work(cluster, run))
    planner.join()  # closing the cluster object has ended its campaign or its leadership


def main() -> None:
    run = f"scheduler-{uuid.uuid4().hex[:8]}"  # so that this example can run again
    processes = [multiprocessing.Process(target=serve, args=(run,)) for _ in range(3)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    with coordlib.connect() as cluster:
        jobs = cluster.map(f"{run}/jobs")
        say(f"{list(jobs.values()).count('done')} of {JOBS} jobs are done")
        jobs.clear()


if __name__ == "__main__":
    main()
