"""A workload that inserts unique keys. A key whose insertion was acknowledged must never disappear."""

from __future__ import annotations

from typing import Any, Final

from coordlib.errors import KeyExists
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv

__all__ = ["Inserts"]

MAP: Final = "inserts"


class Inserts(Service):
    """Inserts new keys, reads them back, and checks that inserting a key again is refused."""

    name = "inserts"
    weight = 2.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._acknowledged: list[int] = []
        self._tried: list[int] = []
        self._final: dict[Any, Any] = {}

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        chance = stream.random()
        if self._acknowledged and chance < 0.1:
            self._insert_again(worker, stream)
        elif self._acknowledged and chance < 0.2:
            self._read(worker, stream)
        else:
            self._insert(worker, stream)

    def _insert(self, worker: Worker, stream: RandomStream) -> None:
        env = self.env
        value = env.new_value("", f"an insert by {worker.name}")
        env.writes[value].key = key = f"u{value}"
        self._tried.append(value)

        def ended(task: Task) -> None:
            if isinstance(task.error, KeyExists):
                env.fail("inserts", f"{task}: no other operation inserts this key, so the insert was executed twice")
            env.record_write(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                self._acknowledged.append(value)

        operation = env.map(MAP, worker, stream)._insert_gen(key, value)
        env.begin(worker, self.name, f"insert of {key}", operation, ended)

    def _insert_again(self, worker: Worker, stream: RandomStream) -> None:
        value = stream.choice(self._acknowledged)

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                self.env.fail("inserts", f"{task}, but it existed: the acknowledged insert was lost")

        operation = self.env.map(MAP, worker, stream)._insert_gen(f"u{value}", -value)
        self.env.begin(worker, self.name, f"second insert of u{value}", operation, ended)

    def _read(self, worker: Worker, stream: RandomStream) -> None:
        value = stream.choice(self._acknowledged)

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE and not task.result and self.env.are_reads_current:
                self.env.fail("inserts", f"{task}, but its insert was acknowledged")

        operation = self.env.map(MAP, worker, stream)._contains_gen(f"u{value}")
        self.env.begin(worker, self.name, f"contains u{value}", operation, ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        self._final = dict((yield from self.env.map(MAP, worker)._items_gen()))

    def judge(self) -> None:
        env = self.env
        for key, value in self._final.items():
            env.check_read(value, key, "the final read")
        for value in self._acknowledged:
            if f"u{value}" not in self._final:
                env.fail("inserts", f"the acknowledged insert of u{value} by {env.writes[value].who} was lost")
