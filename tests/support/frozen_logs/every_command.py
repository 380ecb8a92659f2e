"""
The scenario of `format-1-every-command.txt`, in which each command, condition and write of 0.7.0 takes effect.

Changing this module does not change that file. Put new commands into a new scenario.
"""

from __future__ import annotations

from collections.abc import Sequence

from coordlib.cbor import encode
from coordlib.machine.commands import Part
from coordlib.machine.counters import Counters
from coordlib.machine.id_replies import LeasedWindow
from coordlib.machine.ids import IdWindows
from coordlib.machine.locks import SHARED, Locks
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.streams import ANY, EXISTS, NO_STREAM, Streams
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.txn.gtid import join_gtid
from tests.support.frozen_logs.recorder import CLUSTER, Recorder

DATE_OFFSET_MS = 1_800_000_000_000
LAYOUT = (41, 12, 10, 1, 0, 1)
BRANCHES = [("orders", "a", b"first"), ("stock", "b", b"second")]


def every_command(log: Recorder) -> None:
    log.run(CLUSTER, MemberRegistry.log_time.encode(DATE_OFFSET_MS))
    for part in (_members, _locks, _maps, _ids, _counters_and_services, _streams, _transactions):
        part(log)
    log.snapshot()
    _endings(log)


def _members(log: Recorder) -> None:
    operator = log.open("operator")
    log.run(CLUSTER, MemberRegistry.record_disk.encode("a", b"a" * 16))
    log.run(CLUSTER, MemberRegistry.record_disk.encode("b", b"b" * 16))
    log.refuse(CLUSTER, MemberRegistry.record_disk.encode("b", b"x" * 16))
    log.run(CLUSTER, MemberRegistry.record_endpoint.encode("a", b"a" * 16, "tcp://a:2"))
    log.run(operator, MemberRegistry.request.encode([("c", "tcp://c:1", True), ("d", "tcp://d:1", False)], [], [], []))
    log.run(CLUSTER, MemberRegistry.settle.encode(["a", "b", "c"], ["d"]))
    log.run(operator, MemberRegistry.request.encode([], ["c"], [("b", "tcp://b:2")], ["d"]))
    log.snapshot()
    log.run(CLUSTER, MemberRegistry.settle.encode(["a", "d"], []))
    log.run(operator, Sessions.close.encode())


def _locks(log: Recorder) -> None:
    ann = log.open("ann")
    bob = log.open("bob")
    _, token, _ = log.run(ann, Locks.acquire.encode(b"door"))
    acquisition = log.sequences[ann]
    log.run(bob, Locks.acquire.encode(b"door", False))
    log.run(bob, Locks.acquire.encode(b"door"))
    log.run(ann, Maps.put.encode_guarded((b"door", token), b"guarded", b"key", b"in time"))
    log.run(ann, Locks.release.encode(b"door", acquisition))
    log.refuse(ann, Maps.put.encode_guarded((b"door", token), b"guarded", b"key", b"too late"))
    log.run(ann, Locks.revoke.encode(b"door"))

    for session in (ann, bob, ann):
        log.run(session, Locks.claim.encode([b"pool"], permits=2))
    log.run(ann, Locks.claim.encode([b"book"], permits=SHARED))
    log.run(bob, Locks.claim.encode([b"book"], permits=SHARED))
    log.run(ann, Locks.claim.encode([b"left", b"right"]))
    log.run(bob, Locks.acquire.encode(b"right"))
    log.run(bob, Locks.seize.encode(b"right"))

    crashed = log.open("crashed")
    log.run(crashed, Locks.claim.encode([b"delayed"], delay_ms=500))
    log.run(bob, Locks.acquire.encode(b"delayed"))
    log.run(CLUSTER, Sessions.checkpoint.encode([(crashed, 1200), (ann, 9000)]))
    log.run(CLUSTER, Sessions.expire.encode([crashed]))
    log.refuse(crashed, Locks.acquire.encode(b"door"))
    log.snapshot()
    log.wait(600)
    log.run(CLUSTER, Locks.tidy.encode())


