"""The program in clients.yaml. Its replicas take turns under a lock until they receive SIGTERM."""

import signal
import time

import coordlib


def main() -> None:
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with coordlib.Cluster.from_env() as cluster:  # a client, because of COORDLIB_MODE
        while not signals:
            with cluster.lock("turns") as grant:
                print(cluster.counter("turns").add(guard=grant), flush=True)
            time.sleep(0.2)


if __name__ == "__main__":
    main()
