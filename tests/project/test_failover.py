"""Check that the experiment of `make failover` notices a second holder, and only a second holder."""

from __future__ import annotations

import math
from contextlib import closing

import pytest

from benchmarks.failover.__main__ import PAGE, fill, table
from benchmarks.failover.systems import SYSTEMS
from benchmarks.failover.trial import Check, LockUser, Outcome, ServerFault, judge, run_trial
from benchmarks.stage import Stage
from coordlib.testing.databases import ServerMissing
from tests.support.database_servers import IS_REQUIRED

ACQUIRED = Check(0, 0, 10)


@pytest.mark.parametrize(
    ("checks", "taken", "expected"),
    [
        pytest.param([Check(5, 5, 10)], 9, Outcome(True, False, 0), id="taken after the block"),
        pytest.param([Check(5, 5, 10)], 3, Outcome(False, True, 5), id="never told"),
        pytest.param([Check(5, 5.5, 0)], 3, Outcome(False, True, 2.5), id="told too late"),
        pytest.param([Check(2, 2, 0)], 3, Outcome(False, True, 0), id="told in time"),
        pytest.param([Check(2, 2, 0)], 9, Outcome(False, False, 0), id="stopped needlessly"),
        pytest.param([Check(1, 1.5, 3)], 3, Outcome(False, True, 1), id="the lease runs out"),
        pytest.param([Check(2, 2, 0), Check(6, 6, 10)], 9, Outcome(True, False, 0), id="paused"),
        pytest.param([Check(2, 2, 0), Check(6, 6, 10)], 3, Outcome(False, True, 2), id="resumed wrongly"),
        pytest.param([Check(2.5, 7, 10)], 3, Outcome(False, True, 0.5), id="a check is overdue"),
    ],
)
def test_an_overlap_is_the_time_for_which_the_holder_believes_in_a_lock_that_was_taken(
    checks: list[Check], taken: float, expected: Outcome
) -> None:
    assert judge([ACQUIRED, *checks], left=8, taken=taken) == expected


class BrokenLock:
    """A lock that is granted to every caller."""

    def __init__(self, name: str) -> None:
        pass

    def acquire(self, timeout: float) -> bool:
        return True

    def check(self) -> float:
        return math.inf

    def close(self) -> None:
        pass


def test_a_lock_that_excludes_no_process_has_two_holders() -> None:
    holder, contender = LockUser(), LockUser()
    for client in (holder, contender):
        client.connect(BrokenLock, "lock")
    holder.enter()
    taken = contender.acquire()
    checks, left = holder.leave()
    assert taken is not None
    assert judge(checks, left, taken).overlap_seconds > 0


@pytest.mark.slow
def test_a_default_redis_does_not_keep_a_lock_through_a_crash() -> None:
    with Stage() as stage, closing(SYSTEMS["redis"].deploy(stage)) as deployments:
        try:
            deployment = next(deployments)
        except ServerMissing as error:
            (pytest.fail if IS_REQUIRED else pytest.skip)(str(error))
        clients = stage.workers(LockUser, LockUser)
        outcome = run_trial(deployment, ServerFault.KILL_ALL, clients, "lock", delay_seconds=0, block_seconds=0)
    assert outcome is not None
    assert not outcome.is_kept


def test_the_published_table_reports_void_trials() -> None:
    outcomes = [Outcome(True, False, 0), None, Outcome(False, True, 0), Outcome(False, True, 0.04)]
    page = fill(PAGE.read_text("utf-8"), table({("Redis", ServerFault.KILL_ALL): outcomes}))
    assert "| Redis | - | 1 kept, 2 taken, **1 with two holders** for up to 40 ms | - |" in page
    assert "never got the lock: 1 for Redis" in page