def _maps(log: Recorder) -> None:
    writer = log.open("writer")
    log.run(writer, Maps.keep_history.encode(b"stock", 5, 60_000))
    log.run(writer, Maps.limit_history.encode(8 << 20))
    log.run(writer, Maps.put.encode(b"stock", b"apples", b"1"))
    log.run(writer, Maps.insert.encode(b"stock", b"pears", b"2"))
    log.refuse(writer, Maps.insert.encode(b"stock", b"pears", b"3"))
    log.run(writer, Maps.setdefault.encode(b"stock", b"plums", b"4"))
    log.run(writer, Maps.setdefault.encode(b"stock", b"plums", b"5"))
    log.run(writer, Maps.update.encode(b"stock", {b"figs": b"6", b"dates": b"7", b"limes": b"8"}))
    log.run(writer, Maps.compare_and_set.encode(b"stock", b"figs", b"6", b"9"))
    log.run(writer, Maps.compare_and_set.encode(b"stock", b"figs", b"6", b"10"))
    log.run(writer, Maps.compare_and_set.encode(b"stock", b"limes", b"8", None))
    log.run(writer, Maps.delete.encode(b"stock", b"dates"))
    log.run(writer, Maps.pop.encode(b"stock", b"pears"))
    log.run(writer, Maps.popitem.encode(b"stock"))
    log.run(writer, Maps.add.encode(b"visits", b"home", 5))
    log.repeat()
    log.run(writer, Maps.add.encode(b"visits", b"home", -2, 100))
    log.run(writer, Maps.put.encode(b"visits", b"text", encode("many")))
    log.refuse(writer, Maps.add.encode(b"visits", b"text", 1))

    log.run(writer, Maps.put_expiring.encode(b"cache", b"brief", b"1", 100, False))
    log.run(writer, Maps.put_expiring.encode(b"cache", b"lasting", b"2", 3_600_000, False, True))
    log.run(writer, Maps.put_expiring.encode(b"cache", b"ephemeral", b"3", None, True))
    log.run(writer, Maps.setdefault.encode(b"cache", b"default", b"4", 100))
    log.run(writer, Maps.compare_and_set.encode(b"cache", b"new", None, b"5", 100))
    log.run(writer, Maps.update.encode(b"scratch", {b"x": b"1", b"y": b"2"}, 3_600_000))
    log.run(writer, Maps.clear.encode(b"scratch"))
    log.snapshot()
    log.wait(200)
    log.run(CLUSTER, Maps.tidy.encode())


def _ids(log: Recorder) -> None:
    minter = log.open("minter")
    log.run(minter, IdWindows.exclude.encode(b"orders", LAYOUT, 5, [(0, 2), (7, 9)]))
    first = LeasedWindow(*log.run(minter, IdWindows.lease.encode(b"orders", LAYOUT, 10_000)))
    second = LeasedWindow(*log.run(minter, IdWindows.lease.encode(b"orders", LAYOUT, 10_000)))
    log.wait(50)
    log.run(minter, IdWindows.renew.encode(b"orders", first.worker, first.lease, 20_000, first.from_unit + 50))
    log.run(minter, IdWindows.return_.encode(b"orders", second.worker, second.lease, second.from_unit + 10))
    log.run(minter, IdWindows.lease.encode(b"orders", LAYOUT, 10_000))
    log.run(minter, IdWindows.lease.encode(b"invoices", (39, 8, 16, 10, 1_409_529_600_000, 0), 5000))
    log.refuse(minter, IdWindows.lease.encode(b"invoices", LAYOUT, 5000))


def _counters_and_services(log: Recorder) -> None:
    host = log.open("host")
    log.run(host, Counters.add.encode(b"hits", 3))
    log.run(host, Counters.set.encode(b"balance", -7))
    log.run(host, Services.register.encode("billing", "a:1"))
    log.run(host, Services.register.encode("shipping", "a:1"))
    log.run(host, Services.unregister.encode("shipping"))


def _events(*numbers: int) -> list[tuple[bytes, str, bytes, bytes]]:
    return [(number.to_bytes(16), "Placed", encode({"number": number}), b"") for number in numbers]


def _streams(log: Recorder) -> None:
    author = log.open("author")
    log.run(CLUSTER, Streams.introduce.encode())
    # A stream of more than 32 events has a trail with two levels.
    log.run(author, Streams.append.encode(b"order-1", NO_STREAM, _events(*range(1, 35))))
    log.run(author, Streams.append.encode(b"order-1", 34, [(b"m" * 16, "Paid", b"data", b"metadata")]))
    log.refuse(author, Streams.append.encode(b"order-1", 34, _events(40)))
    for _ in range(2):
        log.run(author, Streams.append.encode(b"order-2", ANY, _events(41, 42), 77))
    log.run(author, Streams.delete.encode(b"order-2", 2))
    log.run(author, Streams.append.encode(b"order-2", NO_STREAM, _events(43)))
    log.run(author, Streams.retain.encode(20, 1000))
    log.run(author, Streams.append.encode(b"order-1", EXISTS, _events(44)))
    log.snapshot()
    for _ in range(2):  # the first command notes the time, and the second drops the events that are older
        log.wait(2000)
        log.run(CLUSTER, Streams.tidy.encode())


