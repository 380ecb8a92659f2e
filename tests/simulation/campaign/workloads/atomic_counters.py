"""
A workload for atomic counters.

Processes increment one counter and overwrite a second one. They also increment a number that is stored in a map.
"""

from __future__ import annotations

from typing import Final

from coordlib.api.maps.counters import _CounterBase
from coordlib.operations.request import OpGen
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv

__all__ = ["AtomicCounters"]

SUM: Final = "sum"
LAST: Final = "last"
MAP: Final = "added"


class AtomicCounters(Service):
    """
    Checks that increments are neither lost nor duplicated.

    An acknowledged increment must be applied exactly once. An increment whose outcome is unknown may be applied at most
    once.
    """

    name = "sums"
    weight = 1.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._begun = 0
        self._acknowledged = 0
        self._unknown = 0
        self._results: dict[int, Task] = {}  # result of an add -> its task
        self._floor = 0  # the highest sum observed so far
        self._final = (0, 0)
        self._key_sums: set[int] = set()  # the results of additions to the map key
        self._key_unknown = 0  # the number of additions to the map key whose outcome is unknown
        self._key_final = 0

    def begin(self, worker: Worker) -> None:
        chance = worker.stream(self.env, self.name).random()
        if chance < 0.5:
            self._add(worker)
        elif chance < 0.6:
            self._add_to_key(worker)
        elif chance < 0.8:
            self._read(worker)
        else:
            self._set(worker)

    def _add(self, worker: Worker) -> None:
        floor = self._floor
        self._begun += 1

        def ended(task: Task) -> None:
            if task.outcome is Outcome.UNKNOWN:
                self._unknown += 1
            elif task.outcome is Outcome.DONE:
                self._acknowledged += 1
                other = self._results.setdefault(task.result, task)
                if other is not task or not floor < task.result <= self._begun:
                    self.env.fail(
                        "sums",
                        f"{task} makes the sum {task.result}. It was {floor} before, {self._begun} adds were begun, "
                        f"and {other} made it {task.result}",
                    )
                self._floor = max(self._floor, task.result)

        self.env.begin(worker, self.name, "add", _CounterBase(worker.process, SUM)._add_gen(1), ended)

    def _add_to_key(self, worker: Worker) -> None:
        def ended(task: Task) -> None:
            if task.outcome is Outcome.UNKNOWN:
                self._key_unknown += 1
            elif task.outcome is Outcome.DONE:
                if task.result in self._key_sums:
                    self.env.fail("sums", f"{task} makes the sum of the key {task.result}, as another add did")
                self._key_sums.add(task.result)

        self.env.begin(worker, self.name, "add to a key", self.env.map(MAP, worker)._add_gen(SUM, 1), ended)

    def _read(self, worker: Worker) -> None:
        floor = self._floor

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                if task.result > self._begun or (task.result < floor and self.env.are_reads_current):
                    self.env.fail(
                        "sums", f"{task} reads {task.result}. It was {floor} before, and {self._begun} adds were begun"
                    )
                self._floor = max(self._floor, task.result)

        self.env.begin(worker, self.name, "read", _CounterBase(worker.process, SUM)._value_gen(), ended)

    def _set(self, worker: Worker) -> None:
        env = self.env
        value = env.new_value(LAST, f"a set by {worker.name}")

        def ended(task: Task) -> None:
            env.record_write(value, task.outcome, task)

        operation = _CounterBase(worker.process, LAST)._set_gen(value)
        env.begin(worker, self.name, f"set {value}", operation, ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        total = yield from _CounterBase(worker.process, SUM)._value_gen()
        last = yield from _CounterBase(worker.process, LAST)._value_gen()
        self._final = total, last
        self._key_final = yield from self.env.map(MAP, worker)._get_gen(SUM, 0)

    def judge(self) -> None:
        total, last = self._final
        known = len(self._key_sums)
        if not known <= self._key_final <= known + self._key_unknown:
            self.env.fail(
                "sums",
                f"the sum of the key is {self._key_final} at the end, but {known} adds were acknowledged and "
                f"{self._key_unknown} have an unknown outcome",
            )
        if last:
            self.env.check_read(last, LAST, "the final read")
        if not self._acknowledged <= total <= self._acknowledged + self._unknown:
            self.env.fail(
                "sums",
                f"the sum is {total} at the end, but {self._acknowledged} adds were acknowledged and {self._unknown} "
                "have an unknown outcome",
            )
