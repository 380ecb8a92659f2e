"""A workload that reads a map at earlier revisions while the map retains only a limited history."""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.admin.admin import limit_history_gen
from coordlib.api.base import ABSENT, encode_name
from coordlib.api.encoding.codec import encode_key, encode_value
from coordlib.api.maps.map import PastMap
from coordlib.errors import RevisionCompacted
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv

__all__ = ["MapHistory"]

MAP: Final = "archive"
KEYS: Final = ("a", "b", "c", "d")
CHANGES_KEPT: Final = (0, 3, 10)


class MapHistory(Service):
    """
    Checks that reading a map at an earlier revision returns the values that it had then.

    Also checks that a key's history has no gaps between the oldest retained change and the newest one.
    """

    name = "map_history"
    weight = 1.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._revisions: list[int] = []

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        chance = stream.random()
        if chance < 0.5 or not self._revisions:
            self._change(worker, stream)
        elif chance < 0.53:
            operation = limit_history_gen(worker.process, stream.choice((4 << 20, 16 << 20)))
            self.env.begin(worker, self.name, "limit_history", operation, lambda _: None)
        elif chance < 0.6:
            self._configure(worker, stream)
        elif chance < 0.8:
            self._read_past(worker, stream)
        else:
            self._read_history(worker, stream)

    def _change(self, worker: Worker, stream: RandomStream) -> None:
        env, key = self.env, stream.choice(KEYS)
        archive = env.map(MAP, worker, stream)
        if stream.random() < 0.2:
            env.begin(worker, self.name, f"removal of {key}", archive._delete_gen(key), lambda _: None)
            return
        value = env.new_value(key, f"a write by {worker.name}")

        def ended(task: Task) -> None:
            env.record_write(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                self._revisions.append(task.result)

        env.begin(worker, self.name, f"write of {key}", archive._put_gen(key, value), ended)

    def _configure(self, worker: Worker, stream: RandomStream) -> None:
        operation = self.env.map(MAP, worker, stream)._keep_history_gen(stream.choice(CHANGES_KEPT), None)
        self.env.begin(worker, self.name, "keep_history", operation, lambda _: None)

    def _past(self, key: str) -> list[tuple[int, Any]]:
        """Return all changes of a key, according to the map model."""
        return self.env.contents.changes_of((encode_name(MAP, "map"), encode_key(key)))

    def _read_past(self, worker: Worker, stream: RandomStream) -> None:
        revision = stream.choice(self._revisions[-50:])
        past = PastMap(self.env.map(MAP, worker, stream), revision)
        is_whole = stream.random() < 0.5
        keys = KEYS if is_whole else [stream.choice(KEYS)]

        def read_gen(_: Task) -> OpGen[dict[str, Any]]:
            if is_whole:
                return dict((yield from past._items_gen()))
            return {keys[0]: (yield from past._get_gen(keys[0], None))}

        def ended(task: Task) -> None:
            if isinstance(task.error, RevisionCompacted):
                self.env.marks.hit("map_revision_compacted")
            if task.outcome is not Outcome.DONE:
                return
            for key in keys:
                value = task.result.get(key)
                then = [data for at, data in self._past(key) if at <= revision]
                if (None if value is None else encode_value(value)) != (then[-1] if then else None):
                    self.env.fail("old versions", f"{task} found {key}={value}, but the model has {then[-1:]}")

        self.env.begin(worker, self.name, f"reads {keys} at {revision}", read_gen, ended)

    def _read_history(self, worker: Worker, stream: RandomStream) -> None:
        key, floor = stream.choice(KEYS), self.env.revision_min

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            found = [
                (version.revision, None if version.value is ABSENT else encode_value(version.value))
                for version in reversed(task.result)
            ]
            past = self._past(key)
            begin = past.index(found[0]) if found and found[0] in past else len(past)
            newer = past[begin + len(found) :]
            # A history that is not empty must include the last change made before the read began.
            if found != past[begin : begin + len(found)] or (found and newer and newer[0][0] <= floor):
                self.env.fail(
                    "old versions", f"{task} found {found} as the history of {key}, but the model has {past[-20:]}"
                )

        operation = self.env.map(MAP, worker, stream)._history_gen(key, None)
        self.env.begin(worker, self.name, f"history of {key}", operation, ended)