def _transactions(log: Recorder) -> None:
    clerk = log.open("clerk")
    log.run(clerk, Transactions.catch_up.encode(log.machine.kind(Transactions).now_ms + 5000))

    def new_gtid() -> bytes:
        return join_gtid(log.machine.kind(Transactions).now_ms, clerk, 0)

    def decide(expected: TxStatus, command: bytes) -> None:
        assert log.run(clerk, command)[0] == expected

    def conflict(conditions: Sequence[Part]) -> None:
        writes = [Maps.put_key.part(b"ledger", b"never", b"written")]
        decide(TxStatus.ABORTED, Transactions.decide.encode(new_gtid(), conditions=conditions, writes=writes))

    (revision,) = log.run(clerk, Maps.update.encode(b"ledger", {b"a": b"1", b"b": b"2", b"c": b"3"}, 3_600_000))
    _, token, _ = log.run(clerk, Locks.acquire.encode(b"ledger"))
    acquisition = log.sequences[clerk]
    first_id = (50).to_bytes(16)
    conditions = [
        Maps.key_is_at.part(b"ledger", b"a", revision),
        Maps.range_is_at.part(b"ledger", revision, b"a", b"z"),
        Maps.key_equals.part(b"ledger", b"b", b"2"),
        Counters.equals.part(b"hits", 3),
        Streams.is_at.part(b"order-2", 3, 2),
        Streams.has_receipt.part(b"order-2", first_id, 0),
        Locks.is_free.part(b"unused"),
    ]
    writes = [
        Maps.put_key.part(b"ledger", b"a", b"4", None, True),
        Maps.put_key.part(b"ledger", b"d", b"5", 7_200_000),
        Maps.delete_key.part(b"ledger", b"b"),
        Counters.increase.part(b"hits", 2),
        Counters.replace.part(b"balance", 10),
        Streams.append_events.part(b"order-2", _events(50, 51)),
        Streams.remember.part(b"order-2", first_id, 88, (51).to_bytes(16)),
        Locks.give_back.part(b"ledger", acquisition),
    ]
    finished = new_gtid()
    deadline_ms = log.machine.kind(Transactions).now_ms + 5000
    guards = [(b"ledger", token)]
    decide(TxStatus.COMMITTED, Transactions.decide.encode(finished, deadline_ms, BRANCHES, guards, conditions, writes))
    log.run(clerk, Locks.acquire.encode(b"ledger"))  # waits, because the unfinished branches pin the lock
    log.snapshot()
    log.run(clerk, Transactions.forget.encode([(finished, b"first"), (finished, b"second")]))

    # The transaction above has made each of its conditions false.
    log.run(clerk, Locks.acquire.encode(b"unused"))
    for condition in conditions:
        conflict([condition])
    otherwise = [Maps.put_key.part(b"ledger", b"e", b"6")]
    decide(TxStatus.COMMITTED, Transactions.decide.encode(new_gtid(), conditions=conditions, otherwise=otherwise))
    decide(TxStatus.COMMITTED, Transactions.decide.encode(b"", writes=[Counters.increase.part(b"hits", 1)]))
    decide(TxStatus.ABORTED, Transactions.decide.encode(new_gtid(), 1, BRANCHES))
    decide(TxStatus.ABORTED, Transactions.decide.encode(new_gtid(), guards=guards))

    pending = new_gtid()
    decide(TxStatus.COMMITTED, Transactions.decide.encode(pending, participants=BRANCHES))
    decide(TxStatus.COMMITTED, Transactions.resolve.encode(pending))
    log.run(clerk, Transactions.heuristic.encode(pending, b"first", "rolled back", "ann"))

    _, token, _ = log.run(clerk, Locks.acquire.encode(b"pinned"))
    acquisition = log.sequences[clerk]
    resolved = new_gtid()
    log.run(clerk, Transactions.pin.encode(resolved, BRANCHES, [(b"pinned", token)]))
    log.run(clerk, Locks.release.encode(b"pinned", acquisition))
    decide(TxStatus.ABORTED, Transactions.resolve.encode(resolved))
    decide(TxStatus.ABORTED, Transactions.decide.encode(resolved, participants=BRANCHES))


def _endings(log: Recorder) -> None:
    """Record the commands that follow a restore, and then expire every other session with all that it holds."""
    sessions = [live.session for live in log.machine.sessions.live()]
    operator = log.open("restorer")
    now_ms = log.machine.kind(Transactions).now_ms
    log.run(operator, IdWindows.skip.encode(log.machine.date_ms + 600_000))
    log.run(operator, IdWindows.lease.encode(b"orders", LAYOUT, 10_000))
    log.run(operator, Transactions.skip.encode(now_ms))
    assert log.run(operator, Transactions.resolve.encode(join_gtid(now_ms - 1, 1, 0)))[0] == TxStatus.UNKNOWN
    log.run(CLUSTER, Sessions.expire.encode(sessions))
    log.run(CLUSTER, Maps.tidy.encode())
