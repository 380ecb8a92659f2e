"""A workload for sequential maps, which each process reads from a local copy. Some writes change two maps at once."""

from __future__ import annotations

from bisect import bisect_left
from typing import Any, Final

from coordlib.api.encoding.codec import encode_key
from coordlib.api.maps.batches import Delete, Put, _BatchBase
from coordlib.api.maps.sequential import _ASK, AsyncSequentialMap
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.checks.map_model import MapKey

__all__ = ["SequentialMaps"]

MAPS: Final = ("flags-0", "flags-1")
KEYS: Final = ("a", "b", "c")
READS_MAX: Final = 6
OLD_MS: Final = 5000


class _Reader:
    """
    One process and its sequential maps.

    Attributes:
        floor: The lowest revision that the process's next read may reflect.
    """

    def __init__(self, worker: Worker) -> None:
        self.process = worker.process
        self.maps = [_Flags(worker.process, name) for name in MAPS]
        self.floor = 0


class _Flags(AsyncSequentialMap[str, int]):
    def place(self, key: str) -> MapKey:
        return self._local.name, encode_key(key)


class SequentialMaps(Service):
    """
    Checks that each process's reads are sequentially consistent.

    * A read never returns older data than the process's previous read.
    * A read sees either all of an atomic write or none of it.
    * A process sees its own writes.
    * A map's `age()` never understates how stale the data is.
    """

    name = "sequential_maps"
    weight = 3.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._readers: dict[Worker, _Reader] = {}
        self._times_ms: list[int] = []  # when each revision in `_revisions` was first observed
        self._revisions: list[int] = []

    def worker_started(self, worker: Worker) -> None:
        self._readers[worker] = _Reader(worker)

    def worker_ended(self, worker: Worker) -> None:
        del self._readers[worker]

    def check(self) -> None:
        contents = self.env.contents
        if contents.revision > (self._revisions[-1] if self._revisions else 0):
            self._times_ms.append(self.env.world.now)
            self._revisions.append(contents.revision)

    def begin(self, worker: Worker) -> None:
        stream, reader = worker.stream(self.env, self.name), self._readers[worker]
        chance = stream.random()
        if chance < 0.6:
            self._read(worker, reader, stream)
        elif chance < 0.7:
            self._read_all(worker, reader, stream)
        elif chance < 0.98:
            self._write(worker, reader, stream, is_together=chance < 0.9)
        else:
            # A short history makes clients miss changes, which forces them to reload their copies.
            flags, changes = stream.choice(reader.maps), stream.choice((0, 2, 10, 1000, None))
            operation = flags._keep_history_gen(changes, None)
            self.env.begin(worker, self.name, f"history of {flags.name}", operation, lambda _: None)

    # -- reading

    def _read(self, worker: Worker, reader: _Reader, stream: RandomStream) -> None:
        """Read some keys of both maps, one after the other."""

        def read_gen(_: Task) -> OpGen[None]:
            for _number in range(stream.randint(1, READS_MAX)):
                flags, key = stream.choice(reader.maps), stream.choice(KEYS)
                floor = self._floor(reader, flags)
                value = flags._peek(key)
                if value is _ASK:
                    value = yield from flags._get_gen(key, None)
                elif type(value) is not int:
                    value = None
                self._check_read(reader, floor, {flags.place(key): value}, "a read")

        self.env.begin(worker, self.name, "reads", read_gen, lambda _: None)

    def _read_all(self, worker: Worker, reader: _Reader, stream: RandomStream) -> None:
        """Read all keys of one map at once."""
        flags = stream.choice(reader.maps)

        def read_gen(_: Task) -> OpGen[None]:
            floor = self._floor(reader, flags)
            if stream.random() < 0.5:
                found = yield from flags._get_many_gen(KEYS)
            else:
                found = dict((yield from flags._items_gen()))
            self._check_read(reader, floor, {flags.place(key): found.get(key) for key in KEYS}, "a snapshot")

        self.env.begin(worker, self.name, f"snapshot of {flags.name}", read_gen, lambda _: None)

    def _floor(self, reader: _Reader, flags: _Flags) -> int:
        """Return the lowest revision that a read may reflect if it starts now."""
        age, process = flags.age(), reader.process
        if age is None:
            return max(reader.floor, self.env.revision_min)
        if process.kernel.copies.reloads:
            self.env.marks.hit("sequential_copy_reloaded")
        if age * 1000 > OLD_MS:
            self.env.marks.hit("sequential_read_of_old_state")
        if not self.env.are_clocks_bounded:
            return reader.floor
        before_ms = process.world_time(process.clock() - round(age * 1000))
        count = bisect_left(self._times_ms, before_ms)
        return max(reader.floor, self._revisions[count - 1] if count else 0)

    def _check_read(self, reader: _Reader, floor: int, found: dict[MapKey, Any], what: str) -> None:
        env, contents = self.env, self.env.contents
        encoded = {place: None if value is None else reader.maps[0]._encode(value) for place, value in found.items()}
        revision = contents.first_revision(encoded, floor)
        if revision is None:
            env.fail(
                "sequential reads",
                f"{what} in {reader.process.name} found {found}: that was not there at revision {floor} or later",
            )
        reader.floor = max(reader.floor, revision)

    # -- writing

    def _write(self, worker: Worker, reader: _Reader, stream: RandomStream, *, is_together: bool) -> None:
        """Set a random key in one map or, if `is_together` is true, atomically set or delete a key in both maps."""
        env = self.env
        maps = reader.maps if is_together else [stream.choice(reader.maps)]
        key = stream.choice(KEYS)
        is_removal = is_together and stream.random() < 0.3
        value = env.new_value(key, f"a write by {worker.name}")

        def write_gen(_: Task) -> OpGen[int]:
            if not is_together:
                return (yield from maps[0]._put_gen(key, value))
            writes: Any = [Delete(m, key) if is_removal else Put(m, key, value) for m in maps]
            return (yield from _BatchBase(reader.process).then(*writes)._commit_gen()).revision

        def ended(task: Task) -> None:
            env.record_write(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                reader.floor = max(reader.floor, task.result)

        what = f"{'removal' if is_removal else 'write'} of {key} in {len(maps)} maps"
        env.begin(worker, self.name, what, write_gen, ended)
