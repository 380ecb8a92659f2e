"""A workload for `popitem`: each unique ticket is inserted into a map once, and must be popped at most once."""

from __future__ import annotations

from typing import Any, Final

from coordlib.errors import KeyMissing
from coordlib.operations.request import OpGen
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv

__all__ = ["Tickets"]

MAP: Final = "tickets"


class Tickets(Service):
    """
    Checks that every ticket that was inserted and never popped is still in the map at the end.

    A `popitem` with an unknown outcome may have removed a ticket, so one missing ticket is allowed for each such call.
    """

    name = "tickets"
    weight = 1.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._acknowledged: list[int] = []
        self._taken: dict[int, str] = {}
        self._unknown = 0  # removals with an unknown outcome
        self._final: dict[Any, Any] = {}

    def begin(self, worker: Worker) -> None:
        if worker.stream(self.env, self.name).random() < 0.55:
            self._insert(worker)
        else:
            self._pop(worker)

    def _insert(self, worker: Worker) -> None:
        env = self.env
        value = env.new_value(MAP, f"a ticket by {worker.name}")

        def ended(task: Task) -> None:
            env.record_write(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                self._acknowledged.append(value)

        tickets = env.map(MAP, worker, worker.stream(env, self.name))
        env.begin(worker, self.name, f"insert of {value}", tickets._insert_gen(value, value), ended)

    def _pop(self, worker: Worker) -> None:
        env = self.env

        def ended(task: Task) -> None:
            if task.outcome is Outcome.UNKNOWN:
                self._unknown += 1
            elif task.outcome is Outcome.DONE:
                key, value = task.result
                env.check_read(value, MAP, task)
                other = self._taken.setdefault(value, str(task))
                if key != value or other != str(task):
                    env.fail("tickets", f"ticket {key} is removed by {task}, but was removed before by {other}")
            elif isinstance(task.error, KeyMissing):
                env.marks.hit("popitem_on_empty_map")

        tickets = env.map(MAP, worker, worker.stream(env, self.name))
        env.begin(worker, self.name, "popitem", tickets._popitem_gen(), ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        self._final = dict((yield from self.env.map(MAP, worker)._items_gen()))

    def judge(self) -> None:
        env = self.env
        for value in self._final:
            env.check_read(value, MAP, "the final read")
            if value in self._taken:
                env.fail("tickets", f"ticket {value} is there at the end, but was removed: {self._taken[value]}")
        lost = [v for v in self._acknowledged if v not in self._final and v not in self._taken]
        if len(lost) > self._unknown:
            env.fail(
                "tickets",
                f"{len(lost)} tickets are missing without a removal ({lost[:10]}), "
                f"but only {self._unknown} removals have an unknown outcome",
            )
