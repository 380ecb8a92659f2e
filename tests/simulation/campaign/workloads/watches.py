"""A workload that tests watches by subscribing to keys that the other workloads write."""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.base import encode_name
from coordlib.api.encoding.codec import Span, encode_key, key_range
from coordlib.api.feeds.feed import Feed
from coordlib.api.maps.changes import MapFeed, revision_gen, single_key_span
from coordlib.errors import RevisionCompacted
from coordlib.machine.maps import VALUE_AT
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Service, Task, Worker, WorkloadEnv

__all__ = ["Watches"]

MAPS: Final = {"registers": "r", "counters": "c", "flags-0": "a"}
"""The maps to watch, each with a prefix that matches some of its keys."""

FOLLOW_MS_MAX: Final = 12_000
WATCHES_MAX: Final = 3  # per process


class Watches(Service):
    """
    Checks that a watch returns each change to its keys exactly once and in order, whichever member serves it.

    A watch's revision must never decrease, and the watch must raise an error if changes have been compacted away.
    """

    name = "watches"
    weight = 0.5

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._ends = [0]  # the revisions at which watches have stopped, for later watches to resume from
        self._counts: dict[Worker, int] = {}

    def worker_started(self, worker: Worker) -> None:
        self._counts[worker] = 0

    def worker_ended(self, worker: Worker) -> None:
        del self._counts[worker]

    def begin(self, worker: Worker) -> None:
        if self._counts[worker] >= WATCHES_MAX:
            return
        env, stream = self.env, worker.stream(self.env, self.name)
        name = stream.choice(list(MAPS))
        span = self._span(stream, MAPS[name])
        since = stream.choice(self._ends) if stream.random() < 0.4 else None
        until_ms = worker.process.clock() + stream.randint(0, FOLLOW_MS_MAX)
        # A watch is mostly idle. Reserving its client here keeps it from counting against `outstanding_max`.
        client = worker.take_client()

        def follow_gen(_: Task) -> OpGen[None]:
            floor = env.revision_min
            begin = (yield from revision_gen(worker.process)) if since is None else since
            if since is None and begin < floor:
                env.fail("watches", f"a watch begins at revision {begin}, but {floor} was there before it")
            feed = MapFeed(worker.process, encode_name(name, "map"), span, begin)
            seen = begin
            while worker.process.clock() < until_ms and not env.is_stopped:
                seen = yield from self._fetch_gen(worker, name, span, feed, seen, until_ms)
            self._ends.append(feed.since)

        def ended(task: Task) -> None:
            worker.return_client(client)
            if worker in self._counts:
                self._counts[worker] -= 1
            if isinstance(task.error, RevisionCompacted):
                env.marks.hit("watch_too_late")

        self._counts[worker] += 1
        what = f"watch of {name} {span} since {since}"
        env.begin(worker, self.name, what, follow_gen, ended, client=client)

    def _span(self, stream: RandomStream, prefix: str) -> Span:
        return stream.choice([(b"", None), key_range(prefix), single_key_span(encode_key(f"{prefix}0"))])

    def _fetch_gen(self, worker: Worker, name: str, span: Span, feed: Feed, seen: int, until_ms: int) -> OpGen[int]:
        """Fetch the changes after revision `seen`, compare them with the model, and return the new revision."""
        env, member = self.env, worker.process._kernel.local.member
        rows = yield from feed.next_items_gen(until_ms)
        if rows and worker.process._kernel.local.member != member:
            env.marks.hit("watch_moved")
        if feed.since < seen:
            env.fail("watches", f"a watch in {worker.name} fell from revision {seen} to {feed.since}")
        found: list[Any] = [
            (revision, key, *[None if record is None else record[VALUE_AT:] for record in records])
            for _, revision, _, key, *records in rows
        ]
        expected = env.contents.changes(encode_name(name, "map"), span, seen, feed.since)
        revisions = [change[0] for change in found]
        if revisions != sorted(revisions) or sorted(found, key=lambda change: change[:2]) != expected:
            env.fail(
                "watches",
                f"a watch in {worker.name} of the changes after revision {seen} returned {found} up to {feed.since}, "
                f"but there were {expected}",
            )
        return feed.since
