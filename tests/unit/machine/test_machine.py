"""Test the whole state machine: compare it with a simple model, replay its log, and feed it corrupt input."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from coordlib.cbor import encode
from coordlib.errors import CoordError, InvariantViolation, RemoteProtocolError
from coordlib.machine import commands
from coordlib.machine.commands import UnknownCommand, decode_reply, pack_entry
from coordlib.machine.consequences import Applied, LockGranted, LockWithdrawn
from coordlib.machine.locks import Locks
from coordlib.machine.machine import KINDS, Machine
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from tests.support.harnesses.machine import COMMANDS, QUERIES, MachineDriver, ready, restore, snapshot
from tests.support.situations import Situations, run_model

LOCKS = st.sampled_from([b"x", b"y"])
KEYS = st.sampled_from([b"a", b"b", b"c", b"d"])
VALUES = st.sampled_from([b"", b"1", b"2"])
MAYBE = st.one_of(st.none(), VALUES)
MOSTLY = st.booleans() | st.just(True)


class Model(RuleBasedStateMachine):
    """Runs session, lock and map commands on a machine, and predicts the results with plain dicts and lists."""

    def __init__(self, situations: Situations) -> None:
        super().__init__()
        self.situations = situations
        self.driver = MachineDriver()
        self.sessions: list[int] = []
        self.map: dict[bytes, bytes] = {}
        self.locks: dict[bytes, list[tuple[int, int]]] = {b"x": [], b"y": []}  # the first is the holder
        self.tokens: dict[tuple[int, int], int] = {}
        self.last_token = 0
        self.kept: dict[tuple[int, int], bytes] = {}
        self.marks: dict[int, int] = {}
        self.source: Any = None
        self.parts: list[bytes] = []
        self.expected = b""

    def send(self, pick: int, operation: bytes) -> Applied:
        session = self.sessions[pick % len(self.sessions)]
        sequence = self.driver.sequences.get(session, 0) + 1
        acknowledged = max(self.marks[session], sequence - 1 - pick % 4, 0)
        self.marks[session] = acknowledged
        self.driver.machine.check(session, sequence, acknowledged, operation)
        applied = self.driver.apply(session, operation, acknowledged=acknowledged)
        self.kept[(session, sequence)] = applied.reply
        return applied

    def run(self, pick: int, operation: bytes) -> list[Any]:
        return decode_reply(self.send(pick, operation).reply)

    def grant(self, lock: bytes) -> list[LockGranted]:
        if not self.locks[lock]:
            return []
        self.last_token += 1
        session, sequence = self.locks[lock][0]
        self.tokens[(session, sequence)] = self.last_token
        return [LockGranted(session, sequence, lock, self.last_token)]

    @rule(owner=st.sampled_from(["one", "two"]))
    def open(self, owner: str) -> None:
        if len(self.sessions) < 4:
            session = self.driver.open(owner)
            self.sessions.append(session)
            self.marks[session] = 0

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20), key=KEYS, value=VALUES)
    def put(self, pick: int, key: bytes, value: bytes) -> None:
        assert [self.driver.index + 1] == self.run(pick, Maps.put.encode(b"m", key, value))
        self.map[key] = value

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20), key=KEYS, value=VALUES)
    def setdefault(self, pick: int, key: bytes, value: bytes) -> None:
        expected = [self.map.get(key, value), key not in self.map, self.driver.index + 1]
        assert expected == self.run(pick, Maps.setdefault.encode(b"m", key, value))
        self.map.setdefault(key, value)

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20), key=KEYS)
    def pop(self, pick: int, key: bytes) -> None:
        assert [self.map.pop(key, None), self.driver.index + 1] == self.run(pick, Maps.pop.encode(b"m", key))

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20), pairs=st.dictionaries(KEYS, VALUES))
    def update(self, pick: int, pairs: dict[bytes, bytes]) -> None:
        self.run(pick, Maps.update.encode(b"m", pairs))
        self.map.update(pairs)

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20))
    def clear(self, pick: int) -> None:
        assert [len(self.map), self.driver.index + 1] == self.run(pick, Maps.clear.encode(b"m"))
        self.situations.note("a map ends before a snapshot has read it", self.is_snapshot_unread and bool(self.map))
        self.map.clear()

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20), key=KEYS, expected=MAYBE, new=MAYBE)
    def compare_and_set(self, pick: int, key: bytes, expected: bytes | None, new: bytes | None) -> None:
        current = self.map.get(key)
        reply = self.run(pick, Maps.compare_and_set.encode(b"m", key, expected, new))
        assert [current == expected, None if current == expected else current] == reply[:2]
        if current == expected:
            self.map.pop(key, None)
            if new is not None:
                self.map[key] = new

    @precondition(lambda self: self.sessions)
    @rule(picks=st.lists(st.integers(0, 20), min_size=1, max_size=3), lock=LOCKS, wait=MOSTLY)
    def acquire(self, picks: list[int], lock: bytes, wait: bool) -> None:
        for pick in picks:
            self.acquire_one(pick, lock, wait)

    def acquire_one(self, pick: int, lock: bytes, wait: bool) -> None:
        applied = self.send(pick, Locks.acquire.encode(lock, wait))
        queue = self.locks[lock]
        if queue and not wait:
            assert decode_reply(applied.reply) == [False, 0, 0]
            return
        queue.append((applied.session, applied.sequence))
        if len(queue) == 1:
            self.grant(lock)
            assert [True, self.last_token, 0] == decode_reply(applied.reply)
        else:
            assert [False, 0, len(queue) - 1] == decode_reply(applied.reply)
        assert applied.consequences == ()

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20), lock=LOCKS, place=st.integers(0, 3), is_own=MOSTLY)
    def release(self, pick: int, lock: bytes, place: int, is_own: bool) -> None:
        queue = self.locks[lock]
        owner, sequence = queue[place % len(queue)] if queue else (0, 1)
        if is_own and queue:
            pick = self.sessions.index(owner)
        session = self.sessions[pick % len(self.sessions)]
        applied = self.send(pick, Locks.release.encode(lock, sequence))
        if owner != session and (session, sequence) not in queue:
            assert decode_reply(applied.reply) == ["none"]
            return
        was_held = queue[0] == (session, sequence)
        queue.remove((session, sequence))
        self.situations.note("a waiter gives up", not was_held)
        self.situations.note("a lock changes before a snapshot has read it", self.is_snapshot_unread)
        assert ["held" if was_held else "queued"] == decode_reply(applied.reply)
        expected = self.grant(lock) if was_held else [LockWithdrawn(session, sequence)]
        assert expected == list(applied.consequences)

    @precondition(lambda self: self.sessions)
    @rule(pick=st.integers(0, 20))
    def expire(self, pick: int) -> None:
        holders = [queue[0][0] for queue in self.locks.values() if len(queue) > 1]
        session = (holders + self.sessions)[pick % (len(holders) + len(self.sessions))]
        self.sessions.remove(session)
        consequences = self.driver.consequences(0, Sessions.expire.encode([session]))
        granted: list[LockGranted] = []
        withdrawn = []
        for lock in (b"x", b"y"):
            queue = self.locks[lock]
            was_held = bool(queue) and queue[0][0] == session
            withdrawn += [LockWithdrawn(*item) for item in queue if item[0] == session]
            queue[:] = [item for item in queue if item[0] != session]
            if was_held:
                granted += self.grant(lock)
                self.situations.note("a holder expires, and others wait", bool(queue))
            self.situations.note("a waiter expires", not was_held and len(withdrawn) > 0)
        assert granted == [each for each in consequences if isinstance(each, LockGranted)]
        assert sorted(withdrawn) == [
            consequence for consequence in consequences if isinstance(consequence, LockWithdrawn)
        ]

    @precondition(lambda self: self.kept)
    @rule(pick=st.integers(0, 1000))
    def repeat(self, pick: int) -> None:
        """Resend an old request, which must change nothing and get either its original reply or an error."""
        session, sequence = sorted(self.kept)[pick % len(self.kept)]
        before = self.driver.machine.digest()
        index = self.driver.machine.applied_index
        applied = self.driver.apply(session, Maps.clear.encode(b"m"), sequence=sequence)
        is_alive = session in self.sessions
        if is_alive and sequence >= self.marks[session]:
            assert self.kept[(session, sequence)] == applied.reply
            self.situations.note("a request is repeated")
        else:
            self.situations.note("a request is repeated after its acknowledgement", is_alive)
            self.situations.note("a request of an ended session is repeated", not is_alive)
            assert commands.error_reply(applied.reply) is not None
        assert applied.consequences == ()
        self.driver.machine.applied_index = index
        assert before == self.driver.machine.digest()
        self.driver.machine.applied_index = self.driver.index

    @property
    def is_snapshot_unread(self) -> bool:
        return self.source is not None and not self.parts

    @precondition(lambda self: self.source is None)
    @rule()
    def begin_snapshot(self) -> None:
        self.expected = snapshot(self.driver.machine)
        self.source = self.driver.machine.begin_snapshot()
        self.parts = []

    @precondition(lambda self: self.source is not None)
    @rule(size=st.integers(1, 200))
    def next_slice(self, size: int) -> None:
        data = self.source.next(size)
        if data is not None:
            self.parts.append(data)
            return
        self.source.close()
        self.source = None
        assert self.expected == b"".join(self.parts)

    @rule()
    def restart(self) -> None:
        """Replace the machine with one that was restored from its snapshot."""
        old, self.driver.machine = self.driver.machine, restore(snapshot(self.driver.machine))
        if self.source is not None:
            self.source.close()
            self.source = None
        assert old.digest() == self.driver.machine.digest()
        self.situations.note("a machine is restored while sessions wait", any(len(q) > 1 for q in self.locks.values()))

    @invariant()
    def agrees(self) -> None:
        machine = self.driver.machine
        machine.check_invariants()
        _, _, flat = self.driver.ask(Maps.scan.encode(b"m"))
        assert self.map == dict(zip(flat[::2], flat[1::2], strict=True))
        for lock, queue in self.locks.items():
            for place, (session, sequence) in enumerate(queue):
                query = Locks.acquisition.encode(lock, session, sequence)
                token = self.tokens.get((session, sequence), 0)
                expected = ["queued", 0, place] if place else ["held", token, 0]
                assert expected == self.driver.ask(query)
                assert (machine.query_unless_pending(query) is None) == bool(place)
        assert sum(map(len, self.locks.values())) == machine.counters["acquisitions"]

    def teardown(self) -> None:
        assert self.driver.replay().digest() == self.driver.machine.digest()


def reach_every_situation(model: Model) -> None:
    """Run a fixed sequence of steps, so that the important edge cases are covered even if the random runs miss them."""
    for owner in ("one", "two", "one", "two"):
        model.open(owner)
    model.update(0, {b"a": b"1"})
    model.acquire([0, 1, 2, 3], b"x", True)
    model.begin_snapshot()
    model.clear(0)
    model.release(0, b"x", 1, True)
    model.restart()
    for pick in range(len(model.kept)):
        model.repeat(pick)
    model.expire(0)
    model.expire(2)
    model.repeat(0)
    model.agrees()


@pytest.mark.slow
def test_the_machine_agrees_with_the_model() -> None:
    run_model(
        Model,
        reach_every_situation,
        "a holder expires, and others wait",
        "a waiter expires",
        "a waiter gives up",
        "a request is repeated",
        "a request is repeated after its acknowledgement",
        "a request of an ended session is repeated",
        "a lock changes before a snapshot has read it",
        "a map ends before a snapshot has read it",
        "a machine is restored while sessions wait",
        examples=60,
        steps=40,
    )


# --- garbage ----------------------------------------------------------------------------------------------


def garbage(rng: random.Random) -> bytes:
    """Return the bytes of an operation with up to three random defects."""
    operation = bytearray(rng.choice(sorted(COMMANDS.values())))
    for _ in range(rng.randrange(1, 4)):
        defect = rng.choice(("truncate", "replace a byte", "insert bytes", "delete a byte"))
        place = rng.randrange(len(operation)) if operation else 0
        if defect == "truncate":
            del operation[place:]
        elif defect == "replace a byte" and operation:
            operation[place] = rng.randrange(256)
        elif defect == "insert bytes":
            operation[place:place] = rng.randbytes(rng.randrange(1, 4))
        elif operation:
            del operation[place]
    return bytes(operation)


@pytest.mark.slow
def test_a_corrupt_command_is_refused_or_stops_the_machine_without_changing_the_state() -> None:
    driver, session = ready()
    driver.run(session, Locks.acquire.encode(b"lock"))
    driver.run(session, Maps.put.encode(b"m", b"k", b"v"))
    rng = random.Random(11)
    refused = stopped = 0
    for _ in range(2000):
        operation = garbage(rng)
        where = session if rng.random() < 0.8 else 0
        before = _content(driver.machine)
        try:
            applied = driver.apply(where, operation, acknowledged=max(0, driver.sequences[session] - 3) if where else 0)
        except UnknownCommand:
            stopped += 1
            driver.index -= 1
            driver.sequences[session] -= 1 if where else 0
            driver.log.pop()
            assert before == _content(driver.machine)
            continue
        if commands.error_reply(applied.reply) is not None:
            refused += 1
            assert before == _content(driver.machine)
        driver.machine.check_invariants()
        if not driver.machine.sessions.is_alive(session):
            session = driver.open()
            driver.run(session, Maps.put.encode(b"m", b"k", b"v"))
    assert refused > 300 and stopped > 10
    assert driver.replay().digest() == driver.machine.digest()


def _content(machine: Machine) -> object:
    """Return the machine's state, excluding stored replies, acknowledgements and the applied index."""
    return (
        [session[:2] for session in machine.sessions.live()],
        [
            ([getattr(kind, name) for name in kind.FIELDS], [_items(table) for table in kind.tables().values()])
            for kind in map(machine.kind, KINDS)
            if not isinstance(kind, Sessions)
        ],
    )


