"""The scenario of `format-1-tokens-and-pools.txt`, in which tokens continue from the date and workers are pooled."""

from __future__ import annotations

from coordlib.machine.id_replies import LeasedWindow
from coordlib.machine.ids import IdWindows
from coordlib.machine.locks import Locks
from coordlib.machine.maps import LEASES_MAP, Maps
from coordlib.machine.members import MemberRegistry
from tests.support.frozen_logs.recorder import CLUSTER, Recorder

DATE_MS = 1_800_000_000_000
YEAR_9999_MS = 253_400_000_000_000
SIXTEEN_WORKERS = (41, 12, 4, 1, 0, 1)
ONE_WORKER = (41, 12, 0, 1, 0, 1)


def tokens_and_pools(log: Recorder) -> None:
    log.run(CLUSTER, MemberRegistry.log_time.encode(DATE_MS))
    ann = log.open("ann")
    bob = log.open("bob")
    for date_ms in (0, DATE_MS, YEAR_9999_MS, DATE_MS - 1000, DATE_MS + 1000):
        log.run(ann, Locks.acquire.encode(b"before %d" % date_ms))
        log.run(ann, Maps.put_expiring.encode(LEASES_MAP, b"before %d" % date_ms, b"key", 60_000, False, True))
        log.run(CLUSTER, Locks.continue_tokens.encode(date_ms))

    def lease(session: int, name: bytes, layout: tuple[int, ...] = SIXTEEN_WORKERS) -> LeasedWindow:
        return LeasedWindow(*log.run(session, IdWindows.lease.encode(name, layout, 10_000)))

    unpooled = lease(ann, b"orders")
    lease(bob, b"refunds")
    log.snapshot()
    log.run(CLUSTER, IdWindows.pool_workers.encode())
    log.refuse(ann, IdWindows.renew.encode(b"orders", unpooled.worker, unpooled.lease, 20_000))
    own = lease(ann, b"orders")
    joined = lease(ann, b"invoices")
    log.run(ann, IdWindows.exclude.encode(b"imports", SIXTEEN_WORKERS, 5, [(1, 3)]))
    lease(ann, b"imports")
    log.snapshot()
    log.run(ann, IdWindows.renew.encode(b"invoices", joined.worker, joined.lease, 20_000))
    log.run(ann, IdWindows.return_.encode(b"orders", own.worker, own.lease, own.from_unit + 1))
    lease(bob, b"orders")

    lease(ann, b"first", ONE_WORKER)
    overbooked = lease(bob, b"second", ONE_WORKER)
    log.run(bob, IdWindows.renew.encode(b"second", overbooked.worker, overbooked.lease, 20_000))
    log.run(bob, IdWindows.skip.encode(log.machine.date_ms + 600_000))
    lease(bob, b"second", ONE_WORKER)
    lease(bob, b"first", ONE_WORKER)
