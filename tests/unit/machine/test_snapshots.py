"""Check that snapshots can be taken while commands run, are identical on every member, and are restored atomically."""

from __future__ import annotations

import gc
import random
import tracemalloc

import pytest

from coordlib.cbor import encode
from coordlib.errors import LocalProtocolError, ProtocolError, RemoteProtocolError
from coordlib.machine.counters import Counters
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.machine import KINDS, Machine, begin_outline
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.snapshots import PREAMBLE, Block, UnknownSnapshot, pack_block
from coordlib.machine.streams import ANY, Streams
from coordlib.machine.table import Table
from coordlib.machine.transactions import Transactions
from tests.support.harnesses.machine import MachineDriver, restore, snapshot


def populated(seed: int = 1, limits: Limits | None = None) -> MachineDriver:
    """Return a driver whose machine has records of every kind."""
    rng = random.Random(seed)
    driver = MachineDriver(limits)
    sessions = [driver.open(f"worker-{number}", 5000 + number) for number in range(5)]
    driver.run(0, MemberRegistry.record_disk.encode("a", bytes(range(16))))
    driver.run(0, Sessions.checkpoint.encode([(sessions[1], 1234)]))
    for _ in range(400):
        apply_random_command(driver, rng, sessions)
        driver.now_ms += rng.randrange(10)
    return driver


def apply_random_command(driver: MachineDriver, rng: random.Random, sessions: list[int]) -> None:
    """Apply a random command in one of `sessions`."""
    session = rng.choice(sessions)
    name = b"map-%d" % rng.randrange(3)
    key = b"key-%d" % rng.randrange(200)
    lock = b"lock-%d" % rng.randrange(10)
    ids = b"ids-%d" % rng.randrange(2)
    mint_ms = driver.now_ms - rng.randrange(20)
    gtid = mint_ms.to_bytes(6) + session.to_bytes(8) + rng.randrange(2).to_bytes(2)
    branches = [("db", "a", b"%d" % number) for number in range(rng.randrange(3))]
    known = [row[0] for row in driver.ask(Transactions.listing.encode(None, 50, True))[0]]
    operation = rng.choice(
        [
            IdWindows.lease.encode(ids, (41, 12, 3, 1, 1, 1), rng.randrange(1, 200)),
            IdWindows.renew.encode(ids, rng.randrange(8), rng.randrange(1, 50), 100),
            IdWindows.return_.encode(ids, rng.randrange(8), rng.randrange(1, 50), rng.randrange(4000)),
            IdWindows.skip.encode(driver.now_ms + 10) if rng.random() < 0.05 else Maps.put.encode(name, key, b"x"),
            Transactions.decide.encode(
                gtid,
                driver.now_ms + rng.randrange(-1, 9),
                participants=branches,
                conditions=[Maps.range_is_at.part(name, 0)] if rng.random() < 0.5 else [],
                writes=[
                    Maps.put_key.part(name, key, b"t"),
                    Maps.delete_key.part(b"map-0", key),
                    Locks.give_back.part(lock, rng.randrange(1, 100)),
                ],
            ),
            Streams.append.encode(
                name, ANY, [(rng.randbytes(16), "Placed", key, b"")] * rng.randrange(1, 9), len(key) % 2
            ),
            Streams.retain.encode(rng.randrange(50), rng.randrange(50)),
            Transactions.resolve.encode(gtid),
            Transactions.forget.encode([(item, b"%d" % rng.randrange(3)) for item in known]),
            Transactions.heuristic.encode(gtid, b"0", rng.choice(["", "rolled back"]), "somebody"),
            Services.register.encode(f"service-{rng.randrange(3)}", f"{rng.randrange(2)}"),
            Services.unregister.encode(f"service-{rng.randrange(3)}"),
            Counters.add.encode(name, rng.randrange(-3, 4)),
            Maps.put.encode(name, key, rng.randbytes(rng.randrange(50))),
            Maps.delete.encode(name, key),
            Maps.update.encode(name, {b"key-%d" % rng.randrange(200): b"u" for _ in range(5)}),
            Locks.acquire.encode(lock),
            Locks.release.encode(lock, rng.randrange(1, 100)),
            Maps.popitem.encode(name),
            Maps.clear.encode(name) if rng.random() < 0.05 else Maps.insert.encode(name, key, b"i"),
        ]
    )
    acknowledged = max(0, driver.sequences.get(session, 0) - rng.randrange(1, 60))
    driver.apply(session, operation, acknowledged=acknowledged)


