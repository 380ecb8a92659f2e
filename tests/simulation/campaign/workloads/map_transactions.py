"""
A workload of transactions that move items between maps. The transactions also scan and clear the maps.

The first transaction creates the items. From then on, each item must be in exactly one map. A map is deleted when its
last item is removed. Readers either read one map directly, or read all maps in a read-only transaction.

An item's value is a pair: a unique number, and the number of times that the item has been moved. Every write uses a new
unique number, so no value ever repeats.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import encode_key
from coordlib.api.maps.backends import MapBackend, TransactionMap
from coordlib.api.maps.base import _MapBase
from coordlib.errors import KeyExists, TransactionConflict
from coordlib.operations.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from coordlib.txn.commit import commit_gen
from coordlib.txn.commit_context import CommitContext
from coordlib.txn.transaction import TransactionRecord
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.checks.map_model import MapKey

__all__ = ["MapTransactions"]

MAPS: Final = ("items-0", "items-1", "items-2")
ITEMS: Final = ("a", "b", "c", "d")

Found = dict[MapKey, bytes | None]


class _ItemMap(_MapBase):
    """A map of items. If it is given a transaction's write buffer, it reads and writes within that transaction."""

    def __init__(self, node: Node, name: str, buffer: WriteBuffer | None = None) -> None:
        super().__init__(node, name)
        self._buffer = buffer

    @property
    def _backend(self) -> MapBackend:
        name = self._replicated.name
        return self._replicated if self._buffer is None else TransactionMap(self._buffer, name)

    def place(self, item: str) -> MapKey:
        return self._replicated.name, encode_key(item)


def _pause_gen(stream: RandomStream) -> OpGen[None]:
    """Pause, so that other transactions can change the maps."""
    pause_ms = stream.choice((0, 0, 10, 100, 400, 1000))
    if pause_ms:
        yield Pause(pause_ms / 1000)


class _Move:
    """Generates and remembers the new values of the items written by one transaction or compare-and-set."""

    def __init__(self, service: MapTransactions, worker: Worker) -> None:
        self._service = service
        self._worker = worker
        self.values: dict[str, list[int]] = {}

    def value(self, item: str, before: list[int] | None) -> list[int]:
        number = self._service.env.new_value(item, f"a move by {self._worker.name}")
        value = self.values[item] = [number, 0 if before is None else before[1] + 1]
        return value


