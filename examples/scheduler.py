"""
A scheduler that runs in three processes, using an election, a semaphore and `once_per`.

The leader puts jobs into a map and sends the daily report. All processes work on the jobs, but at most two at a time.
The first leader is killed halfway through. Its successor creates the remaining jobs, and does not send the report
again.

Set COORDLIB_ENDPOINTS, COORDLIB_CLUSTER and COORDLIB_SECRET to point to your cluster.
"""

import multiprocessing
import os
import signal
import threading
import time
import uuid

import coordlib

JOBS = 8


def say(text: str) -> None:
    print(text + "\n", end="", flush=True)  # one write, so that the lines of the processes do not mix


def plan(cluster: coordlib.Cluster, run: str) -> None:
    """Wait until this process is elected leader, and then create the jobs that are still missing."""
    jobs = cluster.map(f"{run}/jobs")
    with cluster.election(f"{run}/planner") as grant:
        if cluster.once_per(f"{run}/report", seconds=86400):
            say("the daily report is sent")
        for number in range(len(jobs), JOBS):
            jobs.put(number, "due", guard=grant)  # refused if another process has become the leader
            if number == JOBS // 2:
                say("the leader is killed")
                os.kill(os.getpid(), signal.SIGKILL)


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
        worker = threading.Thread(target=work, args=(cluster, run))
        worker.start()
        plan(cluster, run)
        worker.join()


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