def test_a_restored_machine_has_the_same_state_as_the_original() -> None:
    limits = Limits(maps_max=17)
    driver = populated(limits=limits)
    driver.machine.kind(Locks).epoch = 2  # as after a restore from a backup
    other = restore(snapshot(driver.machine))
    other.check_invariants()
    assert driver.machine.digest() == other.digest()
    assert limits == other.limits
    assert driver.machine.members() == other.members()
    assert list(driver.machine.sessions.live()) == list(other.sessions.live())
    differing = {name for name, count in driver.machine.counters.items() if count != other.counters[name]}
    assert differing <= {"errors", "duplicates", "garbage_leaves"}  # each member counts these for itself
    assert (driver.machine.elapsed_ms, 2) == (other.elapsed_ms, other.kind(Locks).epoch)


def test_snapshot_bytes_depend_on_neither_the_slice_size_nor_the_member() -> None:
    driver = populated()
    expected = snapshot(driver.machine, 1 << 20)
    assert expected == snapshot(driver.machine, 7)
    assert expected == snapshot(driver.replay(), 1000)
    assert expected == snapshot(restore(expected), 4096)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_snapshot_holds_the_state_from_when_it_was_started(seed: int) -> None:
    driver = populated(seed)
    rng = random.Random(seed)
    expected = snapshot(driver.machine)
    source = driver.machine.begin_snapshot()
    sessions = [item.session for item in driver.machine.sessions.live()]
    parts = []
    while (data := source.next(rng.randrange(1, 600))) is not None:
        parts.append(data)
        for _ in range(rng.randrange(20)):
            apply_random_command(driver, rng, sessions)
        if rng.random() < 0.05:
            driver.run(0, Sessions.expire.encode([rng.choice(sessions)]))
            sessions.append(driver.open())
            snapshot(driver.machine)
        driver.machine.free_slice()
    source.close()
    assert expected == b"".join(parts)
    tables = [table for kind in map(driver.machine.kind, KINDS) for table in kind.tables().values()]
    assert not any(table.views for table in tables if isinstance(table, Table))
    # A member that restores the snapshot and applies the rest of the log reaches the same state.
    other = restore(expected)
    for index, data in driver.log:
        if index > other.applied_index:
            other.apply(index, data)
    assert driver.machine.digest() == other.digest() == driver.replay().digest()


def test_an_open_snapshot_survives_a_restore_of_its_machine() -> None:
    driver = populated()
    expected = snapshot(driver.machine)
    source = driver.machine.begin_snapshot()
    first = source.next(1000)
    assert first is not None
    restore(snapshot(populated(7).machine), driver.machine)
    while driver.machine.free_slice():
        pass
    rest = []
    while (data := source.next(1000)) is not None:
        rest.append(data)
    source.close()
    assert expected == first + b"".join(rest)


def test_a_restore_replaces_the_state_in_one_step() -> None:
    data = snapshot(populated(1).machine)
    driver = populated(2)
    before = driver.machine.digest()
    sink = driver.machine.begin_restore()
    for begin in range(0, len(data), 100):
        sink.feed(data[begin : begin + 100])
        if begin % 5000 == 0:
            assert before == driver.machine.digest()
    sink.finish()
    assert data == snapshot(driver.machine)
    assert driver.machine.counters["garbage_leaves"] > 0
    while driver.machine.free_slice():
        pass
    assert driver.machine.counters["garbage_leaves"] == 0


@pytest.mark.slow
def test_a_damaged_snapshot_leaves_the_state_as_it_was() -> None:
    """
    If the machine rejects a truncated or corrupt snapshot, it must keep its previous state.

    The test allows some flipped bits to go undetected, because checksums in the storage and network layers would catch
    them in a real cluster.
    """
    data = snapshot(populated(1).machine)
    good = snapshot(MachineDriver().machine)
    machine = populated(2).machine
    before = machine.digest()
    for cut in range(len(good)):
        sink = machine.begin_restore()
        with pytest.raises(RemoteProtocolError):
            sink.feed(good[:cut])
            sink.finish()
    assert before == machine.digest()
    rng = random.Random(3)
    for _ in range(200):
        damaged = bytearray(data)
        damaged[rng.randrange(len(damaged))] ^= 1 << rng.randrange(8)
        sink = machine.begin_restore()
        try:
            sink.feed(bytes(damaged))
            sink.finish()
        except ProtocolError, UnknownSnapshot:
            assert before == machine.digest()
        else:
            before = machine.digest()