def _items(table: Any) -> list[Any]:
    view = table.view()
    chunks = list(view.chunks())
    view.close()
    return chunks


def test_checking_a_command_or_garbage_changes_nothing() -> None:
    driver, session = ready()
    before = driver.machine.digest()
    rng = random.Random(12)
    intact = [(where, operation) for where in (0, session) for operation in COMMANDS.values()]
    for where, operation in intact + [(rng.choice([0, session]), garbage(rng)) for _ in range(2000)]:
        try:
            driver.machine.check(where, 1, 0, operation)
        except CoordError as error:
            assert not isinstance(error, UnknownCommand | InvariantViolation)
    assert before == driver.machine.digest()


@pytest.mark.slow
@settings(max_examples=300)
@given(st.binary(max_size=60))
def test_arbitrary_bytes_get_a_reply_or_raise_unknown_command(data: bytes) -> None:
    machine = Machine()
    decode_or_error(machine.query(data))
    try:
        decode_or_error(machine.apply(1, pack_entry(0, 0, 0, 0, data)).reply)
    except UnknownCommand:
        assert machine.applied_index == 0
    with pytest.raises(UnknownCommand):
        machine.apply(2, b"\x07" + data)


def decode_or_error(reply: bytes) -> None:
    try:
        decode_reply(reply)
    except CoordError:
        pass


