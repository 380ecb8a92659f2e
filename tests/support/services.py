"""A minimal service, and a helper that imitates a remote call within a transaction."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import coordlib


class Shelf:
    """
    A minimal service whose two-phase commit methods do nothing.

    A process needs a journal to host this service, as it does for any service that supports two-phase commit.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def name(self) -> str:
        return self._name

    def prepare(self, transaction: object) -> bytes:
        return b""

    def restore(self, reserved: bytes) -> None: ...
    def commit(self, reserved: bytes) -> None: ...
    def abort(self, reserved: bytes) -> None: ...


def call(cluster: coordlib.Cluster, handler: Callable[[Any], object]) -> None:
    """Run `handler` as if it were a remote service that joins the current transaction and then votes on its outcome."""
    with cluster.export_transaction("call") as exported:
        tx = cluster.join_transaction(exported.header, "call")
        with contextlib.suppress(coordlib.CoordError), tx:
            handler(tx)
        exported.receive(tx.vote)
