"""Defects of aggregates and projections: states that differ from the events, and events that count twice."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_AGGREGATES = "coordlib.api.streams.aggregates:"
_PROJECTIONS = "coordlib.api.consumers.projections:"
_TESTS = (
    "tests/contract/test_aggregates.py",
    "tests/contract/test_projections.py",
    "tests/unit/txn/test_projections.py",
)
_UNSEEN = "the simulated applications have no aggregates and projections"

MUTANTS = (
    Mutant(
        "cached-state-of-a-deleted-stream",
        "a stream that was deleted and begun again has the old versions, so a cache without positions mixes both",
        (
            replace(
                _AGGREGATES + "_AggregatesBase._state_at",
                "if (event.version, event.position) == known[:2]:",
                "if event.version == known.version and _mutant_hit():",
            ),
        ),
        tests=_TESTS,
        unseen=_UNSEEN,
    ),
    Mutant(
        "state-of-an-aborted-transaction-is-cached",
        "eventsourcing's cache had changes of a failed save: later readers see events that were never appended",
        (replace(_AGGREGATES + "_AggregatesBase._build", "if state.position:", "if _mutant_hit():"),),
        tests=_TESTS,
        unseen=_UNSEEN,
    ),
    Mutant(
        "snapshot-of-an-older-class",
        "a field that is new has its default after a snapshot, and the events before it are not counted",
        (
            replace(
                _AGGREGATES + "_AggregatesBase._state_at",
                "if decode_value(event.data).keys() != self._fields:",
                "if not _mutant_hit():",
            ),
        ),
        tests=_TESTS,
        unseen=_UNSEEN,
    ),
    Mutant(
        "events-after-half-a-change",
        "an event's method fails in the middle, the block catches the exception, and goes on with a wrong state",
        (
            replace(
                _AGGREGATES + "_AggregatesBase._save_gen",
                "if aggregate._refusal:",
                "if aggregate._refusal and not _mutant_hit():",
            ),
        ),
        tests=_TESTS,
        unseen=_UNSEEN,
    ),
    Mutant(
        "aggregate-shares-arguments-with-its-caller",
        "a list that is changed after the event leads to another state than the stored event",
        (
            replace(
                _AGGREGATES + "Aggregate._cause",
                "method.apply(self, method.type.decode(event))",
                "method.apply(self, _mutant_hit(method(*args, **kwargs)))",
            ),
        ),
        tests=_TESTS,
        unseen=_UNSEEN,
    ),
    Mutant(
        "late-worker-applies-events-again",
        "Axon: a worker that has lost its claim while it was paused handles events that another one has handled",
        (
            replace(
                _PROJECTIONS + "DatabaseView._move",
                "if updated.rowcount != 1:",
                "if updated.rowcount != 1 and not _mutant_hit():",
            ),
        ),
        tests=_TESTS,
        unseen=_UNSEEN,
    ),
    Mutant(
        "position-in-a-transaction-of-its-own",
        "the classic dual write: after an error between the two, the view lacks events",
        (
            replace(
                _PROJECTIONS + "DatabaseView.advance",
                "change(updated)",
                "self._connection.commit()\n        change(_mutant_hit(updated))",
            ),
        ),
        tests=_TESTS,
        unseen=_UNSEEN,
    ),
)
