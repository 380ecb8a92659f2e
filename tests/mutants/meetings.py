"""Defects of groups, elections, barriers, latches and `once_per`."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_BARRIER = "coordlib.api.recipes.barriers:_BarrierBase."
_BARRIER_TESTS = ("tests/contract/test_barriers.py",)
_ELECTION_TESTS = ("tests/contract/test_elections.py",)
_GROUP_TESTS = ("tests/contract/test_groups.py",)

MUTANTS = (
    Mutant(
        "barrier-opens-without-conditions",
        "a barrier opens although it has just broken, or a party has left",
        (replace(_BARRIER + "_open_gen", "_MARK}, conditions)", "_MARK}, _mutant_hit([]))"),),
        tests=_BARRIER_TESTS,
    ),
    Mutant(
        "timeout-breaks-a-passed-barrier",
        "a party is told that the barrier broke, and the others of its round pass",
        (replace(_BARRIER + "_follow_gen", "[folder.has(party, self._value)]", "_mutant_hit([])"),),
        tests=_BARRIER_TESTS,
    ),
    Mutant(
        "reset-lets-parties-pass",
        "a party takes every removal of its key for the opening of the barrier",
        (replace(_BARRIER + "_follow_gen", "_PASSED in changes", "_PASSED in changes or _mutant_hit()"),),
        tests=_BARRIER_TESTS,
    ),
    Mutant(
        "latch-counts-a-part-twice",
        "a repeated part opens a latch too early",
        (
            replace(
                "coordlib.api.recipes.barriers:_LatchBase._count_down_gen",
                "{part: _MARK}",
                "{_mutant_hit(part) + str(self._node.clock()): _MARK}",
            ),
        ),
        tests=_BARRIER_TESTS,
    ),
    Mutant(
        "announcement-without-a-guard",
        "a former leader overwrites the announcement of its successor",
        (
            replace(
                "coordlib.api.recipes.elections:_ElectionBase._announce_gen",
                "guard_of(grant, self._node)",
                "_mutant_hit(None)",
            ),
        ),
        tests=_ELECTION_TESTS,
    ),
    Mutant(
        "once-per-reads-and-then-writes",
        "two callers find no key, and both win the period",
        (replace("coordlib.api.recipes.elections:once_per_gen", "is_new=True", "is_new=_mutant_hit(False)"),),
        tests=_ELECTION_TESTS,
    ),
    Mutant(
        "member-does-not-join-again",
        "a living process is missing in its group after it has lost a session",
        (
            replace(
                "coordlib.api.recipes.groups:_Membership.renew", "driver.submit(request)", "_mutant_hit()"
            ),
        ),
        tests=_GROUP_TESTS,
    ),
    Mutant(
        "failed-join-is-not-withdrawn",
        "a join with an unknown outcome leaves a member that does no work",
        (
            replace(
                "coordlib.api.recipes.groups:_GroupBase._join_gen",
                "yield from membership.withdraw_gen()",
                "_mutant_hit()",
            ),
        ),
        tests=_GROUP_TESTS,
    ),
)
