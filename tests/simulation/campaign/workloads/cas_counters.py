"""
A workload that increments counters with a read followed by a compare-and-set.

An acknowledged increment must be applied exactly once. An increment whose outcome is unknown may be applied at most
once.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.base import ABSENT
from coordlib.operations.request import OpGen
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv

__all__ = ["CasCounters"]

MAP: Final = "counters"


class _Counter:
    def __init__(self, name: str) -> None:
        self.name = name
        self.acknowledged = 0
        self.unknown = 0
        self.floor = 0  # the highest count observed so far
        self.written_by: dict[int, int] = {}  # number -> the increment that wrote it


class _Attempt:
    def __init__(self, floor: int) -> None:
        self.floor = floor
        self.base = 0
        self.is_sent = False


class CasCounters(Service):
    """
    Increments counters with compare-and-set.

    Each counter is stored as `[count, id]`, where `id` identifies the most recent increment.
    """

    name = "counters"
    weight = 2.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._counters = [_Counter(f"c{place}") for place in range(env.load.counters)]
        self._final: dict[Any, Any] = {}

    def begin(self, worker: Worker) -> None:
        env = self.env
        stream = worker.stream(env, self.name)
        counter = self._counters[stream.randrange(len(self._counters))]
        counters = env.map(MAP, worker, stream)
        value = env.new_value(counter.name, f"an increment by {worker.name}")
        attempt = _Attempt(counter.floor)

        def increment(task: Task) -> OpGen[bool]:
            found = yield from counters._get_gen(counter.name, None)
            if found is not None:
                attempt.base = self._check_read(counter, found, attempt.floor, task)
            elif attempt.floor and env.are_reads_current:
                env.fail("counters", f"{task} does not find {counter.name}, but it was at least {attempt.floor} before")
            attempt.is_sent = True
            expected = ABSENT if found is None else found
            return (yield from counters._compare_and_set_gen(counter.name, expected, [attempt.base + 1, value]))

        def ended(task: Task) -> None:
            outcome = task.outcome
            if not attempt.is_sent or (outcome is Outcome.DONE and not task.result):
                outcome = Outcome.REFUSED
            env.record_write(value, outcome, task)
            if outcome is Outcome.DONE:
                counter.acknowledged += 1
                self._record_increment(counter, attempt.base + 1, value, task)
            elif outcome is Outcome.UNKNOWN:
                counter.unknown += 1
            elif attempt.is_sent:
                env.marks.hit("increment_refused")

        env.begin(worker, self.name, f"increment {value} of {counter.name}", increment, ended, cost=2)

    def _check_read(self, counter: _Counter, found: Any, floor: int, who: object) -> int:
        number, value = found
        self.env.check_read(value, counter.name, who)
        if number < floor and self.env.are_reads_current:
            self.env.fail("counters", f"{who} read {number} from {counter.name}, but it was at least {floor} before")
        self._record_increment(counter, number, value, who)
        return int(number)

    def _record_increment(self, counter: _Counter, number: int, value: int, who: object) -> None:
        other = counter.written_by.setdefault(number, value)
        if other != value:
            writes = self.env.writes
            self.env.fail(
                "counters",
                f"{counter.name} became {number} twice: by {writes[other].who} ({other}) and by "
                f"{writes[value].who} ({value}), according to {who}",
            )
        counter.floor = max(counter.floor, number)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        self._final = dict((yield from self.env.map(MAP, worker)._items_gen()))

    def judge(self) -> None:
        for counter in self._counters:
            number, value = self._final.get(counter.name, (0, 0))
            if value:
                self.env.check_read(value, counter.name, "the final read")
            least = counter.acknowledged
            if not least <= number <= least + counter.unknown:
                self.env.fail(
                    "counters",
                    f"{counter.name} is {number} at the end, but {least} increments were acknowledged and "
                    f"{counter.unknown} have an unknown outcome",
                )
