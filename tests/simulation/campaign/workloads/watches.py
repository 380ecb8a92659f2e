"""Watches: processes follow keys that the other services write."""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.encoding.codec import Span, encode_key, encode_name, key_range
from coordlib.api.feeds.feed import Feed
from coordlib.api.maps.watches import MapFeed, only, revision_gen
from coordlib.errors import RevisionCompacted
from coordlib.machine.maps import VALUE_AT
from coordlib.operations.request import OpGen
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Service, Site, Task, Worker

__all__ = ["Watches"]

MAPS: Final = {"registers": "r", "counters": "c", "flags-0": "a"}
"""With the beginning of some keys."""

FOLLOW_MS_MAX: Final = 12_000
WATCHES_MAX: Final = 3  # in one process


class Watches(Service):
    """
    Checked: a watch returns exactly the changes that the log has made to its keys, each once and in order, whichever
    members answer. Its revision never falls. If the history lacks some changes, it says so.
    """

    name = "watches"
    weight = 0.5

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._ends = [0]  # revisions at which watches have ended: others go on from there
        self._counts: dict[Worker, int] = {}

    def worker_started(self, worker: Worker) -> None:
        self._counts[worker] = 0

    def worker_ended(self, worker: Worker) -> None:
        del self._counts[worker]

    def begin(self, worker: Worker) -> None:
        if self._counts[worker] >= WATCHES_MAX:
            return
        site, stream = self.site, worker.stream(self.site, self.name)
        name = stream.choice(list(MAPS))
        span = self._span(stream, MAPS[name])
        since = stream.choice(self._ends) if stream.random() < 0.4 else None
        until_ms = worker.process.clock() + stream.randint(0, FOLLOW_MS_MAX)
        client = worker.take_client()  # it waits most of the time, and shall not keep the process from other work

        def follow_gen(_: Task) -> OpGen[None]:
            floor = site.revision_min
            begin = (yield from revision_gen(worker.process)) if since is None else since
            if since is None and begin < floor:
                site.broken("watches", f"a watch begins at revision {begin}, but {floor} was there before it")
            feed = MapFeed(worker.process, encode_name(name, "map"), span, begin)
            seen = begin
            while worker.process.clock() < until_ms and not site.is_stopped:
                seen = yield from self._fetch_gen(worker, name, span, feed, seen, until_ms)
            self._ends.append(feed.since)

        def ended(task: Task) -> None:
            worker.give_client(client)
            if worker in self._counts:
                self._counts[worker] -= 1
            if isinstance(task.error, RevisionCompacted):
                site.marks.hit("watch_too_late")

        self._counts[worker] += 1
        what = f"watch of {name} {span} since {since}"
        site.begin(worker, self.name, what, follow_gen, ended, client=client)

    def _span(self, stream: RandomStream, prefix: str) -> Span:
        return stream.choice([(b"", None), key_range(prefix), only(encode_key(f"{prefix}0"))])

    def _fetch_gen(self, worker: Worker, name: str, span: Span, feed: Feed, seen: int, until_ms: int) -> OpGen[int]:
        """Fetch the changes after the revision `seen`, and compare them with the model. Returns what is seen now."""
        site, member = self.site, worker.process._kernel.local.member
        rows = yield from feed.fetch_gen(until_ms)
        if rows and worker.process._kernel.local.member != member:
            site.marks.hit("watch_moved")
        if feed.since < seen:
            site.broken("watches", f"a watch in {worker.name} fell from revision {seen} to {feed.since}")
        found: list[Any] = [
            (revision, key, *[None if record is None else record[VALUE_AT:] for record in records])
            for _, revision, _, key, *records in rows
        ]
        expected = site.contents.changes(encode_name(name, "map"), span, seen, feed.since)
        revisions = [change[0] for change in found]
        if revisions != sorted(revisions) or sorted(found, key=lambda change: change[:2]) != expected:
            site.broken(
                "watches",
                f"a watch in {worker.name} of the changes after revision {seen} returned {found} up to {feed.since}, "
                f"but there were {expected}",
            )
        return feed.since
