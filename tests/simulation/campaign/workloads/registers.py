"""
A workload that uses map keys as registers.

Each value is checked when it is read. The whole history is checked for linearizability at the end of the run.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from coordlib.api.base import ABSENT
from coordlib.api.maps.base import VersionedValue
from coordlib.errors import KeyExists
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.campaign.workloads.rotating_keys import Key, RotatingKeys

__all__ = ["Registers"]

MAP: Final = "registers"
OLD_SHARE: Final = 0.03  # share of reads that may also pick a retired key


class Registers(Service):
    """
    Calls put, get, get_versioned, delete, insert, pop, setdefault and compare_and_set on a few keys.

    The linearizability checker does not know insert, setdefault or pop, so they are recorded as compare-and-set
    operations, with None for a missing key. A pop or setdefault that changed nothing is recorded as a get.
    """

    name = "registers"
    weight = 8.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._keys = RotatingKeys(env, "r", env.load.keys)
        self._revision = 0  # the greatest revision of an acknowledged put

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        chance = stream.random()
        for share, begin in self._KINDS:
            if chance < share:
                begin(self, worker, stream)
                return
            chance -= share

    # -- writing -----------------------------------------------------------------------------------------------------

    def _put(self, worker: Worker, stream: RandomStream) -> None:
        key = self._keys.pick(stream)
        value = self.env.new_value(key.name, f"a put by {worker.name}")
        floor = self._revision

        def ended(task: Task) -> None:
            self._ended(task, key, value)
            if task.outcome is Outcome.DONE:
                task.record_result(None)
                self._acknowledged_at(task, value, floor)
            elif task.outcome is Outcome.REFUSED:
                task.record_failure()

        operation = self.env.map(MAP, worker, stream)._put_gen(key.name, value)
        self.env.begin(worker, self.name, f"put of {value}", operation, ended, record=("put", key.name, value))

    def _acknowledged_at(self, task: Task, value: int, floor: int) -> None:
        write, revision = self.env.writes[value], task.result
        if revision <= floor:
            self.env.fail("registers", f"{task}: revision {revision}, but {floor} was returned before it began")
        if write.revision not in (0, revision):
            self.env.fail("registers", f"{task}: revision {revision}, but the value was read at {write.revision}")
        write.revision = revision
        self._revision = max(self._revision, revision)

    def _insert(self, worker: Worker, stream: RandomStream) -> None:
        key = self._keys.pick(stream)
        value = self.env.new_value(key.name, f"an insert by {worker.name}")
        floor = self._revision

        def ended(task: Task) -> None:
            self._ended(task, key, value)
            if task.outcome is Outcome.DONE:
                task.record_result(True)
                self._acknowledged_at(task, value, floor)
            elif isinstance(task.error, KeyExists):
                task.record_result(False)
            elif task.outcome is Outcome.REFUSED:
                task.record_failure()

        operation = self.env.map(MAP, worker, stream)._insert_gen(key.name, value)
        record = ("cas", key.name, [None, value])
        self.env.begin(worker, self.name, f"insert of {value}", operation, ended, record=record)

    def _setdefault(self, worker: Worker, stream: RandomStream) -> None:
        key = self._keys.pick(stream)
        value = self.env.new_value(key.name, f"a setdefault by {worker.name}")

        def ended(task: Task) -> None:
            already_existed = task.outcome is Outcome.DONE and task.result != value
            self._ended(task, key, value, is_refused=already_existed)
            if already_existed:
                self.env.check_read(task.result, key.name, task)
                key.values.append(task.result)
                task.record_as("get", key.name, None, task.result)
            elif task.outcome is Outcome.DONE:
                task.record_as("cas", key.name, [None, value], True)
            elif task.outcome is Outcome.UNKNOWN:
                task.record("cas", key.name, [None, value])

        operation = self.env.map(MAP, worker, stream)._setdefault_gen(key.name, value)
        self.env.begin(worker, self.name, f"setdefault to {value}", operation, ended)

    def _compare_and_set(self, worker: Worker, stream: RandomStream) -> None:
        key = self._keys.pick(stream)
        values = key.values
        expected = values[-1] if values and stream.random() < 0.7 else None
        if expected is not None and stream.random() < 0.2:
            expected = values[stream.randrange(len(values))]
        is_removal = expected is not None and stream.random() < 0.15
        value = None if is_removal else self.env.new_value(key.name, f"a cas by {worker.name}")

        def ended(task: Task) -> None:
            is_refused = task.outcome is Outcome.DONE and not task.result
            self._ended(task, key, value, is_refused=is_refused)
            if task.outcome is Outcome.DONE:
                task.record_result(task.result)
                if is_refused:
                    self.env.marks.hit("cas_failed")
            elif task.outcome is Outcome.REFUSED:
                task.record_failure()

        operation = self.env.map(MAP, worker, stream)._compare_and_set_gen(
            key.name, ABSENT if expected is None else expected, ABSENT if value is None else value
        )
        what = f"cas from {expected} to {value}"
        self.env.begin(worker, self.name, what, operation, ended, record=("cas", key.name, [expected, value]))

    def _delete(self, worker: Worker, stream: RandomStream) -> None:
        key = self._keys.pick(stream)

        def ended(task: Task) -> None:
            self._ended(task, key, None)
            if task.outcome is Outcome.DONE:
                task.record_result(task.result)
            elif task.outcome is Outcome.REFUSED:
                task.record_failure()

        operation = self.env.map(MAP, worker, stream)._delete_gen(key.name)
        self.env.begin(worker, self.name, "delete", operation, ended, record=("delete", key.name, None))

    def _pop(self, worker: Worker, stream: RandomStream) -> None:
        key = self._keys.pick(stream)

        def ended(task: Task) -> None:
            self._ended(task, key, None)
            if task.outcome is Outcome.UNKNOWN:
                task.record("delete", key.name, None)
            elif task.outcome is Outcome.DONE and task.result is None:
                task.record_as("get", key.name, None, None)
            elif task.outcome is Outcome.DONE:
                self.env.check_read(task.result, key.name, task)
                task.record_as("cas", key.name, [task.result, None], True)

        operation = self.env.map(MAP, worker, stream)._pop_gen(key.name, None)
        self.env.begin(worker, self.name, "pop", operation, ended)

    def _ended(self, task: Task, key: Key, value: int | None, *, is_refused: bool = False) -> None:
        """Record the outcome of a write to `key`."""
        key.operation_ended(task, is_read=False)
        if value is None:
            return
        outcome = Outcome.REFUSED if is_refused else task.outcome
        self.env.record_write(value, outcome, task)
        if outcome is not Outcome.REFUSED:
            key.values.append(value)

    # -- reading -----------------------------------------------------------------------------------------------------

    def _get(self, worker: Worker, stream: RandomStream) -> None:
        is_old = stream.random() < OLD_SHARE
        key = self._keys.pick_any(stream) if is_old else self._keys.pick(stream)

        def ended(task: Task) -> None:
            self._read(task, key, task.result)

        operation = self.env.map(MAP, worker, stream)._get_gen(key.name, None)
        self._begin_read(worker, key, "get", operation, ended)

    def _get_versioned(self, worker: Worker, stream: RandomStream) -> None:
        key = self._keys.pick(stream)

        def ended(task: Task) -> None:
            found: VersionedValue | None = task.result
            self._read(task, key, None if found is None else found.value)
            if found is not None:
                write = self.env.writes[found.value]
                if write.revision not in (0, found.mod_revision):
                    self.env.fail("registers", f"{task}: the value was written at revision {write.revision}")
                write.revision = found.mod_revision
                if not 0 < found.create_revision <= found.mod_revision or found.version < 1:
                    self.env.fail("registers", f"{task}: impossible revisions")

        operation = self.env.map(MAP, worker, stream)._get_versioned_gen(key.name)
        self._begin_read(worker, key, "get_versioned", operation, ended)

    def _begin_read(self, worker: Worker, key: Key, what: str, operation: Any, ended: Callable[[Task], None]) -> None:
        record = ("get", key.name, None) if self.env.are_reads_current else None
        self.env.begin(worker, self.name, f"{what} of {key.name}", operation, ended, record=record)

    def _read(self, task: Task, key: Key, value: Any) -> None:
        key.operation_ended(task, is_read=True)
        if task.outcome is Outcome.DONE:
            if value is not None:
                self.env.check_read(value, key.name, task)
                key.values.append(value)
            if task.token >= 0:
                task.record_result(value)
        elif task.token >= 0:
            task.record_failure()  # a read has no effect, so the checker can ignore one that failed

    _KINDS = (
        (0.24, _put),
        (0.25, _get),
        (0.17, _compare_and_set),
        (0.07, _delete),
        (0.07, _insert),
        (0.06, _pop),
        (0.06, _setdefault),
        (1.0, _get_versioned),
    )

    # -- the end of the run --------------------------------------------------------------------------------------------

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        env = self.env
        began_ns = env.time_ns()
        values = dict((yield from env.map(MAP, worker)._items_gen()))
        for name, value in values.items():
            if name not in self._keys.all:
                env.fail("registers", f"{name!r} is there at the end, but was never written")
            env.check_read(value, name, "the final read")
        for name in self._keys.all:
            token = env.history.invoke(client, "get", name, None, began_ns)
            env.history.ok(token, values.get(name), env.time_ns())
