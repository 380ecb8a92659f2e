"""A workload that overloads the leader with bursts of large reads and writes."""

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
    Sends bursts of requests, and checks that overload does not cause stale reads.

    A read must reflect every write that was acknowledged before the read began. The other services keep running during
    a burst, so their guarantees are also tested under overload.
    """

    name = "bursts"
    weight = 0.2

    def begin(self, worker: Worker) -> None:
        process, env = worker.process, self.env

        def burst(kind: RequestKind, bodies: list[bytes]) -> Together:
            return Together([Request(kind, body, process.clock() + process.request_timeout_ms) for body in bodies])

        def burst_gen(task: Task) -> OpGen[None]:
            values = [b"%d.%d" % (env.world.now, number) + PADDING for number in range(WRITES)]
            writes = yield burst(RequestKind.COMMAND, [Maps.put.encode(MAP, b"key", value) for value in values])
            revisions = [commands.decode_reply(write.value)[0] for write in writes if isinstance(write, Success)]
            if not revisions:
                return
            counters = env.world.leader.kernel.scheduler.counters if env.world.leader else {}
            before = dict(counters)
            reads = yield burst(RequestKind.QUERY, [Maps.get.encode(MAP, b"key")] * READS)
            if counters != before:
                env.marks.hit("burst_waited")
            current = [value for at, value in env.contents.changes_of((MAP, b"key")) if at >= max(revisions)]
            for read in reads:
                if not isinstance(read, Success):
                    if isinstance(read.error, Overloaded):
                        env.marks.hit("burst_refused")
                elif env.are_reads_current and commands.decode_reply(read.value)[0] not in current:
                    env.fail("bursts", f"{task} read a value from before revision {max(revisions)}")

        env.begin(worker, self.name, "a burst of writes and reads", burst_gen, lambda _: None)
