"""Defects of watches and local queries."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_TESTS = (
    "tests/unit/machine/test_history.py",
    "tests/unit/node/test_local.py",
    "tests/contract/test_watches.py",
)

MUTANTS = (
    Mutant(
        "watch-has-a-gap-at-a-compaction",
        "etcd #17529, #18089, #19179: a watch loses changes at a compaction, and does not say so",
        (
            replace(
                "coordlib.machine.maps:Maps._changes_of",
                "            if since < oldest:\n",
                "            if since < oldest and not _mutant_hit(True):\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "watch-gets-changes-twice-after-a-reconnect",
        "etcd #15271: a late answer of the last member is taken for that of the next query",
        (
            replace(
                "coordlib.node.client.local_queries:LocalClient.submit",
                "            self._number += 1\n",
                "            self._number = 1 + (self._number if self._asked else _mutant_hit(0))\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "watch-goes-back-after-a-change-of-member",
        "etcd #17247, #20221: a client that moves to a member that is behind sees old changes again",
        (
            replace(
                "coordlib.api.core.feed:Feed.fill_gen",
                "up_to, found = max(since, up_to), deque(rows)",
                "up_to, found = _mutant_hit(up_to), deque(rows)",
            ),
        ),
        tests=_TESTS,
    ),
)
