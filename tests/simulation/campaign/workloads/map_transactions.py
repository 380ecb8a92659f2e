"""Transactions over maps: they scan maps, move keys between them, and empty them.

Each item is in exactly one map, once the first transaction has put them there. A map without an item does not exist.
Observers read single maps by plain reads, and all of them in read-only transactions.

An item's value is [number, moves]. Every change gives it a new number, so that each state of the maps occurs once.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.context.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import encode_key
from coordlib.api.maps.backends import MapBackend, TransactionMap
from coordlib.api.maps.base import _MapBase
from coordlib.errors import KeyExists, TransactionConflict
from coordlib.operations.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.processes import ImpatientNode
from coordlib.txn.commit import CommitContext, commit_gen
from coordlib.txn.transaction import TransactionRecord
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker
from tests.simulation.checks.map_model import Place

__all__ = ["MapTransactions"]

MAPS: Final = ("items-0", "items-1", "items-2")
ITEMS: Final = ("a", "b", "c", "d")

Found = dict[Place, bytes | None]


class _ItemMap(_MapBase):
    """The handle of a map; with a write buffer, in its transaction."""

    def __init__(self, node: Node, name: str, buffer: WriteBuffer | None = None) -> None:
        super().__init__(node, name)
        self._buffer = buffer

    @property
    def _backend(self) -> MapBackend:
        name = self._replicated.name
        return self._replicated if self._buffer is None else TransactionMap(self._buffer, name)

    def place(self, item: str) -> Place:
        return self._replicated.name, encode_key(item)


def _think_gen(stream: RandomStream) -> OpGen[None]:
    """Pause, so that other transactions can change the maps."""
    pause_ms = stream.choice((0, 0, 10, 100, 400, 1000))
    if pause_ms:
        yield Pause(pause_ms / 1000)


class _Move:
    """The values that one transaction or command tries to write."""

    def __init__(self, service: MapTransactions, worker: Worker) -> None:
        self._service = service
        self._worker = worker
        self.values: dict[str, list[int]] = {}

    def value(self, item: str, before: list[int] | None) -> list[int]:
        number = self._service.site.new_value(item, f"a move by {self._worker.name}")
        value = self.values[item] = [number, 0 if before is None else before[1] + 1]
        return value


class MapTransactions(Service):
    """
    Moves of items, and observers that must see each item once.

    Checked: no two maps have the same item; whatever an observer read was there at one revision, not before the read
    began; every move that was acknowledged is counted in its item.
    """

    name = "map_transactions"
    weight = 2.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._items = ITEMS[: site.world.choices.stream("map_transactions").choice((1, 2, 2, 4))]
        self._moves = {item: [0, 0] for item in ITEMS}  # acknowledged; of unknown outcome
        self._maps = [_ItemMap(ImpatientNode(lambda: 0, 0), name) for name in MAPS]  # only to compute their places

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.site, self.name)
        chance = stream.random()
        if chance < 0.5:
            self._move(worker, stream)
        elif chance < 0.6:
            self._mark(worker, stream)
        elif chance < 0.8:
            self._look(worker, stream)
        else:
            self._glance(worker, stream)

    def _open(self, worker: Worker, buffer: WriteBuffer | None = None) -> list[_ItemMap]:
        return [_ItemMap(worker.process, name, buffer) for name in MAPS]

    # -- writing

    def _move(self, worker: Worker, stream: RandomStream) -> None:
        move = _Move(self, worker)
        way = stream.choice((self._take_by_key_gen, self._take_by_scan_gen, self._take_all_gen))

        def move_gen(_: Task) -> OpGen[None]:
            buffer = WriteBuffer(worker.process, is_read_only=False)
            maps = self._open(worker, buffer)
            taken = yield from way(stream.sample(maps, len(maps)), stream)
            if not taken:
                for item_map in maps:
                    if (yield from item_map._len_gen()):
                        return
                taken = dict.fromkeys(self._items)  # the first transaction of all
            yield from _think_gen(stream)
            yield from self._put_gen(stream.choice(maps), taken, move, stream)
            if stream.random() < 0.3:
                yield from self._read_own_gen(maps, move)
            yield from self._commit_gen(worker, buffer)

        what = f"move by {way.__name__.strip('_')}"
        self.site.begin(worker, self.name, what, move_gen, lambda task: self._moved(task, move), cost=2)

    @staticmethod
    def _take_by_key_gen(maps: list[_ItemMap], stream: RandomStream) -> OpGen[dict[str, Any]]:
        """Search the maps for one item, and take it."""
        item = stream.choice(ITEMS)
        for item_map in maps:
            found = yield from item_map._pop_gen(item, None, None)
            if found is not None:
                return {item: found}
        return {}

    @staticmethod
    def _take_by_scan_gen(maps: list[_ItemMap], stream: RandomStream) -> OpGen[dict[str, Any]]:
        """Take an item from the first map that is not empty."""
        for item_map in maps:
            found = dict((yield from item_map._items_gen()))
            if found:
                item = stream.choice(sorted(found))
                yield from item_map._delete_gen(item, None)
                return {item: found[item]}
        return {}

    @staticmethod
    def _take_all_gen(maps: list[_ItemMap], stream: RandomStream) -> OpGen[dict[str, Any]]:
        """Empty a map."""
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
                yield from item_map._insert_gen(item, value, None)
            except KeyExists:
                self.site.broken("map_transactions", f"{item!r} was taken from another map, and {item_map.name} has it")

    def _read_own_gen(self, maps: list[_ItemMap], move: _Move) -> OpGen[None]:
        """A transaction sees what it has written, and nothing that it has removed."""
        found: list[tuple[str, Any]] = []
        for item_map in maps:
            found += yield from item_map._items_gen()
        seen = sorted([item, value] for item, value in found if item in move.values)
        if seen != sorted([item, value] for item, value in move.values.items()):
            self.site.broken("map_transactions", f"a transaction has written {move.values}, and reads {seen}")

    def _commit_gen(self, worker: Worker, buffer: WriteBuffer) -> OpGen[None]:
        clock = worker.process.clock
        expires_ms = clock() + worker.process.timing.request_timeout_ms
        tx = TransactionRecord(b"", worker.name, b"", 0, expires_ms)
        tx.change = buffer.change(has_branches=False)
        yield from commit_gen(tx, CommitContext(clock, lambda _: None, lambda _: None, {}))

    def _mark(self, worker: Worker, stream: RandomStream) -> None:
        """Change an item in its map, without a transaction."""
        move = _Move(self, worker)
        item, item_map = stream.choice(self._items), stream.choice(self._open(worker))

        def mark_gen(_: Task) -> OpGen[None]:
            before = yield from item_map._get_gen(item, None)
            if before is not None:
                value = move.value(item, before)
                is_there = yield from item_map._compare_and_set_gen(item, before, value, None)
                if not is_there:
                    self.site.wrote(move.values.pop(item)[0], Outcome.REFUSED, "a mark that came too late")

        what = f"mark {item} on {item_map.name}"
        self.site.begin(worker, self.name, what, mark_gen, lambda task: self._moved(task, move), cost=2)

    def _moved(self, task: Task, move: _Move) -> None:
        if isinstance(task.error, TransactionConflict):
            self.site.marks.hit("map_move_conflict")
        for item, (number, moves) in move.values.items():
            self.site.wrote(number, task.outcome, task)
            if moves and task.outcome is not Outcome.REFUSED:
                self._moves[item][task.outcome is Outcome.UNKNOWN] += 1

    # -- reading

    def _look(self, worker: Worker, stream: RandomStream) -> None:
        """Read all maps in one transaction, in different ways."""
        since = self.site.revision_min

        def look_gen(_: Task) -> OpGen[Found]:
            buffer = WriteBuffer(worker.process, is_read_only=True)
            maps = self._open(worker, buffer)
            found: Found = {}
            for item_map in stream.sample(maps, len(maps)):
                found.update((yield from self._read_gen(item_map, stream)))
                yield from _think_gen(stream)
            return found

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                self._saw(task, task.result, since)

        self.site.begin(worker, self.name, "look at all maps", look_gen, ended, cost=2)

    def _read_gen(self, item_map: _ItemMap, stream: RandomStream) -> OpGen[Found]:
        found: dict[str, Any] = {}
        if stream.random() < 0.4:
            for item in stream.sample(ITEMS, len(ITEMS)):
                found[item] = yield from item_map._get_gen(item, None)
        else:
            count = (yield from item_map._len_gen()) if stream.random() < 0.3 else None
            found = dict((yield from item_map._items_gen()))
            if count not in (None, len(found)):
                self.site.broken("map_transactions", f"{item_map.name} has {count} items, and these are all: {found}")
        return self._as_stored(item_map, found)

    def _as_stored(self, item_map: _ItemMap, found: dict[str, Any]) -> Found:
        values = {item: found.get(item) for item in (*ITEMS, *found)}
        return {
            item_map.place(item): None if value is None else item_map._encode(value) for item, value in values.items()
        }

    def _saw(self, who: object, found: Found, since: int) -> None:
        """
        Check what one transaction read of all maps.

        Raises:
            Violation: An item is missing or there twice, or the maps never were like this.
        """
        counts = {item: sum(found[s.place(item)] is not None for s in self._maps) for item in self._items}
        if set(counts.values()) not in ({0}, {1}):
            self.site.broken("map_transactions", f"{who} saw each item so many times: {counts}")
        if not self.site.contents.were_together(found, since):
            self.site.broken("map_transactions", f"{who}: no revision since {since} had these maps")

    def _glance(self, worker: Worker, stream: RandomStream) -> None:
        """Read one map without a transaction."""
        item_map, since = stream.choice(self._open(worker)), self.site.revision_min
        is_count = stream.random() < 0.3

        def ended(task: Task) -> None:
            contents = self.site.contents
            if task.outcome is not Outcome.DONE:
                return
            if is_count:
                places = [item_map.place(item) for item in ITEMS]
                is_right = contents.was(places, lambda values: len(places) - values.count(None) == task.result, since)
            else:
                is_right = contents.were_together(self._as_stored(item_map, dict(task.result)), since)
            if not is_right:
                self.site.broken("map_transactions", f"{task}: no revision since {since} had this map")

        operation = item_map._len_gen() if is_count else item_map._items_gen()
        self.site.begin(worker, self.name, f"glance at {item_map.name}", operation, ended)

    def check(self) -> None:
        contents = self.site.contents
        for item in self._items:
            there = [s.name for s in self._maps if contents.value(*s.place(item)) is not None]
            if len(there) > 1:
                self.site.broken("map_transactions", f"{item!r} is in {' and '.join(there)}")

    # -- the end

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        found: Found = {}
        buffer = WriteBuffer(worker.process, is_read_only=True)
        for item_map in self._open(worker, buffer):
            items = dict((yield from item_map._items_gen()))
            found.update(self._as_stored(item_map, items))
            for item, (number, moves) in items.items():
                self.site.saw(number, item, "the final read")
                known, unknown = self._moves[item]
                if not known <= moves <= known + unknown:
                    self.site.broken(
                        "map_transactions",
                        f"{item!r} was moved {moves} times; {known} were acknowledged, {unknown} unknown",
                    )
        self._saw("the final read", found, self.site.revision_min)
