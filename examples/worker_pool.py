"""
A pool of worker processes that mint ids. Each process connects to the cluster and gets its own worker number.

Ids are unique across all processes. In each generation of workers, one process is killed after minting, and the next
generation gets different worker numbers.

Set COORDLIB_ENDPOINTS, COORDLIB_CLUSTER and COORDLIB_SECRET to point to your cluster.
"""

import multiprocessing
import os
import signal
import sys
from multiprocessing.connection import Connection

import coordlib

GENERATIONS = 2
WORKERS = 4
ORDERS = 10_000


def work(is_killed: bool, results: Connection) -> None:
    with coordlib.connect() as cluster:
        ids = cluster.ids("orders")
        singly = [ids.mint() for _ in range(ORDERS)]
        together = list(ids.mint_many(ORDERS))  # for a bulk insert; takes as long as a few single ids
        results.send((ids.worker, singly + together))
        if is_killed:
            os.kill(os.getpid(), signal.SIGKILL)  # its worker number is free again after ten seconds


def main() -> int:
    fork = multiprocessing.get_context("fork")
    numbers: list[int] = []
    minted: list[int] = []
    for _ in range(GENERATIONS):
        pool = []
        for place in range(WORKERS):
            receiver, sender = fork.Pipe(duplex=False)
            process = fork.Process(target=work, args=(place == 0, sender))
            process.start()
            sender.close()
            pool.append((process, receiver))
        for process, receiver in pool:
            number, block = receiver.recv()
            numbers.append(number)
            minted += block
            process.join()
    double = len(minted) - len(set(minted))
    print(f"{len(numbers)} processes had the worker numbers {', '.join(map(str, numbers))}")
    print(f"{len(minted)} ids, {double} of them minted twice")
    return 1 if double else 0


if __name__ == "__main__":
    sys.exit(main())
