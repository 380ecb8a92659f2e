"""The options of a transaction: as the application gives them, and in their validated form."""

from __future__ import annotations

from typing import Literal, NamedTuple, TypedDict

from coordlib.api.base import Node
from coordlib.config.model import TRANSACTION_TIMEOUT_MS_MAX, milliseconds
from coordlib.errors import UsageError

__all__ = ["Options", "Propagation", "TransactionOptions"]

Propagation = Literal["join", "requires_new"]
"""The values of the option `propagation`. See `TransactionOptions`."""


class TransactionOptions(TypedDict, total=False):
    """
    The options of `Cluster.transaction` and `Cluster.transactional`.

    Attributes:
        timeout: The number of seconds after which an undecided transaction is aborted, at most 600. The default is the
            setting `transaction_timeout`, or 5. For a decorated function it covers all runs.
        read_only: If True, writes to maps, counters and streams raise `UsageError`. If a database, a service or a
            callee has written, the commit rolls everything back and raises `UsageError`. PostgreSQL counts a row lock
            as a write. Locks, leases, ids, outcome hooks and independent work are not restricted.
        propagation: What to do inside another transaction: "join" it, which is the default, or begin an independent one
            ("requires_new"). A block that joins has the outer transaction's `timeout` and `read_only`, not its own.
    """

    timeout: float
    read_only: bool
    propagation: Propagation


class Options(NamedTuple):
    """The validated form of `TransactionOptions`."""

    timeout_ms: int
    is_read_only: bool
    requires_new: bool
    spent_ms: int = 0  # the part of the timeout that earlier runs of a `@transactional` function have used

    @classmethod
    def of(
        cls, node: Node, /, timeout: object = ..., read_only: bool = False, propagation: str = "join", **unknown: object
    ) -> Options:
        """Validate the application's options. Raise `UsageError` if one is unknown or has an invalid value."""
        if unknown:
            raise UsageError(
                f"a transaction has no option {min(unknown)!r}; its options are timeout, read_only and propagation"
            )
        if propagation not in ("join", "requires_new"):
            raise UsageError(f"propagation must be 'join' or 'requires_new'; got {propagation!r}")
        timeout_ms = node.transaction_timeout_ms
        if timeout is not ...:  # `...` means that the option was not given
            timeout_ms = milliseconds(timeout, "timeout", high=TRANSACTION_TIMEOUT_MS_MAX)
        return cls(timeout_ms, bool(read_only), propagation == "requires_new")
