"""Items on shelves: transactions scan maps, move keys between them, and empty them.

Each item is on exactly one shelf, once the first transaction has put them there. A shelf is a map: without an item it
does not exist. Observers read single shelves by plain reads, and all of them in read-only transactions.

An item's value is [number, moves]. Every change gives it a new number, so that each state of the shelves occurs once.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.core.base import Node
from coordlib.api.core.codec import encode_key
from coordlib.api.core.write_buffer import WriteBuffer
from coordlib.api.maps.backends import MapBackend, TransactionMap
from coordlib.api.maps.map import _MapBase
from coordlib.errors import KeyExists, TransactionConflict
from coordlib.ops.request import OpGen, Pause
from coordlib.testing.simulation.choices import Stream
from coordlib.testing.simulation.processes import ImpatientNode
from coordlib.txn.commit import CommitContext, commit_gen
from coordlib.txn.transaction import Transaction
from tests.simulation.campaign.workload.site import Outcome, Service, Site, Task, Worker
from tests.simulation.checks.contents import Place

__all__ = ["Shelves"]

SHELVES: Final = ("shelf-0", "shelf-1", "shelf-2")
ITEMS: Final = ("a", "b", "c", "d")

Found = dict[Place, bytes | None]


class _Shelf(_MapBase):
    """The handle of a map; with an overlay, in its transaction."""

    def __init__(self, node: Node, name: str, buffer: WriteBuffer | None = None) -> None:
        super().__init__(node, name)
        self._buffer = buffer

    @property
    def _backend(self) -> MapBackend:
        name = self._replicated.name
        return self._replicated if self._buffer is None else TransactionMap(self._buffer, name)

    def place(self, item: str) -> Place:
        return self._replicated.name, encode_key(item)


def _think_gen(stream: Stream) -> OpGen[None]:
    """Pause, so that other transactions can change the shelves."""
    pause_ms = stream.choice((0, 0, 10, 100, 400, 1000))
    if pause_ms:
        yield Pause(pause_ms / 1000)


class _Move:
    """The values that one transaction or command tries to write."""

    def __init__(self, shelves: Shelves, worker: Worker) -> None:
        self._shelves = shelves
        self._worker = worker
        self.values: dict[str, list[int]] = {}

    def value(self, item: str, before: list[int] | None) -> list[int]:
        number = self._shelves.site.new_value(item, f"a move by {self._worker.name}")
        value = self.values[item] = [number, 0 if before is None else before[1] + 1]
        return value


class Shelves(Service):
    """
    Moves of items, and observers that must see each item once.

    Checked: no two shelves have the same item; whatever an observer read was there at one revision, not before the read
    began; every move that was acknowledged is counted in its item.
    """

    name = "shelves"
    weight = 2.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._items = ITEMS[: site.world.choices.stream("shelves").choice((1, 2, 2, 4))]
        self._moves = {item: [0, 0] for item in ITEMS}  # acknowledged; of unknown outcome
        self._shelves = [
            _Shelf(ImpatientNode(lambda: 0, 0), name) for name in SHELVES
        ]  # only to compute their places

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

    def _open(self, worker: Worker, buffer: WriteBuffer | None = None) -> list[_Shelf]:
        return [_Shelf(worker.process, name, buffer) for name in SHELVES]

    # -- writing

    def _move(self, worker: Worker, stream: Stream) -> None:
        move = _Move(self, worker)
        way = stream.choice((self._take_by_key_gen, self._take_by_scan_gen, self._take_all_gen))

        def move_gen(_: Task) -> OpGen[None]:
            buffer = WriteBuffer(worker.process, is_read_only=False, is_serializable=True)
            shelves = self._open(worker, buffer)
            taken = yield from way(stream.sample(shelves, len(shelves)), stream)
            if not taken:
                for shelf in shelves:
                    if (yield from shelf._len_gen()):
                        return
                taken = dict.fromkeys(self._items)  # the first transaction of all
            yield from _think_gen(stream)
            yield from self._put_gen(stream.choice(shelves), taken, move, stream)
            if stream.random() < 0.3:
                yield from self._read_own_gen(shelves, move)
            yield from self._commit_gen(worker, buffer)

        what = f"move by {way.__name__.strip('_')}"
        self.site.begin(worker, self.name, what, move_gen, lambda task: self._moved(task, move), cost=2)

    @staticmethod
    def _take_by_key_gen(shelves: list[_Shelf], stream: Stream) -> OpGen[dict[str, Any]]:
        """Search the shelves for one item, and take it."""
        item = stream.choice(ITEMS)
        for shelf in shelves:
            found = yield from shelf._pop_gen(item, None, None)
            if found is not None:
                return {item: found}
        return {}

    @staticmethod
    def _take_by_scan_gen(shelves: list[_Shelf], stream: Stream) -> OpGen[dict[str, Any]]:
        """Take an item from the first shelf that is not empty."""
        for shelf in shelves:
            found = dict((yield from shelf._items_gen()))
            if found:
                item = stream.choice(sorted(found))
                yield from shelf._delete_gen(item, None)
                return {item: found[item]}
        return {}

    @staticmethod
    def _take_all_gen(shelves: list[_Shelf], stream: Stream) -> OpGen[dict[str, Any]]:
        """Empty a shelf."""
        found = dict((yield from shelves[0]._items_gen()))
        yield from shelves[0]._clear_gen()
        return found

    def _put_gen(self, shelf: _Shelf, taken: dict[str, Any], move: _Move, stream: Stream) -> OpGen[None]:
        values = {item: move.value(item, before) for item, before in taken.items()}
        if stream.random() < 0.3:
            yield from shelf._update_gen(values, {})
            return
        for item, value in values.items():
            try:
                yield from shelf._insert_gen(item, value, None)
            except KeyExists:
                self.site.broken("shelves", f"{item!r} was taken from another shelf, and {shelf.name} has it")

    def _read_own_gen(self, shelves: list[_Shelf], move: _Move) -> OpGen[None]:
        """A transaction sees what it has written, and nothing that it has removed."""
        found: list[tuple[str, Any]] = []
        for shelf in shelves:
            found += yield from shelf._items_gen()
        seen = sorted([item, value] for item, value in found if item in move.values)
        if seen != sorted([item, value] for item, value in move.values.items()):
            self.site.broken("shelves", f"a transaction has written {move.values}, and reads {seen}")

    def _commit_gen(self, worker: Worker, buffer: WriteBuffer) -> OpGen[None]:
        clock = worker.process.clock
        expires_ms = clock() + worker.process.timing.request_timeout_ms
        tx = Transaction(b"", worker.name, b"", 0, expires_ms)
        tx.change = buffer.change(has_branches=False)
        yield from commit_gen(tx, CommitContext(clock, lambda _: None, lambda _: None, {}))

    def _mark(self, worker: Worker, stream: Stream) -> None:
        """Change an item on its shelf, without a transaction."""
        move = _Move(self, worker)
        item, shelf = stream.choice(self._items), stream.choice(self._open(worker))

        def mark_gen(_: Task) -> OpGen[None]:
            before = yield from shelf._get_gen(item, None)
            if before is not None:
                value = move.value(item, before)
                is_there = yield from shelf._compare_and_set_gen(item, before, value, None)
                if not is_there:
                    self.site.wrote(move.values.pop(item)[0], Outcome.REFUSED, "a mark that came too late")

        what = f"mark {item} on {shelf.name}"
        self.site.begin(worker, self.name, what, mark_gen, lambda task: self._moved(task, move), cost=2)

    def _moved(self, task: Task, move: _Move) -> None:
        if isinstance(task.error, TransactionConflict):
            self.site.marks.hit("shelf_conflict")
        for item, (number, moves) in move.values.items():
            self.site.wrote(number, task.outcome, task)
            if moves and task.outcome is not Outcome.REFUSED:
                self._moves[item][task.outcome is Outcome.UNKNOWN] += 1

    # -- reading

    def _look(self, worker: Worker, stream: Stream) -> None:
        """Read all shelves in one transaction, in different ways."""
        since = self.site.revision_min

        def look_gen(_: Task) -> OpGen[Found]:
            buffer = WriteBuffer(worker.process, is_read_only=True, is_serializable=True)
            shelves = self._open(worker, buffer)
            found: Found = {}
            for shelf in stream.sample(shelves, len(shelves)):
                found.update((yield from self._read_gen(shelf, stream)))
                yield from _think_gen(stream)
            return found

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                self._saw(task, task.result, since)

        self.site.begin(worker, self.name, "look at all shelves", look_gen, ended, cost=2)

    def _read_gen(self, shelf: _Shelf, stream: Stream) -> OpGen[Found]:
        found: dict[str, Any] = {}
        if stream.random() < 0.4:
            for item in stream.sample(ITEMS, len(ITEMS)):
                found[item] = yield from shelf._get_gen(item, None)
        else:
            count = (yield from shelf._len_gen()) if stream.random() < 0.3 else None
            found = dict((yield from shelf._items_gen()))
            if count not in (None, len(found)):
                self.site.broken("shelves", f"{shelf.name} has {count} items, and these are all: {found}")
        return self._as_stored(shelf, found)

    def _as_stored(self, shelf: _Shelf, found: dict[str, Any]) -> Found:
        values = {item: found.get(item) for item in (*ITEMS, *found)}
        return {
            shelf.place(item): None if value is None else shelf._encode(value)
            for item, value in values.items()
        }

    def _saw(self, who: object, found: Found, since: int) -> None:
        """
        Check what one transaction read of all shelves.

        Raises:
            PromiseBroken: An item is missing or there twice, or the shelves never were like this.
        """
        counts = {item: sum(found[s.place(item)] is not None for s in self._shelves) for item in self._items}
        if set(counts.values()) not in ({0}, {1}):
            self.site.broken("shelves", f"{who} saw each item so many times: {counts}")
        contents = self.site.contents
        if contents is not None and not contents.were_together(found, since):
            self.site.broken("shelves", f"{who}: no revision since {since} had these shelves")

    def _glance(self, worker: Worker, stream: Stream) -> None:
        """Read one shelf without a transaction."""
        shelf, since = stream.choice(self._open(worker)), self.site.revision_min
        is_count = stream.random() < 0.3

        def ended(task: Task) -> None:
            contents = self.site.contents
            if task.outcome is not Outcome.DONE or contents is None:
                return
            if is_count:
                places = [shelf.place(item) for item in ITEMS]
                is_right = contents.was(
                    places, lambda values: len(places) - values.count(None) == task.result, since
                )
            else:
                is_right = contents.were_together(self._as_stored(shelf, dict(task.result)), since)
            if not is_right:
                self.site.broken("shelves", f"{task}: no revision since {since} had this shelf")

        operation = shelf._len_gen() if is_count else shelf._items_gen()
        self.site.begin(worker, self.name, f"glance at {shelf.name}", operation, ended)

    def check(self) -> None:
        contents = self.site.contents
        if contents is not None:
            for item in self._items:
                there = [s.name for s in self._shelves if contents.value(*s.place(item)) is not None]
                if len(there) > 1:
                    self.site.broken("shelves", f"{item!r} is on {' and '.join(there)}")

    # -- the end

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        found: Found = {}
        buffer = WriteBuffer(worker.process, is_read_only=True, is_serializable=True)
        for shelf in self._open(worker, buffer):
            items = dict((yield from shelf._items_gen()))
            found.update(self._as_stored(shelf, items))
            for item, (number, moves) in items.items():
                self.site.saw(number, item, "the final read")
                known, unknown = self._moves[item]
                if not known <= moves <= known + unknown:
                    self.site.broken(
                        "shelves",
                        f"{item!r} was moved {moves} times; {known} were acknowledged, {unknown} unknown",
                    )
        self._saw("the final read", found, self.site.revision_min)
