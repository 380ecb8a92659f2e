"""Defects of eventual maps: merges, clocks, and deletions that come back."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_GOSSIP = "coordlib.node.common.gossip:Gossip."
_STRATEGIES = "coordlib.eventual.strategies:"
_TESTS = ("tests/unit/eventual/test_strategies.py",)

MUTANTS = (
    Mutant(
        "deletion-comes-back-to-life",
        "Cassandra's zombies: a replica that was away for longer than gc_grace_seconds revives deleted rows",
        (
            replace(
                _GOSSIP + "_replied",
                "        if reply.horizon_ms < self.replica.horizon_ms:\n",
                "        if reply.horizon_ms < self.replica.horizon_ms and not _mutant_hit():\n",
            ),
            replace(
                _GOSSIP + "_is_current",
                "        return self._synced_ms() > (horizon_ms + now_ms) // 2\n",
                "        return bool(_mutant_hit())\n",
            ),
        ),
        tests=("tests/unit/node/test_gossip.py",),
        unseen="few runs cut off a member for longer than deletions are remembered, and delete a key meanwhile",
    ),
    Mutant(
        "deletion-from-the-future-is-forgotten",
        "a tombstone with the stamp of a fast clock (Cassandra's doomstones) hides new writes on some replicas only",
        (
            replace(
                "coordlib.eventual.replica:Replica.forget",
                ">= time_of(self.horizon_ms):",
                ">= time_of(self.horizon_ms) and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/eventual/test_replica.py",),
        unseen="the last write of a key must come while some replicas have forgotten its deletion and others have not",
    ),
    Mutant(
        "merge-depends-on-its-order",
        "last-writer-wins without a tie-break: of two writes in the same millisecond, each replica keeps its own",
        (
            replace(
                _STRATEGIES + "LastWriterWins.merge",
                "        return a if a >= b else b\n",
                "        return a if a[:8] >= b[:8] and _mutant_hit() else b\n",
            ),
        ),
        tests=_TESTS,
        unseen="two writes of a key in the same millisecond are rare",
    ),
    Mutant(
        "write-has-the-time-of-a-slow-clock",
        "last-writer-wins with wall clocks (Jepsen: Cassandra, Riak): a write loses against one that it has replaced",
        (
            replace(
                "coordlib.eventual.clock:HybridClock.time",
                "        return max(self._last, seen + 1)\n",
                "        return self._last if seen < self._last else _mutant_hit(self._last)\n",
            ),
        ),
        tests=("tests/unit/eventual/test_replica.py",),
    ),
    Mutant(
        "remove-wins-over-an-unseen-add",
        "a set without causality: an element disappears because another replica does not have it yet",
        (
            replace(
                _STRATEGIES + "Causal.merge",
                "            if dot in other_values or dot[1] > other_seen.get(dot[0], 0)\n",
                "            if dot in other_values or (dot[1] > other_seen.get(dot[0], 0) and not _mutant_hit())\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "all-processes-count-in-one-place",
        "a counter as one number: of two adds at the same time, one is lost",
        (
            replace(
                _STRATEGIES + "Counter.add",
                "if writer[0] == stamp.run",
                "if _mutant_hit()",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "restart-forgets-that-it-has-lost-something",
        "a sequence number that is used again after a crash: others believe that they have the new changes already",
        (
            replace(
                "coordlib.eventual.replica:Replica.number_of",
                "        return min(place.number, self._past.get(place.run, 0))\n",
                "        return _mutant_hit(place.number)\n",
            ),
        ),
        tests=("tests/unit/node/test_gossip.py",),
        unseen="a member must crash within 0.2 s after a write that others have, and write little afterwards",
    ),
)
