"""Tickets in a map: each is inserted once, and `popitem` removes it at most once."""

from __future__ import annotations

from typing import Any, Final

from coordlib.errors import KeyMissing
from coordlib.operations.request import OpGen
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker

__all__ = ["Tickets"]

MAP: Final = "tickets"


class Tickets(Service):
    """
    A ticket that was inserted and not removed must be there at the end.

    Unknown outcomes allow one exception each.
    """

    name = "tickets"
    weight = 1.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._acknowledged: list[int] = []
        self._taken: dict[int, str] = {}
        self._unknown = 0  # removals with an unknown outcome
        self._final: dict[Any, Any] = {}

    def begin(self, worker: Worker) -> None:
        if worker.stream(self.site, self.name).random() < 0.55:
            self._put_in(worker)
        else:
            self._take(worker)

    def _put_in(self, worker: Worker) -> None:
        site = self.site
        value = site.new_value(MAP, f"a ticket by {worker.name}")

        def ended(task: Task) -> None:
            site.wrote(value, task.outcome, task)
            if task.outcome is Outcome.DONE:
                self._acknowledged.append(value)

        handle = site.map(MAP, worker, worker.stream(site, self.name))
        site.begin(worker, self.name, f"put in {value}", handle._insert_gen(value, value, None), ended)

    def _take(self, worker: Worker) -> None:
        site = self.site

        def ended(task: Task) -> None:
            if task.outcome is Outcome.UNKNOWN:
                self._unknown += 1
            elif task.outcome is Outcome.DONE:
                key, value = task.result
                site.saw(value, MAP, task)
                other = self._taken.setdefault(value, str(task))
                if key != value or other != str(task):
                    site.broken("tickets", f"ticket {key} is removed by {task}, but was removed before by {other}")
            elif isinstance(task.error, KeyMissing):
                site.marks.hit("popitem_of_nothing")

        handle = site.map(MAP, worker, worker.stream(site, self.name))
        site.begin(worker, self.name, "take", handle._popitem_gen(), ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        self._final = dict((yield from self.site.map(MAP, worker)._items_gen()))

    def judge(self) -> None:
        site = self.site
        for value in self._final:
            site.saw(value, MAP, "the final read")
            if value in self._taken:
                site.broken("tickets", f"ticket {value} is there at the end, but was removed: {self._taken[value]}")
        lost = [v for v in self._acknowledged if v not in self._final and v not in self._taken]
        if len(lost) > self._unknown:
            site.broken(
                "tickets",
                f"{len(lost)} tickets are missing without a removal ({lost[:10]}), "
                f"but only {self._unknown} removals have an unknown outcome",
            )
