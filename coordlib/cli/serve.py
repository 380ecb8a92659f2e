"""`coordlib serve`: run a member without an application."""

from __future__ import annotations

import argparse
import logging
import signal
import sys
import time
from contextlib import ExitStack
from types import FrameType
from typing import cast

from coordlib import fork
from coordlib.api.cluster import Cluster
from coordlib.cli.settings import member_arguments
from coordlib.errors import ConfigError
from coordlib.node.driver import Driver

__all__ = ["run"]

POLL_SECONDS = 0.5
START_SECONDS = 86_400.0
"""Members that give up are restarted at ever longer intervals, and may never run at the same time. So this one waits."""


class _StopRequested(BaseException):
    """SIGTERM or SIGINT has arrived."""


def _request_stop(_signal: int, _frame: FrameType | None) -> None:
    raise _StopRequested


def run(arguments: argparse.Namespace) -> int:
    """Return 0 after a signal. Raise if the node stops by itself."""
    logging.basicConfig(
        level=logging.INFO if arguments.verbose else logging.WARNING,
        format="%(asctime)s %(levelname)s %(message)s",
    )
    values = member_arguments(arguments)
    values.setdefault("start_timeout", START_SECONDS)
    if arguments.http_writable and arguments.http is None:
        raise ConfigError("--http-writable needs --http, for example --http :7480")
    cluster = Cluster(**values)
    servers = ExitStack()
    signals = (signal.SIGTERM, signal.SIGINT)
    previous = {number: signal.signal(number, _request_stop) for number in signals}
    try:
        try:
            if arguments.http is not None:  # first: the probes must answer while the member waits for others
                with fork.importing_extra("http"):
                    from coordlib.cli.http import serving

                application = cluster.asgi(read_only=not arguments.http_writable)
                url = servers.enter_context(serving(application, arguments.http))
                print(f"coordlib: probes, metrics and the status page are at {url}", flush=True)
            cluster.start()
            drivers = [cast(Driver, shard.driver) for shard in cluster._node.shards]
            stats = cluster.stats()
            node = stats["node"] if values.get("log") else values["node"]
            endpoint = values.get("members", {}).get(node) or stats["members"][node]["endpoint"]
            print(
                f"coordlib: {node} serves cluster {values['name']!r} at {endpoint}; "
                f"{stats.get('leader') or 'no member'} leads term {stats.get('term', 0)}",
                flush=True,
            )
            while all(driver.is_running for driver in drivers):
                time.sleep(POLL_SECONDS)
            for driver in drivers:
                if driver.fatal is not None:
                    raise driver.fatal
            return 1
        except _StopRequested:
            # A second signal ends the process at once.
            for number in signals:
                signal.signal(number, signal.SIG_DFL)
            print("coordlib: stopping", file=sys.stderr)
            return 0
        finally:
            cluster.close()
            servers.close()
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
