"""
The sample of what consumers record about failures and types, and of a deleted stream.

The group holds the stream "order-1" at its first event. It has recorded the types "Placed" and "Paid", and has retired
"Viewed". The projection has skipped the events of the type "Paid".
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tests.support.command_line import Members
from tests.support.programs import until
from tests.support.releases.consumers import catch_up


def record(directory: Path) -> None:
    handled: list[Any] = []

    def send_receipt(event: Any) -> None:
        if event.stream == "order-1":
            raise ConnectionError("the broker is down")
        handled.append(event)

    with Members(["a"], directory).make("a") as cluster:
        cluster.stream("forgotten").append(("Registered", {"name": "ann"}))
        cluster.stream("forgotten").delete()
        for order in ("order-1", "order-2"):
            cluster.stream(order).append([("Placed", {}), ("Paid", {})])
        catch_up(cluster, cluster.projection("totals", {"Placed": lambda event: None}))

        handlers = dict.fromkeys(("Placed", "Paid", "Viewed"), send_receipt)
        with (
            patch.object(logging.getLogger("coordlib"), "disabled", True),  # the failures are intended
            cluster.consumer_group("receipts", handlers, retry_delay=0.001) as group,
        ):
            until(lambda: group.parked() and len(handled) == 2)
        cluster.admin.retire_event_type("receipts", "Viewed")
        cluster.admin.backup(directory / "backup")
