"""Tests of commit, abort and recovery under combinations of faults, using the real operations and state machine."""

from __future__ import annotations

import pytest

from coordlib.errors import CoordError, TransactionAborted, TransactionOutcomeUnknown
from coordlib.machine.transactions import TxStatus
from coordlib.txn.commit import commit_gen
from coordlib.txn.transaction import CommitResult
from tests.support.harnesses.commit import Choices, CommitWorld, Crashed, explore


def commit(world: CommitWorld) -> CommitResult | CoordError | None:
    """Commit while injecting faults. Return the result, the error, or None if the initiator crashed."""
    try:
        result: CommitResult = world.run(commit_gen(world.tx, world.context))
    except Crashed:
        return None
    except CoordError as error:
        world.check_nothing_is_left()
        return error
    world.check_nothing_is_left()
    return result


@pytest.mark.parametrize("has_writes", [True, False])
def test_two_branches_always_have_the_same_outcome(has_writes: bool) -> None:
    """Covers invariants T1, T2 and T4 to T6 of docs/internals/transaction-protocol.md."""
    seen: dict[str, int] = {}

    def scenario(choices: Choices) -> None:
        world = CommitWorld(choices)
        for store in world.stores:
            world.enlist(store)
        if has_writes:
            world.write()
        result = commit(world)
        world.settle()
        world.check(result)
        name = type(result).__name__
        seen[name] = seen.get(name, 0) + 1

    runs = explore(scenario, 2)
    assert runs > 300
    # All results occurred: committed, aborted, unknown, crashed.
    assert {"CommitResult", "TransactionAborted", "TransactionOutcomeUnknown", "NoneType"} <= set(seen)


@pytest.mark.slow
def test_a_branch_and_a_map_write_always_have_the_same_outcome() -> None:
    def scenario(choices: Choices) -> None:
        world = CommitWorld(choices)
        world.enlist(world.stores[0])
        world.write()
        result = commit(world)
        world.settle()
        world.check(result)

    assert explore(scenario, 3) > 100


def test_a_single_branch_commits_in_one_phase_without_a_log_entry() -> None:
    def scenario(choices: Choices) -> None:
        world = CommitWorld(choices)
        branch = world.enlist(world.stores[0])
        before = world.driver.index
        result = commit(world)
        if not choices.taken or not any(choices.taken):
            assert isinstance(result, CommitResult)
        if not world.is_crashed and world.outcome == TxStatus.NONE:
            assert world.driver.index == before
            assert world.counters.get("log_entries", 0) == 0
        world.settle()
        assert branch.state in ("committed", "rolled back")
        if isinstance(result, CommitResult):
            assert branch.state == "committed"
        elif isinstance(result, TransactionAborted):
            assert branch.state == "rolled back"
        else:
            assert result is None or isinstance(result, TransactionOutcomeUnknown)

    assert explore(scenario, 4) > 20