def test_a_snapshot_in_a_newer_format_is_refused_with_advice_to_upgrade() -> None:
    with pytest.raises(UnknownSnapshot) as caught:
        Machine().begin_restore().feed(b"CLSN\x00\x04")
    assert ("upgrade" in str(caught.value), 4) == (True, caught.value.details["version"])
    blocks = pack_block(Block.HEADER, 1, 2, 0, []) + pack_block(Block.KIND, "Tapes", {})
    with pytest.raises(UnknownSnapshot, match="upgrade"):
        Machine().begin_restore().feed(PREAMBLE + blocks)


@pytest.mark.parametrize("kind", ["Locks", "Maps"])
def test_an_unknown_table_is_refused_before_the_state_is_discarded(kind: str) -> None:
    blocks = [(Block.HEADER, 1, 2, 0, []), (Block.KIND, kind, {}), (Block.TABLE, "tapes", [b"key", b"record"])]
    with pytest.raises(UnknownSnapshot, match=f"{kind}.tapes"):
        begin_outline().feed(PREAMBLE + b"".join(pack_block(*block) for block in blocks))


@pytest.mark.parametrize(
    "blocks",
    [
        [pack_block(Block.KIND, "Locks", {})],
        [pack_block(Block.END, 0)],
        [pack_block(Block.HEADER, 1, 2, 0, []), pack_block(Block.TABLE, "table", []), pack_block(Block.END, 2)],
        [snapshot(Machine())[len(PREAMBLE) :], pack_block(Block.END, 0)],
        [b"\xff\xff\xff\xff"],
        [b"\x00\x00\x00\x02" + encode([99])],
        [b"\x00\x00\x00\x01\x80"],
    ],
)
def test_misplaced_or_malformed_blocks_are_refused(blocks: list[bytes]) -> None:
    sink = Machine().begin_restore()
    with pytest.raises(RemoteProtocolError):
        sink.feed(PREAMBLE + b"".join(blocks))
        sink.finish()


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        pytest.param(b"another kind of file", "not a snapshot", id="wrong magic"),
        pytest.param(snapshot(Machine()) + b"\0", "bytes after the end", id="extra byte"),
        pytest.param(PREAMBLE + pack_block(Block.END, 3), "blocks has 0", id="missing blocks"),
    ],
)
def test_a_snapshot_with_a_wrong_start_or_end_is_refused(data: bytes, problem: str) -> None:
    machine = MachineDriver().machine
    before = machine.digest()
    with pytest.raises(RemoteProtocolError, match=problem):
        restore(data, machine)
    assert machine.digest() == before


def test_sources_and_sinks_cannot_be_reused() -> None:
    machine = populated().machine
    source = machine.begin_snapshot()
    assert machine.counters["snapshots_open"] == 1
    source.close()
    source.close()
    assert machine.counters["snapshots_open"] == 0
    with pytest.raises(LocalProtocolError):
        source.next(1)
    sink = machine.begin_restore()
    sink.feed(snapshot(machine))
    sink.finish()
    with pytest.raises(LocalProtocolError):
        sink.finish()
    with pytest.raises(LocalProtocolError):
        sink.feed(b"")


def test_a_cleared_state_is_freed_without_the_garbage_collector() -> None:
    gc.disable()
    tracemalloc.start()
    try:
        driver = MachineDriver()
        session = driver.open()
        for number in range(100):
            driver.run(session, Maps.put.encode(b"m", b"%d" % (number % 50), bytes(100_000)))
        machine = driver.machine
        before_bytes, _ = tracemalloc.get_traced_memory()
        size_bytes = machine.size_bytes
        machine.clear()
        while machine.free_slice():
            pass
        after_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert before_bytes - after_bytes > 0.95 * size_bytes > 9_000_000
