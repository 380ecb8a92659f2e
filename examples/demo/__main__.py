"""
Place orders across two services, kill a host with kill -9, and check that the books balance.

The exit code is 0 if the books balance, 1 if they do not, 2 if the demo could not run, and 130 if it was interrupted.
"""

import argparse
import logging
import signal
import sys
from types import FrameType

from coordlib import CoordError
from examples.demo.processes import DemoFailed, Deployment
from examples.demo.story import SCENES, Story

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def interrupt(_number: int, _frame: FrameType | None) -> None:
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)  # a second signal must not interrupt the clean-up
    raise KeyboardInterrupt


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.demo", description=__doc__)
    add = parser.add_argument
    add("--scenes", nargs="+", choices=SCENES, default=["leader"], help="the failures to simulate; default: leader")
    add("--db", choices=["postgres", "mysql", "mariadb"], default="", help="keep the books in temporary servers")
    add("--log", choices=["etcd"], help="keep the log in three temporary etcd servers")
    add("--shards", type=int, choices=range(1, 9), default=1, metavar="N", help="1 to 8; default: 1")
    arguments = parser.parse_args()
    if arguments.log and (arguments.shards > 1 or "disk" in arguments.scenes):
        parser.error("with the log in etcd, there are no shards and no disks")
    logging.getLogger("coordlib").addHandler(logging.NullHandler())  # the story reports each failure itself
    for number in SIGNALS:
        signal.signal(number, interrupt)
    try:
        with Deployment() as deployment:
            is_balanced = Story(deployment).tell(
                arguments.scenes, arguments.db, has_etcd=bool(arguments.log), shards=arguments.shards
            )
    except (DemoFailed, CoordError, OSError) as error:
        print(f"demo: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("demo: interrupted", file=sys.stderr)
        return 130
    return 0 if is_balanced else 1


if __name__ == "__main__":
    sys.exit(main())