@pytest.mark.parametrize("number", [0, 5, 255, 1 << 40, -1])
def test_an_unknown_command_stops_the_machine_before_anything_is_changed(number: int) -> None:
    driver, session = ready()
    before = (driver.machine.digest(), driver.machine.applied_index, driver.machine.elapsed_ms)
    driver.now_ms += 1000
    with pytest.raises(UnknownCommand):
        driver.apply(session, encode([number, b"x"]))
    assert before == (driver.machine.digest(), driver.machine.applied_index, driver.machine.elapsed_ms)
    with pytest.raises(RemoteProtocolError):
        driver.machine.check(session, 1, 0, encode([number, b"x"]))


def test_applying_an_entry_twice_violates_an_invariant() -> None:
    driver = MachineDriver()
    driver.open()
    index, data = driver.log[-1]
    with pytest.raises(InvariantViolation):
        driver.machine.apply(index, data)


def test_an_unexpected_exception_in_a_command_stops_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """A command that fails halfway may leave the state inconsistent, so the node must not continue."""
    driver, session = ready()

    def broken(*_: object) -> tuple[int, ...]:
        raise ZeroDivisionError

    monkeypatch.setattr(Maps.put, "function", broken)
    with pytest.raises(InvariantViolation):
        driver.run(session, Maps.put.encode(b"m", b"k", b"v"))


