"""
What coordlib measures for metrics and traces, and the interface of the instruments that record it.

The API wraps each operation in `Instruments.measure`, which reports its start and its `Result` to each installed
`Instrument`.

Dashboards rely on the names in `OperationName`, which docs/operate/monitoring.md lists. An operation that has no
name there is not measured.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias, TypeVar

from coordlib.errors import CoordError, LockCancelled, LockTimeout
from coordlib.operations.request import OpGen

__all__ = ["SUCCESS", "Finish", "Instrument", "Instruments", "OperationName", "Result", "ignore_result"]

T = TypeVar("T")

OperationName = Literal[
    "transaction", "transactions.call", "transactions.commit", "transactions.prepare", "transactions.decide",
    "transactions.finish", "transactions.roll_back", "transactions.vote", "transactions.publish",
    "transactions.outcome",
    "services.call",
    "locks.acquire", "locks.wait", "locks.hold", "locks.release", "locks.locked", "locks.info", "locks.contenders",
    "locks.break",
    "ids.mint", "ids.await", "ids.mint_many", "ids.exclude", "ids.inspect",
    "maps.get", "maps.get_many", "maps.get_versioned", "maps.contains", "maps.len", "maps.keys", "maps.items",
    "maps.ttl", "maps.history", "maps.keep_history", "maps.put", "maps.add", "maps.update", "maps.setdefault",
    "maps.compare_and_set", "maps.delete", "maps.pop", "maps.popitem", "maps.clear",
    "watches.revision", "watches.wait_for", "sequential.revision", "sequential.wait_for", "eventual.wait",
    "batches.commit",
    "counters.value", "counters.add", "counters.set",
    "streams.append", "streams.next", "streams.version", "streams.delete", "streams.keep_events",
    "aggregates.load", "aggregates.save", "aggregates.update",
    "consumers.position", "consumers.lag", "consumers.wait", "consumers.parked", "consumers.replay",
    "consumers.discard", "projections.wait",
    "elections.leader", "elections.proclaim", "elections.resign", "elections.once_per",
    "leases.acquire", "leases.extend", "leases.release", "leases.remaining",
    "groups.join", "groups.leave", "groups.remove", "groups.members",
    "barriers.wait", "barriers.abort", "barriers.reset", "barriers.waiting", "barriers.is_broken",
    "barriers.count_down", "barriers.remaining",
    "members.list", "members.change", "members.replace", "members.promote", "members.wait",
    "operating.backup", "operating.transfer", "operating.limit_history",
]  # fmt: skip


class Result(NamedTuple):
    """
    How an operation has ended.

    Attributes:
        failure: A code from a small set, such as an error's `code` or an abort's `reason`, or "" if it has not failed.
        cause: A description of the failure that contains none of the application's keys or values.
        gtid: The id of the transaction that the operation has finished or voted on, if any.
        outcome: For a transaction, "committed", "aborted" or "unknown".
    """

    failure: str = ""
    cause: str = ""
    gtid: bytes = b""
    outcome: str = ""


SUCCESS: Final = Result()

Finish: TypeAlias = Callable[[Result], None]
"""A function that ends a measurement. It is called at most once, on any thread, and must not raise."""


def ignore_result(result: Result) -> None:
    """Do nothing. This is the `Finish` of an operation that is not measured."""


class Instrument(Protocol):
    """An object that records measurements, for example as metrics or as the spans of a trace."""

    def begin(self, name: OperationName, target: str) -> Finish:
        """Start to measure an operation on `target`, such as a lock or a map, in the caller's context."""


class Instruments:
    """
    The instruments of one cluster object. Thread-safe.

    Attributes:
        is_enabled: True once there is an instrument.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self._by_class: dict[type, Instrument] = {}

    def find(self, kind: type[T]) -> T | None:
        """Return the installed instrument of the class `kind`, if there is one."""
        instrument = self._by_class.get(kind)
        return instrument if isinstance(instrument, kind) else None

    def install(self, instrument: Instrument) -> None:
        """Add an instrument, replacing any other of the same class."""
        self._by_class[type(instrument)] = instrument
        self.is_enabled = True

    def begin(self, name: OperationName, target: str = "") -> Finish:
        """Start a measurement with every instrument, and return the function that ends it."""
        if not self.is_enabled:
            return ignore_result
        finishers = [instrument.begin(name, target) for instrument in list(self._by_class.values())]

        def finish_all(result: Result) -> None:
            for finish in finishers:
                finish(result)

        return finish_all

    def measure(self, operation: OpGen[T], name: OperationName, target: str = "", gtid: bytes = b"") -> OpGen[T]:
        """Wrap `operation` so that it is measured from its first step until it returns or raises."""
        return self._measure_gen(operation, name, target, gtid) if self.is_enabled else operation

    def _measure_gen(self, operation: OpGen[T], name: OperationName, target: str, gtid: bytes) -> OpGen[T]:
        finish = self.begin(name, target)
        failure = ""
        try:
            return (yield from operation)
        except CoordError as error:
            failure = error.code if _is_failure(name, error) else ""
            raise
        finally:
            finish(Result(failure, gtid=gtid))


def _is_failure(name: OperationName, error: CoordError) -> bool:
    """
    Return True if `error` counts as a failure of the operation `name`.

    A missing key, a cancelled wait and a busy lock are ordinary answers. A `LockTimeout` therefore counts only for
    "locks.wait", which measures the wait itself.
    """
    if isinstance(error, LockTimeout):
        return name == "locks.wait"
    return not isinstance(error, KeyError | LockCancelled)
