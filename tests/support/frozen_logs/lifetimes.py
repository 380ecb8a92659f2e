"""The scenario of `format-1-lifetimes.txt`, in which changes of values are refused for keys that have a lifetime."""

from __future__ import annotations

from coordlib.machine.maps import Maps
from coordlib.machine.transactions import Transactions
from tests.support.frozen_logs.recorder import Recorder


def lifetimes(log: Recorder) -> None:
    ann = log.open("ann")
    log.run(ann, Maps.put.encode(b"m", b"permanent", b"1"))
    log.run(ann, Maps.put_expiring.encode(b"m", b"expiring", b"1", 60_000, False))
    log.run(ann, Maps.put_expiring.encode(b"m", b"ephemeral", b"1", None, True))
    log.run(ann, Maps.compare_and_change.encode(b"m", b"permanent", b"1", b"2"))
    creation = Maps.change_key.part(b"m", b"new", b"1")
    for key in (b"expiring", b"ephemeral"):
        log.run(ann, Maps.compare_and_change.encode(b"m", key, b"0", b"2"))
        log.refuse(ann, Maps.compare_and_change.encode(b"m", key, b"1", b"2"))
        log.refuse(ann, Transactions.decide.encode(b"", writes=[creation, Maps.change_key.part(b"m", key, b"2")]))
    log.snapshot()
    then = [creation, Maps.change_key.part(b"m", b"permanent", b"3")]
    log.run(
        ann, Transactions.decide.encode(b"", writes=then, otherwise=[Maps.change_key.part(b"m", b"expiring", b"2")])
    )