def test_a_fatal_error_is_raised_instead_of_being_sent_as_a_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    driver, session = ready()

    def broken(*_: object) -> tuple[int, ...]:
        raise InvariantViolation("broken")

    monkeypatch.setattr(Maps.get, "function", broken)
    monkeypatch.setattr(Maps.put, "function", broken)
    with pytest.raises(InvariantViolation, match="broken"):
        driver.machine.query(Maps.get.encode(b"m", b"k"))
    with pytest.raises(InvariantViolation, match="broken"):
        driver.apply(session, Maps.put.encode(b"m", b"k", b"v"))


def test_a_malformed_query_is_refused_instead_of_being_left_pending() -> None:
    driver = MachineDriver()
    query = Maps.changes.encode(b"m", 0, "text", None)  # type: ignore[arg-type]
    assert not driver.machine.is_pending(query, driver.machine.progress)
    with pytest.raises(RemoteProtocolError, match="not bytes"):
        driver.ask(query)


# --- what must not matter ---------------------------------------------------------------------------------


def test_checking_commands_does_not_make_the_leader_diverge_from_followers() -> None:
    leader, follower = MachineDriver(), MachineDriver()
    for driver in (leader, follower):
        session = driver.open()
        for number in range(200):
            operation = Maps.put.encode(b"m", b"%d" % (number % 7), b"%d" % number)
            if driver is leader:
                driver.machine.check(session, number + 1, number, operation)
                if number % 5 == 0:  # the logged command differs from the one that was checked
                    operation = Maps.delete.encode(b"m", b"%d" % (number % 3))
            elif number % 5 == 0:
                operation = Maps.delete.encode(b"m", b"%d" % (number % 3))
            driver.run(session, operation, acknowledged=number)
    assert leader.machine.digest() == follower.machine.digest()


def test_queries_of_every_kind_change_nothing() -> None:
    driver, session = ready()
    driver.run(session, Maps.put.encode(b"m", b"k", b"v"))
    driver.run(session, Locks.acquire.encode(b"lock"))
    before = driver.machine.digest()
    for query in QUERIES.values():
        decode_or_error(driver.machine.query(query))
        decode_or_error(driver.machine.query_unless_pending(query) or encode([0]))
    assert before == driver.machine.digest()
