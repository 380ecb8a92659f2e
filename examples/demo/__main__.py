"""Run three applications, kill some with kill -9, and prove that no guarantee was broken.

Exit codes: 0: all proofs hold. 1: a proof failed. 2: the demo could not run. 130: interrupted.
"""

from __future__ import annotations

import argparse
import logging
import sys

from coordlib.errors import CoordError
from examples.demo import story


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.demo", description=__doc__)
    parser.add_argument("--plain", action="store_true", help="print plain lines, even on a terminal")
    parser.add_argument(
        "--db",
        choices=["postgres", "mariadb"],
        default="",
        help="give the services a database of this kind, started from installed binaries and deleted afterwards; "
        "default: files and a journal",
    )
    parser.add_argument(
        "--sabotage",
        choices=["lock", "ack", "order"],
        default="",
        help="break a guarantee on purpose, so that a proof must fail",
    )
    parser.add_argument(
        "--log",
        choices=["etcd"],
        help="keep the log in three etcd servers, started from the installed program",
    )
    parser.add_argument("--shards", metavar="N", type=int, default=1, help="run so many shards; default: 1")
    parser.add_argument("--seconds", type=float, default=12.0, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if not 0.5 <= arguments.seconds <= 3600:
        parser.error(f"--seconds must be 0.5 to 3600, not {arguments.seconds:g}")
    if not 1 <= arguments.shards <= (1 if arguments.log else 8):
        parser.error("--shards must be 1 to 8, and 1 with --log")
    logging.getLogger("coordlib").addHandler(logging.NullHandler())  # the demo prints all problems itself
    try:
        return story.run(
            seconds=arguments.seconds,
            has_etcd=bool(arguments.log),
            is_plain=arguments.plain,
            sabotage=arguments.sabotage,
            database=arguments.db,
            shards=arguments.shards,
        )
    except (CoordError, OSError) as error:
        print(f"demo: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("demo: interrupted", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main())
