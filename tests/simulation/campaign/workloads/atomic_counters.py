"""Replicated counters: one that processes add to, and one that they set. Processes also add to a key of a map."""

from __future__ import annotations

from typing import Final

from coordlib.api.maps.counters import _CounterBase
from coordlib.operations.request import OpGen
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker

__all__ = ["Sums"]

SUM: Final = "sum"
LAST: Final = "last"
MAP: Final = "added"  # a map of its own


class Sums(Service):
    """The sum must be the number of acknowledged adds, plus at most those with an unknown outcome."""

    name = "sums"
    weight = 1.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._begun = 0
        self._acknowledged = 0
        self._unknown = 0
        self._results: dict[int, Task] = {}  # result of an add -> its task
        self._floor = 0  # the sum was at least this high
        self._final = (0, 0)
        self._key_sums: set[int] = set()  # results of the adds to a key
        self._key_unknown = 0  # adds to it with an unknown outcome
        self._key_final = 0

    def begin(self, worker: Worker) -> None:
        chance = worker.stream(self.site, self.name).random()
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
                    self.site.broken(
                        "sums",
                        f"{task} makes the sum {task.result}. It was {floor} before, {self._begun} adds were begun, "
                        f"and {other} made it {task.result}",
                    )
                self._floor = max(self._floor, task.result)

        self.site.begin(worker, self.name, "add", _CounterBase(worker.process, SUM)._add_gen(1, None), ended)

    def _add_to_key(self, worker: Worker) -> None:
        def ended(task: Task) -> None:
            if task.outcome is Outcome.UNKNOWN:
                self._key_unknown += 1
            elif task.outcome is Outcome.DONE:
                if task.result in self._key_sums:
                    self.site.broken("sums", f"{task} makes the sum of the key {task.result}, as another add did")
                self._key_sums.add(task.result)

        self.site.begin(worker, self.name, "add to a key", self.site.map(MAP, worker)._add_gen(SUM, 1, None), ended)

    def _read(self, worker: Worker) -> None:
        floor = self._floor

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                if task.result > self._begun or (task.result < floor and self.site.are_reads_current):
                    self.site.broken(
                        "sums", f"{task} reads {task.result}. It was {floor} before, and {self._begun} adds were begun"
                    )
                self._floor = max(self._floor, task.result)

        self.site.begin(worker, self.name, "read", _CounterBase(worker.process, SUM)._value_gen(), ended)

    def _set(self, worker: Worker) -> None:
        site = self.site
        value = site.new_value(LAST, f"a set by {worker.name}")

        def ended(task: Task) -> None:
            site.wrote(value, task.outcome, task)

        operation = _CounterBase(worker.process, LAST)._set_gen(value, None)
        site.begin(worker, self.name, f"set {value}", operation, ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        total = yield from _CounterBase(worker.process, SUM)._value_gen()
        last = yield from _CounterBase(worker.process, LAST)._value_gen()
        self._final = total, last
        self._key_final = yield from self.site.map(MAP, worker)._get_gen(SUM, 0)

    def judge(self) -> None:
        total, last = self._final
        known = len(self._key_sums)
        if not known <= self._key_final <= known + self._key_unknown:
            self.site.broken(
                "sums",
                f"the sum of the key is {self._key_final} at the end, but {known} adds were acknowledged and "
                f"{self._key_unknown} have an unknown outcome",
            )
        if last:
            self.site.saw(last, LAST, "the final read")
        if not self._acknowledged <= total <= self._acknowledged + self._unknown:
            self.site.broken(
                "sums",
                f"the sum is {total} at the end, but {self._acknowledged} adds were acknowledged and {self._unknown} "
                "have an unknown outcome",
            )
