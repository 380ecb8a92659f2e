"""
Operators transfer the leadership and take backups.

At the end, each backup is restored, as if the cluster were lost.
"""

from __future__ import annotations

from typing import Final

from coordlib.api.admin.admin import pieces_gen, transfer_gen
from coordlib.machine import Machine
from coordlib.machine.ids import DEFAULT_EPOCH_MS, SKIP_MS_MAX, IdWindows
from coordlib.machine.locks import Locks
from coordlib.machine.streams import StoredEvent, Streams
from coordlib.machine.transactions import Transactions
from coordlib.node.process.restore import load_backup, skip_ahead
from coordlib.storage.memory import MemoryEvents
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker

__all__ = ["Operators"]

PAUSE_MS: Final = 4000
"""Between two operations. Each is much more expensive than those of other services."""


class Operators(Service):
    """A backup is whole, and not older than its beginning. A restore skips all that the cluster has given since."""

    name = "operators"
    weight = 0.5

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._next_ms = 0
        self._states: list[Machine] = []
        self._backups: list[Task] = []

    def begin(self, worker: Worker) -> None:
        site = self.site
        if site.world.now < self._next_ms:
            return
        self._next_ms = site.world.now + PAUSE_MS
        chance = worker.stream(site, self.name)
        if chance.random() < 0.5:
            self._back_up(worker)
            return

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                site.marks.hit("leadership_transferred")

        target = chance.choice((None, *site.world.members))
        site.begin(worker, self.name, f"transfer to {target}", transfer_gen(worker.process, target), ended)

    def check(self) -> None:
        # In tiny pieces over a slow network, a backup may take longer than the whole run.
        while self.site.is_stopped and self._backups:
            self._backups.pop().cancel()

    def _back_up(self, worker: Worker) -> None:
        site, revision_min = self.site, self.site.revision_min
        pieces: list[bytes] = []

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            events = MemoryEvents()
            machine, _ = load_backup(pieces, events)
            machine.check_invariants()
            if not revision_min <= machine.applied_index == task.result:
                site.broken(
                    "backups", f"{task} has the state of {machine.applied_index}, and began after {revision_min}"
                )
            for position in range(machine.kind(Streams).first, machine.kind(Streams).next):
                if StoredEvent.unpack(events.read(position, 1, 0)[0]).position != position:
                    site.broken("backups", f"{task} has another event at position {position}")
            self._states.append(machine)

        self._backups.append(site.begin(worker, self.name, "backup", pieces_gen(worker.process, pieces.append), ended))

    def judge(self) -> None:
        site = self.site
        original: Machine = site.world.up_members[0].machine
        if not site.are_clocks_bounded or original.date_ms < DEFAULT_EPOCH_MS:
            return  # a restore needs the time of day
        machines = [original, *self._states]
        now_ms = max(machine.date_ms for machine in machines)
        # The lost cluster may have skipped ids, or its date may have gone back. Then the operator has to say how far.
        lead_ms = original.kind(IdWindows).lead_ms()
        ahead_ms = max(lead_ms, *[each.kind(Transactions).now_ms - each.date_ms for each in machines])
        if ahead_ms > SKIP_MS_MAX // 2:
            return  # a restore would refuse it
        ids_until_ms = original.date_ms + lead_ms + original.limits.ids_window_ms_max
        before = original
        for machine in reversed(self._states):  # each restored cluster is lost in turn, and an older backup follows
            now_ms += 1
            skip_ahead(machine, now_ms, now_ms + ahead_ms)
            machine.check_invariants()
            site.marks.hit("backup_restored")
            for what, is_repeated in {
                "sessions": len(machine.sessions) > 0,
                "revisions": machine.applied_index <= before.applied_index,
                "tokens": _last_token(machine) < _last_token(before),
                "ids": machine.kind(IdWindows).floor_ms < ids_until_ms,
                "transactions": machine.kind(Transactions).horizon_ms <= before.kind(Transactions).now_ms,
            }.items():
                if is_repeated:
                    site.broken("restores", f"a restored cluster may repeat {what} of the lost one")
            before = machine


def _last_token(machine: Machine) -> tuple[int, int]:
    return machine.kind(Locks).epoch, machine.kind(Locks).grants
