"""
A workload that writes one value to all keys of a map in a single operation.

Unless the map is empty, a scan must therefore find the same value under every key.
"""

from __future__ import annotations

from typing import Any

from coordlib.api.maps.ranges import KeyRange
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.campaign.workloads.rotating_keys import RotatingKeys

__all__ = ["BatchWrites"]


class BatchWrites(Service):
    """
    Updates, clears, counts and scans whole maps, and checks that each of these operations is atomic.

    The linearizability checker treats each map as a single value. Updating the map is recorded as "put", clearing it as
    "delete", and scanning it as "get".
    """

    name = "batch_writes"
    weight = 2.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._maps = RotatingKeys(env, "group-", env.load.groups)
        self._padding = "x" * env.load.padding_size_bytes
        self._keys = [f"k{place}" for place in range(env.load.group_keys)]  # sorted

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        chance = stream.random()
        if chance < 0.4:
            self._update(worker, stream)
        elif chance < 0.5:
            self._clear(worker, stream)
        elif chance < 0.6:
            self._count(worker, stream)
        else:
            self._scan(worker, stream)

    def _update(self, worker: Worker, stream: RandomStream) -> None:
        env = self.env
        group = self._maps.pick(stream)
        value = env.new_value(group.name, f"an update by {worker.name}")

        def ended(task: Task) -> None:
            group.operation_ended(task, is_read=False)
            env.record_write(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                task.record_result(None)
            elif task.outcome is Outcome.REFUSED:
                task.record_failure()

        item = [value, self._padding] if self._padding else value
        pairs = dict.fromkeys(self._keys, item)
        operation = env.map(group.name, worker, stream)._update_gen(pairs, {})
        record = ("put", group.name, value)
        env.begin(worker, self.name, f"update of {group.name} to {value}", operation, ended, record=record)

    def _clear(self, worker: Worker, stream: RandomStream) -> None:
        group = self._maps.pick(stream)

        def ended(task: Task) -> None:
            group.operation_ended(task, is_read=False)
            if task.outcome is Outcome.DONE:
                if task.result not in (0, self.env.load.group_keys):
                    self.env.fail("batch_writes", f"{task}: {task.result} keys, but all keys are written together")
                task.record_result(task.result > 0)
            elif task.outcome is Outcome.REFUSED:
                task.record_failure()

        operation = self.env.map(group.name, worker, stream)._clear_gen()
        record = ("delete", group.name, None)
        self.env.begin(worker, self.name, f"clear of {group.name}", operation, ended, record=record)

    def _count(self, worker: Worker, stream: RandomStream) -> None:
        group = self._maps.pick(stream)

        def ended(task: Task) -> None:
            group.operation_ended(task, is_read=True)
            if task.outcome is Outcome.DONE and task.result not in (0, self.env.load.group_keys):
                self.env.fail("batch_writes", f"{task}: {task.result} keys, but all keys are written together")

        operation = self.env.map(group.name, worker, stream)._len_gen()
        self.env.begin(worker, self.name, f"len of {group.name}", operation, ended)

    def _scan(self, worker: Worker, stream: RandomStream) -> None:
        env = self.env
        group = self._maps.pick(stream)
        wanted: KeyRange[str] = {}
        keys = self._keys
        extent = stream.choice(("all keys", "up to a key", "two keys"))
        place = stream.randint(1, len(keys) - 1)
        if extent == "up to a key":
            wanted = {"prefix": "k", "stop": keys[place]}
            keys = keys[:place]
        elif extent == "two keys":
            wanted = {"start": keys[place - 1], "limit": 2}
            keys = keys[place - 1 : place + 1]

        def ended(task: Task) -> None:
            group.operation_ended(task, is_read=True)
            if task.outcome is Outcome.DONE:
                if task.steps > 1:
                    env.marks.hit("scan_of_several_pages")
                value = self._common_value(f"{task.what} by {task.client}", group.name, task.result, keys)
                if task.token >= 0:
                    task.record_result(value)
            elif task.token >= 0:
                task.record_failure()

        group_map = env.map(group.name, worker, stream)
        record = ("get", group.name, None) if env.are_reads_current else None
        env.begin(
            worker,
            self.name,
            f"scan of {', '.join(keys)} in {group.name}",
            lambda _: group_map._items_gen(**wanted),
            ended,
            record=record,
        )

    def _common_value(self, who: object, name: str, found: list[tuple[Any, Any]], expected: list[str]) -> int | None:
        """
        Check that a scan found exactly the `expected` keys, all with the same value, and return that value.

        Return None if the scan found nothing.
        """
        env = self.env
        if not found:
            return None
        seen = {key: item[0] if type(item) is list else item for key, item in found}
        if len(set(seen.values())) != 1 or [key for key, _ in found] != expected:
            env.fail("batch_writes", f"{who} sees {seen}, which is not the state of {expected} at any revision")
        value = seen[expected[0]]
        env.check_read(value, name, who)
        return int(value)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        env = self.env
        for name in self._maps.all:
            began_ns = env.time_ns()
            found = yield from env.map(name, worker)._items_gen()
            value = self._common_value("the final scan", name, found, self._keys)
            token = env.history.invoke(client, "get", name, None, began_ns)
            env.history.ok(token, value, env.time_ns())
