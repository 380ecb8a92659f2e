"""Defects of sequential maps: reads of this process's own state."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_COPIES = "coordlib.node.client.copies:Copies."
_COPIED = ("tests/unit/node/test_copies.py",)
_RARE = "a client must have missed changes when the members it can reach differ"
_NO_THREADS = "it runs one thread at a time"

MUTANTS = (
    Mutant(
        "copy-goes-back-to-what-a-slower-member-has",
        "a client changes to a slower member, and a read returns an older state than the one before it",
        (
            replace(_COPIES + "_load_gen", "sequence=self.maps.context.index", "sequence=_mutant_hit(0)"),
            replace(_COPIES + "_follow_gen", "sequence=awaited", "sequence=_mutant_hit(0)"),
            replace(_COPIES + "_follow_gen", "up_to >= shown and", ""),
        ),
        tests=_COPIED,
        unseen=_RARE,
    ),
    Mutant(
        "copies-are-shown-one-after-the-other",
        "after missed changes one map is shown as it is now, and another as it was: half of a transaction is visible",
        (
            replace(
                _COPIES + "_go_on",
                "self._shown <= self._since.keys()",
                "(self._shown <= self._since.keys() or _mutant_hit(True))",
            ),
        ),
        tests=_COPIED,
        unseen=_RARE,
    ),
    Mutant(
        "sequential-write-does-not-wait-for-its-own-state",
        "a process does not see what it has just written",
        (
            replace(
                "coordlib.api.maps.backends:LocalMap._command",
                "        yield from reach_gen(self.node, self.name, int(reply[-1]))\n",
                "        _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "age-counts-what-is-not-applied-yet",
        "the leader's answer is taken for the state of this process, which may be far behind",
        (
            replace(
                "coordlib.node.client.session:SessionClient.caught_up",
                "while marks and marks[0][0] <= index:",
                "while marks and (marks[0][0] <= index or _mutant_hit(True)):",
            ),
        ),
    ),
    Mutant(
        "reader-sees-a-part-of-an-entry",
        "a thread reads one key of a transaction as it is now, and another as it was",
        (replace(_COPIES + "_show", "maps.context.is_readable = False", "_mutant_hit()"),),
        tests=_COPIED,
        unseen=_NO_THREADS,
    ),
)