class MapTransactions(Service):
    """
    Moves items between maps, and checks that:

    * No item is in two maps at once.
    * Each read sees a consistent snapshot, which includes every write completed before the read began.
    * No acknowledged move is lost. Each item carries a move counter for this purpose.
    """

    name = "map_transactions"
    weight = 2.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._items = ITEMS[: env.world.choices.stream("map_transactions").choice((1, 2, 2, 4))]
        self._moves = {item: [0, 0] for item in ITEMS}  # item -> [acknowledged moves, moves with an unknown outcome]
        # These map objects are only used to encode names and keys.
        self._maps = [_ItemMap(ImpatientNode(lambda: 0, 0), name) for name in MAPS]

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        chance = stream.random()
        if chance < 0.5:
            self._move(worker, stream)
        elif chance < 0.6:
            self._update_in_place(worker, stream)
        elif chance < 0.8:
            self._read_all_maps(worker, stream)
        else:
            self._read_one_map(worker, stream)

    def _open(self, worker: Worker, buffer: WriteBuffer | None = None) -> list[_ItemMap]:
        return [_ItemMap(worker.process, name, buffer) for name in MAPS]

    # -- writing

    def _move(self, worker: Worker, stream: RandomStream) -> None:
        move = _Move(self, worker)
        take = stream.choice((self._take_by_key_gen, self._take_many_gen, self._take_by_scan_gen, self._take_all_gen))

        def move_gen(_: Task) -> OpGen[None]:
            buffer = WriteBuffer(worker.process, is_read_only=False)
            maps = self._open(worker, buffer)
            taken = yield from take(stream.sample(maps, len(maps)), stream)
            if not taken:
                for item_map in maps:
                    if (yield from item_map._len_gen()):
                        return
                taken = dict.fromkeys(self._items)  # all maps are empty, so this transaction creates the items
            yield from _pause_gen(stream)
            yield from self._put_gen(stream.choice(maps), taken, move, stream)
            if stream.random() < 0.3:
                yield from self._read_own_gen(maps, move)
            yield from self._commit_gen(worker, buffer)

        what = f"move by {take.__name__.strip('_')}"
        self.env.begin(worker, self.name, what, move_gen, lambda task: self._moved(task, move), cost=2)

    @staticmethod
    def _take_by_key_gen(maps: list[_ItemMap], stream: RandomStream) -> OpGen[dict[str, Any]]:
        """Remove a random item from whichever map contains it. Return `{item: value}`, or `{}` if no map does."""
        item = stream.choice(ITEMS)
        for item_map in maps:
            found = yield from item_map._pop_gen(item, None)
            if found is not None:
                return {item: found}
        return {}

    @staticmethod
    def _take_many_gen(maps: list[_ItemMap], stream: RandomStream) -> OpGen[dict[str, Any]]:
        """Read all items of all maps with `get_many`, and remove and return them."""
        taken: dict[str, Any] = {}
        for item_map in maps:
            found = yield from item_map._get_many_gen(ITEMS)
            for item in found:
                yield from item_map._delete_gen(item)
            taken |= found
        return taken

    @staticmethod
    def _take_by_scan_gen(maps: list[_ItemMap], stream: RandomStream) -> OpGen[dict[str, Any]]:
        """Remove and return an item from the first map that is not empty."""
        for item_map in maps:
            found = dict((yield from item_map._items_gen()))
            if found:
                item = stream.choice(sorted(found))
                yield from item_map._delete_gen(item)
                return {item: found[item]}
        return {}

    @staticmethod
    def _take_all_gen(maps: list[_ItemMap], stream: RandomStream) -> OpGen[dict[str, Any]]:
        """Clear the first map, and return the items that it contained."""
        found = dict((yield from maps[0]._items_gen()))
        yield from maps[0]._clear_gen()
        return found

    def _put_gen(self, item_map: _ItemMap, taken: dict[str, Any], move: _Move, stream: RandomStream) -> OpGen[None]:
        values = {item: move.value(item, before) for item, before in taken.items()}
        if stream.random() < 0.3:
            yield from item_map._update_gen(values, {})
            return
        for item, value in values.items():
            try:
                yield from item_map._insert_gen(item, value)
            except KeyExists:
                self.env.fail("map_transactions", f"{item!r} was taken from another map, but is in {item_map.name}")

    def _read_own_gen(self, maps: list[_ItemMap], move: _Move) -> OpGen[None]:
        """Check that a transaction sees its own writes and deletions."""
        found: list[tuple[str, Any]] = []
        for item_map in maps:
            found += yield from item_map._items_gen()
        seen = sorted([item, value] for item, value in found if item in move.values)
        if seen != sorted([item, value] for item, value in move.values.items()):
            self.env.fail("map_transactions", f"a transaction has written {move.values}, but reads {seen}")

    def _commit_gen(self, worker: Worker, buffer: WriteBuffer) -> OpGen[None]:
        clock = worker.process.clock
        expires_ms = clock() + worker.process.timing.request_timeout_ms
        tx = TransactionRecord(b"", worker.name, b"", 0, expires_ms)
        tx.change = buffer.change(has_branches=False)
        yield from commit_gen(tx, CommitContext(clock, lambda _: None, lambda _: None, {}))

    def _update_in_place(self, worker: Worker, stream: RandomStream) -> None:
        """Update an item in place with a compare-and-set, outside any transaction."""
        move = _Move(self, worker)
        item, item_map = stream.choice(self._items), stream.choice(self._open(worker))

        def update_gen(_: Task) -> OpGen[None]:
            before = yield from item_map._get_gen(item, None)
            if before is not None:
                value = move.value(item, before)
                is_there = yield from item_map._compare_and_set_gen(item, before, value)
                if not is_there:
                    self.env.record_write(move.values.pop(item)[0], Outcome.REFUSED, "a failed compare-and-set")

        what = f"update of {item} in {item_map.name}"
        self.env.begin(worker, self.name, what, update_gen, lambda task: self._moved(task, move), cost=2)

    def _moved(self, task: Task, move: _Move) -> None:
        if isinstance(task.error, TransactionConflict):
            self.env.marks.hit("map_move_conflict")
        for item, (number, moves) in move.values.items():
            self.env.record_write(number, task.outcome, task)
            if moves and task.outcome is not Outcome.REFUSED:
                self._moves[item][task.outcome is Outcome.UNKNOWN] += 1

    # -- reading

    def _read_all_maps(self, worker: Worker, stream: RandomStream) -> None:
        """Read all maps in one read-only transaction, and check the result."""
        since = self.env.revision_min

        def read_all_gen(_: Task) -> OpGen[Found]:
            buffer = WriteBuffer(worker.process, is_read_only=True)
            maps = self._open(worker, buffer)
            found: Found = {}
            for item_map in stream.sample(maps, len(maps)):
                found.update((yield from self._read_gen(item_map, stream)))
                yield from _pause_gen(stream)
            return found

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                self._check_all_maps(task, task.result, since)

        self.env.begin(worker, self.name, "read of all maps", read_all_gen, ended, cost=2)

    def _read_gen(self, item_map: _ItemMap, stream: RandomStream) -> OpGen[Found]:
        found: dict[str, Any] = {}
        chance = stream.random()
        if chance < 0.25:
            found = yield from item_map._get_many_gen(stream.sample(ITEMS, len(ITEMS)))
        elif chance < 0.5:
            for item in stream.sample(ITEMS, len(ITEMS)):
                found[item] = yield from item_map._get_gen(item, None)
        else:
            count = (yield from item_map._len_gen()) if stream.random() < 0.3 else None
            found = dict((yield from item_map._items_gen()))
            if count not in (None, len(found)):
                self.env.fail("map_transactions", f"{item_map.name} has {count} items, but a scan found {found}")
        return self._as_stored(item_map, found)

    def _as_stored(self, item_map: _ItemMap, found: dict[str, Any]) -> Found:
        values = {item: found.get(item) for item in (*ITEMS, *found)}
        return {
            item_map.place(item): None if value is None else item_map._encode(value) for item, value in values.items()
        }

    def _check_all_maps(self, who: object, found: Found, since: int) -> None:
        """
        Check that a read-only transaction saw a consistent snapshot of all the maps.

        Once the items have been created, each must appear exactly once in `found`. In addition, `found` must match the
        contents of the maps at revision `since` or at some later revision.
        """
        counts = {item: sum(found[s.place(item)] is not None for s in self._maps) for item in self._items}
        if set(counts.values()) not in ({0}, {1}):
            self.env.fail("map_transactions", f"{who} did not see each item exactly once: {counts}")
        if not self.env.contents.existed_together(found, since):
            self.env.fail("map_transactions", f"{who}: no revision since {since} had these maps")

    def _read_one_map(self, worker: Worker, stream: RandomStream) -> None:
        """Read one map without a transaction."""
        item_map, since = stream.choice(self._open(worker)), self.env.revision_min
        is_count = stream.random() < 0.3

        def ended(task: Task) -> None:
            contents = self.env.contents
            if task.outcome is not Outcome.DONE:
                return
            if is_count:
                places = [item_map.place(item) for item in ITEMS]
                is_right = contents.ever_satisfied(
                    places, lambda values: len(places) - values.count(None) == task.result, since
                )
            else:
                is_right = contents.existed_together(self._as_stored(item_map, dict(task.result)), since)
            if not is_right:
                self.env.fail("map_transactions", f"{task}: no revision since {since} had this map")

        operation: OpGen[Any]
        if is_count:
            operation = item_map._len_gen()
        else:
            operation = item_map._get_many_gen(ITEMS) if stream.random() < 0.5 else item_map._items_gen()
        self.env.begin(worker, self.name, f"read of {item_map.name}", operation, ended)

    def check(self) -> None:
        contents = self.env.contents
        for item in self._items:
            there = [s.name for s in self._maps if contents.value(*s.place(item)) is not None]
            if len(there) > 1:
                self.env.fail("map_transactions", f"{item!r} is in {' and '.join(there)}")

    # -- the end of the run

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        found: Found = {}
        buffer = WriteBuffer(worker.process, is_read_only=True)
        for item_map in self._open(worker, buffer):
            items = dict((yield from item_map._items_gen()))
            found.update(self._as_stored(item_map, items))
            for item, (number, moves) in items.items():
                self.env.check_read(number, item, "the final read")
                known, unknown = self._moves[item]
                if not known <= moves <= known + unknown:
                    self.env.fail(
                        "map_transactions",
                        f"{item!r} was moved {moves} times; {known} were acknowledged, {unknown} unknown",
                    )
        self._check_all_maps("the final read", found, self.env.revision_min)
