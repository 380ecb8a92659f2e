"""Overload: a process sends many large reads or writes at once."""

from __future__ import annotations

from typing import Final

from coordlib.errors import Overloaded
from coordlib.machine import commands
from coordlib.machine.maps import Maps
from coordlib.operations.request import OpGen, Request, Success, Together
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign.workloads.base import Service, Task, Worker

__all__ = ["Bursts"]

MAP: Final = b"bursts"
PADDING: Final = bytes(600)
READS: Final = 30
WRITES: Final = 4


class Bursts(Service):
    """
    Checks that, however long a read has waited, it returns the write that was acknowledged before it, or a later one.

    The checks of the other services show that their promises hold in the meantime.
    """

    name = "bursts"
    weight = 0.2

    def begin(self, worker: Worker) -> None:
        process, site = worker.process, self.site

        def burst(kind: RequestKind, bodies: list[bytes]) -> Together:
            return Together([Request(kind, body, process.clock() + process.request_timeout_ms) for body in bodies])

        def burst_gen(task: Task) -> OpGen[None]:
            values = [b"%d.%d" % (site.world.now, number) + PADDING for number in range(WRITES)]
            writes = yield burst(RequestKind.COMMAND, [Maps.put.encode(MAP, b"key", value) for value in values])
            revisions = [commands.decode_reply(write.value)[0] for write in writes if isinstance(write, Success)]
            if not revisions:
                return
            counters = site.world.leader.kernel.scheduler.counters if site.world.leader else {}
            before = dict(counters)
            reads = yield burst(RequestKind.QUERY, [Maps.get.encode(MAP, b"key")] * READS)
            if counters != before:
                site.marks.hit("burst_waited")
            current = [value for at, value in site.contents.changes_of((MAP, b"key")) if at >= max(revisions)]
            for read in reads:
                if not isinstance(read, Success):
                    if isinstance(read.error, Overloaded):
                        site.marks.hit("burst_refused")
                elif site.are_reads_current and commands.decode_reply(read.value)[0] not in current:
                    site.broken("bursts", f"{task} read a value from before revision {max(revisions)}")

        site.begin(worker, self.name, "a burst of writes and reads", burst_gen, lambda _: None)
