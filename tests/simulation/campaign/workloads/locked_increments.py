"""A workload that increments a counter in a sequential map by reading it and writing it back under a lock."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from coordlib.api.locks.holds import Hold
from coordlib.api.maps.sequential import _ASK, AsyncSequentialMap
from coordlib.operations.request import OpGen
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.locks import acquire_gen

__all__ = ["LockedIncrements"]

NAME: Final = "sold"  # of the lock, the map and the key


class LockedIncrements(Service):
    """
    Checks that a holder reads what the previous holder wrote, so that no guarded increment is lost.

    No two acknowledged increments may write the same count, and the final count must include all of them.
    """

    name = "locked_increments"
    weight = 1.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._maps: dict[Worker, AsyncSequentialMap[str, int]] = {}
        self._writers: dict[int, str] = {}  # count -> the worker whose write of it was acknowledged
        self._unknown = 0  # the writes that may or may not have been applied
        self._final = 0

    def worker_started(self, worker: Worker) -> None:
        self._maps[worker] = AsyncSequentialMap(worker.process, NAME)

    def worker_ended(self, worker: Worker) -> None:
        del self._maps[worker]

    def begin(self, worker: Worker) -> None:
        """Start an increment in every running process, because a stale read needs a quick handover."""
        for rival in list(self._maps):
            if rival.process.is_up and not rival.process.is_paused:
                self._begin_increment(rival)

    def _begin_increment(self, worker: Worker) -> None:
        is_opened_in_block = worker.stream(self.env, self.name).random() < 0.2
        counts = AsyncSequentialMap[str, int](worker.process, NAME) if is_opened_in_block else self._maps[worker]
        count = 0  # stays 0 until the write is about to be sent

        def increment_gen() -> OpGen[None]:
            nonlocal count
            acquisition = yield from acquire_gen(worker.process, NAME, timeout=2.0)
            hold = Hold(lock=None, owner=None, acquisition=acquisition, is_block=False)
            try:
                hold.begin(acquisition)
                found = counts._peek(NAME)
                if found is _ASK:
                    found = yield from counts._get_gen(NAME, 0)
                count = found + 1 if type(found) is int else 1
                yield from counts._put_gen(NAME, count, acquisition)
            finally:
                hold.abandon()

        def ended(task: Task) -> None:
            if task.outcome is Outcome.UNKNOWN and count:
                self._unknown += 1
            elif task.outcome is Outcome.DONE:
                if count in self._writers and self.env.are_reads_current:
                    self.env.fail("locked increments", f"{self._writers[count]} and {worker.name} both wrote {count}")
                self._writers[count] = worker.name

        self.env.begin(worker, self.name, "increment", _in_own_context_gen(increment_gen()), ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        self._final = yield from self.env.map(NAME, worker)._get_gen(NAME, 0)

    def judge(self) -> None:
        acknowledged = len(self._writers)
        if self.env.are_reads_current and not acknowledged <= self._final <= acknowledged + self._unknown:
            self.env.fail(
                "locked increments",
                f"the count is {self._final}, but {acknowledged} increments were acknowledged and {self._unknown} have "
                "an unknown outcome",
            )


def _in_own_context_gen(operation: OpGen[None]) -> OpGen[None]:
    """Run `operation` with its own context variables, as a thread would, so that no other operation has its lock."""
    context = Context()
    resume: Callable[[Any], Any] = operation.send
    result: Any = None
    while True:
        try:
            step = context.run(resume, result)
        except StopIteration:
            return
        try:
            result = yield step
            resume = operation.send
        except BaseException as error:
            result = error
            resume = operation.throw
