"""
A reference model that checks how the state machine handles sessions, locks and id generators.

The model implements their rules independently, and replays the commands in the Raft log. When a command is first
applied by any member, that member's reply is checked against the model.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

from coordlib.cbor import decode
from coordlib.config.model import Timing
from coordlib.errors import ConditionFailed, CoordError, NotHolder, QuotaExceeded
from coordlib.machine import commands
from coordlib.machine.consequences import Applied, LockGranted, SessionEnded, SessionOpened
from coordlib.machine.id_arguments import DEFAULT_EPOCH_MS
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.lock_records import Terms
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.members import MemberRegistry
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.node.actions import LogEvent
from coordlib.raft.messages import Entry
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.violation import Violation
from tests.simulation.checks.lock_model import Claim, LockModel
from tests.simulation.checks.marks import Marks

__all__ = ["LogModel", "Observed", "parts_of"]

_PLAUSIBLE_DATE_MS_MAX: Final = 3_100_000_000_000  # in 2068
_ID_OPCODES: Final = frozenset(number for number, command in commands.COMMANDS.items() if command.kind is IdWindows)


class Observed(Protocol):
    """
    The attributes that the checks need from a simulated process.

    The log, the state machine and the disk exist only if the process is a cluster member.
    """

    world: Any
    name: str
    timing: Timing
    start_number: int
    is_up: bool
    turn_clock_ms: int
    events: list[LogEvent]
    _kernel: Any

    def clock(self) -> int: ...
    @property
    def fs(self) -> SimulatedFileSystem: ...

    @property
    def raft(self) -> Any: ...
    @property
    def machine(self) -> Any: ...
    @property
    def service(self) -> Any: ...
    @property
    def transfers(self) -> int: ...


def parts_of(command: bytes) -> list[Any]:
    """
    Return the opcode and the arguments of a command, without its guard.

    Raises:
        CoordError: The bytes are not a command.
    """
    parts: list[Any] = decode(command)
    return parts[1:] if type(parts[0]) is list else parts


class LogModel:
    """A reference model that computes the expected sessions, locks and id windows from the commands in the log."""

    def __init__(self, marks: Marks, limits: Limits = Limits()) -> None:  # noqa: B008  # immutable
        self._marks = marks
        self._replies: dict[tuple[int, int], bytes] = {}
        self._sessions: set[int] = set()
        self._ended: set[int] = set()
        self.locks = LockModel()
        self.released_locks: tuple[bytes, ...] = ()  # locks that the last command releases if it commits
        self.services: dict[tuple[str, int], None] = {}  # keyed by (service name, session)
        self.has_services_changed = False  # whether the last command changed `services`
        self._token = 0
        self._continued_term = 0  # of the last entry that continued the tokens
        self.windows = _Windows(marks, limits)

    @property
    def holders(self) -> dict[bytes, tuple[int, int, int]]:
        """Maps each held lock to its holder's (session, sequence, token). A shared lock reports only one holder."""
        held = [each for each in self.locks.claims if each.token and not each.has_ended]
        return {name: (each.session, each.sequence, each.token) for each in held for name in each.names}

    def apply(self, entry: Entry, applied: Applied) -> set[int]:
        """Apply a command to the model, and return the ids of any sessions that expired as a result."""
        elapsed_ms, session, sequence, _, operation = commands.unpack_entry(entry.data)
        now_ms = self.windows.elapsed_ms = max(self.windows.elapsed_ms, elapsed_ms)
        self.released_locks = ()
        self.has_services_changed = False
        if session and not self._must_execute(entry.index, session, sequence, applied):
            return set()
        try:
            args = parts_of(operation)
        except CoordError:
            return set()
        for consequence in applied.consequences:
            if isinstance(consequence, SessionOpened):
                self._sessions.add(consequence.session)
        opcode = args[0]
        self._check_continuation(entry, args)
        if opcode in _ID_OPCODES:
            self.windows.apply(entry.index, session, args, applied.reply)
            return set()
        if commands.is_success(applied.reply):
            if opcode in (Locks.acquire.number, Locks.claim.number):
                results = commands.decode_reply(applied.reply)
                if len(results) != 3:
                    raise Violation(
                        "exactly once",
                        f"entry {entry.index}: command {sequence} of session {session} got the reply to another one: "
                        f"{results}",
                    )
                is_granted, token, _ = results
                names = [args[1]] if opcode == Locks.acquire.number else args[1]
                if is_granted or args[2]:
                    self.locks.add(Claim(session, sequence, names, Terms(*args[3:])))
                if is_granted:
                    self._grant(entry.index, names[0], session, sequence, token)
            elif opcode == Locks.release.number:
                self.locks.release(args[1], session, args[2])
            elif opcode == Locks.seize.number:
                for each in self.locks.holders(args[1]):
                    each.pins.clear()
                self.locks.remove(self.locks.holders(args[1]))
            elif opcode == Locks.revoke.number:
                self.locks.remove([each for each in self.locks.holders(args[1]) if each.until_ms])
            elif opcode == Locks.tidy.number:
                self._marks.hit("lock_delay_ended")
                self.locks.remove([each for each in self.locks.claims if 0 < each.until_ms <= now_ms])
            elif opcode == MemberRegistry.log_time.number:
                self.windows.set_back_ms += max(0, self.windows.date_offset_ms - args[1])
                self.windows.date_offset_ms = args[1]
            elif opcode == Services.register.number:
                self.services[args[1], session] = None
                self.has_services_changed = True
            elif opcode == Services.unregister.number:
                self.services.pop((args[1], session), None)
                self.has_services_changed = True
            elif opcode == Transactions.decide.number:
                self._decide(entry.index, session, args, commands.decode_reply(applied.reply))
            elif opcode == Transactions.pin.number:
                self._pin(*args[1:])
            elif opcode == Transactions.forget.number:
                self.locks.unpin([(gtid, branch) for gtid, branch in args[1]])
            elif opcode == Transactions.heuristic.number and args[3]:
                self.locks.unpin([(args[1], args[2])])
        ended = {consequence.session for consequence in applied.consequences if isinstance(consequence, SessionEnded)}
        for lost in ended:
            self._ended.add(lost)
            self._sessions.discard(lost)
            if opcode == Sessions.expire.number:
                self._marks.hit("session_expired")
        for place in [place for place in self.services if place[1] in ended]:
            self._marks.hit("service_host_died")
            del self.services[place]
            self.has_services_changed = True
        if ended:
            if any(each.token and each.session in ended for each in self.locks.claims):
                self._marks.hit("lock_holder_died")
            self.locks.end_sessions(ended, None if session else now_ms)
        for consequence in applied.consequences:
            if isinstance(consequence, LockGranted):
                self._marks.hit("lock_handed_over")
                self._grant(entry.index, consequence.lock, consequence.session, consequence.sequence, consequence.token)
        return ended if opcode == Sessions.expire.number else set()

    def _check_continuation(self, entry: Entry, args: list[Any]) -> None:
        """Check that, once a leader has continued the tokens from the date, every later one does so first."""
        if args[0] == Locks.continue_tokens.number:
            self._continued_term = entry.term
            if DEFAULT_EPOCH_MS <= args[1] <= _PLAUSIBLE_DATE_MS_MAX:
                self._token = max(self._token, (args[1] - DEFAULT_EPOCH_MS) * 100)
        elif self._continued_term not in (0, entry.term):
            raise Violation("fencing token", f"entry {entry.index} precedes the continuation of term {entry.term}")

    def _must_execute(self, index: int, session: int, sequence: int, applied: Applied) -> bool:
        """
        Return whether the model should execute a command.

        A command is skipped if it is a duplicate or its session has ended. In that case, check that the real state
        machine did not execute it either.
        """
        answer = self._replies.get((session, sequence))
        is_alive = session in self._sessions
        if answer is None and is_alive:
            self._replies[session, sequence] = applied.reply
            return True
        if answer is not None:
            self._marks.hit("request_repeated")  # rare: leaders answer repeated requests without a log entry
        is_refusal = not commands.is_success(applied.reply)
        if applied.consequences or not (is_refusal or applied.reply == answer):
            raise Violation(
                "exactly once",
                f"entry {index} executes command {sequence} of session {session}, "
                + ("which has ended" if not is_alive else "a second time"),
            )
        return False

    def _grant(self, index: int, lock: bytes, session: int, sequence: int, token: int) -> None:
        claim, what = (self.locks.find(session, sequence), f"entry {index} grants {lock!r} to session {session}")
        if session not in self._sessions:
            raise Violation("one holder", f"{what}, which has ended")
        if claim is None or claim.token:
            raise Violation("one holder", f"{what}, which does not wait for it")
        if obstacles := self.locks.obstacles(claim):
            raise Violation("one holder", f"{what}, but {obstacles[0]} holds it or came first")
        if token <= self._token:
            raise Violation("fencing token", f"entry {index} grants {lock!r} with token {token}, after {self._token}")
        claim.token = token
        self._token = token

    def _decide(self, index: int, session: int, args: list[Any], results: list[Any]) -> None:
        _, gtid, _, participants, guards, _, writes, _ = args
        releases = [write[1:3] for write in writes if write[0] == Locks.give_back.number]
        self.released_locks = tuple(lock for lock, _ in releases)
        status, _, revision, _, _ = results
        if status == TxStatus.COMMITTED and revision == index:  # otherwise an earlier entry decided it
            self._pin(gtid, participants, guards)
            for lock, sequence in releases:
                self.locks.release(lock, session, sequence)

    def _pin(self, gtid: bytes, participants: list[Any], guards: list[Any]) -> None:
        for lock, token in guards:
            self.locks.pin(lock, token, [(gtid, branch) for _, _, branch in participants])

    def check_services(self, machine: Machine) -> None:
        """If the last command changed the registered services, check that the member's registry matches the model."""
        if self.has_services_changed:
            rows, _ = commands.decode_reply(machine.query(Services.listing.encode()))
            found = [(name, session) for name, session, _, _, _ in rows]
            if found != sorted(self.services):
                raise Violation("service registry", f"listed: {found}; hosted: {sorted(self.services)}")

    def check_released_locks(self, machine: Machine) -> None:
        """
        Check that a transaction released its locks correctly.

        For each lock that the last command asked to release, `machine` and the model must report the same holder.
        """
        for lock in self.released_locks:
            found = commands.decode_reply(machine.query(Locks.info.encode(lock)))[0]
            held = next(iter(self.locks.holders(lock)), None)
            if (None if found is None else found[2]) != (None if held is None else held.token):
                raise Violation("one holder", f"after a decision {lock!r} is held by {found}, expected {held}")


class _Lease:
    """A lease that lets a process mint ids with one worker number for a limited time."""

    def __init__(self, number: int, begin: int, until: int, offset: int, session: int) -> None:
        self.session = session
        self.number = number
        self.begin = begin
        self.until = until
        self.offset = offset  # how many time units the window is ahead of the cluster's date
        self.is_returned = False
        self.is_skipped = False

    def is_free(self, now: int) -> bool:
        return self.is_skipped or now >= self.until - self.offset


class _Windows:
    """The time windows in which each worker may mint ids."""

    def __init__(self, marks: Marks, limits: Limits) -> None:
        self._marks = marks
        self._limits = limits
        self.elapsed_ms = self.date_offset_ms = 0
        self.set_back_ms = 0  # the total amount by which the date has been set back
        # name -> (time bits, sequence bits, worker bits, unit in ms, epoch in ms, bit order)
        self._layouts: dict[bytes, tuple[int, ...]] = {}
        self._leases: dict[bytes, dict[int, _Lease]] = {}
        self._is_pooled = False
        self.overbooked: set[tuple[tuple[int, ...], int]] = set()  # (layout, worker) that two leases held at once
        self._excluded_workers: dict[bytes, set[int]] = {}
        self._floor_units: dict[bytes, int] = {}  # set by exclusions
        self._number = 0
        self._floor_ms = 0

    def apply(self, index: int, session: int, args: list[Any], reply: bytes) -> None:
        """Apply an id generator's command to the model, and check the state machine's reply."""
        opcode, error = args[0], commands.error_reply(reply)
        results = commands.decode_reply(reply) if error is None else []
        if opcode == IdWindows.lease.number:
            if error is None:
                self._check_grant(index, session, args[1], args[2], args[3], results)
            elif isinstance(error, QuotaExceeded) and args[1] in self._layouts:
                self._check_exhausted(index, args[1])
        elif opcode == IdWindows.exclude.number:
            self._check_exclusion(index, args, error)
        elif opcode in (IdWindows.renew.number, IdWindows.return_.number):
            self._check_holder_request(index, session, args, error, results)
        elif opcode == IdWindows.pool_workers.number:
            self._is_pooled = True
        elif opcode == IdWindows.skip.number:
            if error is None:
                self._skip(floor_ms=args[1])
        else:
            raise Violation(
                "id model",
                f"entry {index} is an {commands.COMMANDS[opcode].name}, which the model does not know: "
                "add it to the model of id windows in tests/simulation/checks/log_model.py",
            )

    def _skip(self, floor_ms: int) -> None:
        if floor_ms > self._floor_ms:
            self._floor_ms = floor_ms
            for leases in self._leases.values():
                for lease in leases.values():
                    lease.is_skipped = True

    @property
    def _date_ms(self) -> int:
        return self.elapsed_ms + self.date_offset_ms

    def _is_stranded(self, name: bytes, lease: _Lease) -> bool:
        """
        Return whether the lease has more time left than the longest window that the cluster may grant.

        This happens when the wall clock is set back.
        """
        left = lease.until - lease.offset - self._unit(name, self._date_ms)
        return left > max(1, self._limits.ids_window_ms_max // self._layouts[name][3])

    def _unit(self, name: bytes, time_ms: int) -> int:
        """Convert `time_ms` to a timestamp of the id generator `name`, rounding up to a whole time unit."""
        _, _, _, unit_ms, epoch_ms, _ = self._layouts[name]
        return max(0, (time_ms - epoch_ms + unit_ms - 1) // unit_ms)

    def _is_excluded(self, name: bytes, worker: int) -> bool:
        return worker in self._excluded_workers.get(name, ())

    def _allowed_leases(self, name: bytes) -> dict[int, _Lease]:
        """Return the latest lease of each worker that is not excluded."""
        leases = self._leases.get(name, {})
        return {worker: lease for worker, lease in leases.items() if not self._is_excluded(name, worker)}

    def _check_exclusion(self, index: int, args: list[Any], error: CoordError | None) -> None:
        """Check that an exclusion fails its condition if, and only if, a current lease could mint excluded ids."""
        if error is not None and not isinstance(error, ConditionFailed):
            return
        _, name, fields, floor, ranges = args
        self._layouts.setdefault(name, tuple(fields))
        workers = {worker for start, stop in ranges for worker in range(start, stop)}
        now = self._unit(name, self._date_ms)
        old_floor = self._floor_units.get(name, 0)
        conflicts = [
            worker
            for worker, lease in self._allowed_leases(name).items()
            if not (lease.is_returned or lease.is_free(now))
            and (worker in workers or floor > max(old_floor, now + lease.offset))
        ]
        if bool(conflicts) != (error is not None):
            raise Violation(
                "id window", f"entry {index} excludes ids of the held workers {conflicts}, and its error is {error!r}"
            )
        if error is None:
            self._excluded_workers.setdefault(name, set()).update(workers)
            self._floor_units[name] = max(old_floor, floor)

    def _check_grant(
        self, index: int, session: int, name: bytes, fields: list[int], window_ms: int, results: list[Any]
    ) -> None:
        worker, number, begin, until, now_unit, epoch_ms = results
        layout = self._layouts.setdefault(name, (*fields[:4], epoch_ms, fields[5]))
        leases = self._leases.setdefault(name, {})
        last = leases.get(worker)
        now = self._unit(name, self._date_ms)
        earliest = max(self._unit(name, self._floor_ms), self._floor_units.get(name, 0))
        relatives = self._relatives(name, worker)
        joined = [lease for lease in relatives if lease.number == number]
        rivals = [lease for lease in relatives if lease.number != number and lease.until > begin]
        wrong = ""
        if joined and not any(lease.session == session and not lease.is_returned for lease in joined):
            wrong = "joins a lease that its session does not hold"
        elif rivals and self._is_pooled and (joined or self._has_free_worker(name, now)):
            wrong = f"overlaps with lease {rivals[0].number} of another name, although the layout has a free worker"
        elif last is not None and begin < last.until:
            wrong = f"overlaps with a window up to {last.until}"
        elif last is not None and not (
            # A joined lease may be ahead of the date, and its window then follows one that has not ended yet.
            joined or last.is_free(now) or last.is_returned or self._is_stranded(name, last)
        ):
            wrong = f"has a worker that lease {last.number} holds until {last.until}, {last.offset} ahead of the date"
        elif self._is_excluded(name, worker):
            wrong = "has an excluded worker"
        elif (
            last is None
            and not self._is_pooled
            and not all(lower in leases or self._is_excluded(name, lower) for lower in range(worker))
        ):
            wrong = "passes over an unused worker"
        elif layout != (*fields[:4], epoch_ms, fields[5]) or fields[4] not in (0, epoch_ms):
            wrong = f"has another layout: {layout}"
        elif not 0 <= worker < 1 << layout[2] or not begin < until <= 1 << layout[0]:
            wrong = "is outside of the layout"
        elif begin < max(now, earliest) or now_unit != begin:
            wrong = f"begins too early: it is {now}, and the floor is {earliest}"
        elif until - begin > max(1, window_ms // layout[3]):
            wrong = f"is longer than the requested {window_ms} ms"
        elif number <= self._number and not joined:
            wrong = f"has an old number: the last one was {self._number}"
        if wrong:
            raise Violation(
                "id window",
                f"entry {index} grants worker {worker} of {name!r} from {begin} to {until} as lease {number}, "
                f"which {wrong}",
            )
        self._number = max(self._number, number)
        if rivals:
            self.overbooked.add((layout, worker))
        if joined:
            self._marks.hit("id_lease_joined")
        leases[worker] = _Lease(number, begin, until, joined[0].offset if joined else begin - now, session)

    def _relatives(self, name: bytes, worker: int) -> list[_Lease]:
        """Return the latest lease of `worker` under each name that has the layout of `name`."""
        names = [other for other in self._leases if self._layouts[other] == self._layouts[name]]
        return [self._leases[other][worker] for other in names if worker in self._leases[other]]

    def _has_free_worker(self, name: bytes, now: int) -> bool:
        """Return whether `name` may use a worker that no name holds."""
        has_room = sum(map(len, self._leases.values())) < self._limits.id_workers_max
        return any(
            all(lease.is_free(now) for lease in self._relatives(name, worker))
            for worker in range(1 << self._layouts[name][2])
            if not self._is_excluded(name, worker) and (has_room or worker in self._leases[name])
        )

    def _check_exhausted(self, index: int, name: bytes) -> None:
        leases = self._allowed_leases(name)
        now = self._unit(name, self._date_ms)
        allowed = (1 << self._layouts[name][2]) - len(self._excluded_workers.get(name, ()))
        free = [worker for worker, lease in leases.items() if lease.is_free(now)]
        is_full = sum(map(len, self._leases.values())) >= self._limits.id_workers_max
        if free or not (is_full or len(leases) == allowed):
            raise Violation(
                "id window",
                f"entry {index} finds no free worker for {name!r}: {len(leases)} were ever used, and "
                f"{sorted(free)} are free at {now}",
            )

    def _check_holder_request(
        self, index: int, session: int, args: list[Any], error: CoordError | None, results: list[Any]
    ) -> None:
        opcode, name, worker, number, wanted, *id_unit = args
        request = f"entry {index} ({commands.COMMANDS[opcode].name}) of lease {number} of worker {worker} of {name!r}"
        lease = self._leases.get(name, {}).get(worker)
        is_holder = lease is not None and lease.number == number
        if lease is None or not is_holder:
            if error is None:
                raise Violation("id window", f"{request} is accepted, but another process holds the lease")
            return
        now = self._unit(name, self._date_ms) + lease.offset
        if opcode == IdWindows.renew.number:
            is_due = (
                not (lease.is_returned or lease.is_skipped or self._is_excluded(name, worker)) and now < lease.until
            )
            rivals = [other for other in self._relatives(name, worker) if other.number != number]
            is_contested = any(other.number > number or other.until > now for other in rivals)
            if error is None:
                until, _ = results
                if any(max(other.begin, lease.until) < min(other.until, until) for other in rivals):
                    if self._is_pooled and self._has_free_worker(name, now - lease.offset):
                        raise Violation("id window", f"{request} is extended into the window of another name")
                    self.overbooked.add((self._layouts[name], worker))
                lease.session = session
                if not is_due:
                    raise Violation(
                        "id window", f"{request} is accepted at {now}, but the lease ended at {lease.until}"
                    )
                if self._is_stranded(name, lease):
                    now = max(now, *id_unit)
                most = now + max(1, wanted // self._layouts[name][3])
                if not lease.until <= until <= max(lease.until, most):
                    raise Violation(
                        "id window",
                        f"{request} extends it from {lease.until} to {until}, but the request was for at most {most}",
                    )
                lease.until = until
            elif is_due and not (self._is_pooled and is_contested) and isinstance(error, NotHolder):
                raise Violation(
                    "id window", f"{request} is refused at {now}, but it lasts until {lease.until}: {error}"
                )
        elif error is None:
            (until,) = results
            if not lease.is_returned:
                if self._is_excluded(name, worker):
                    self._marks.hit("id_excluded_worker_returned")
                lease.until = max(lease.begin, min(lease.until, wanted))
                lease.is_returned = True
            if until != lease.until:
                raise Violation("id window", f"{request} ends it at {until}, but ids were used until {lease.until}")

    def check(self, member: str, machine: Machine) -> None:
        """
        Check a member's statistics for each id generator against the model.

        They must agree on how many worker numbers have ever been used, and on how many are currently leased.
        """
        for name in self._leases:
            leases = self._allowed_leases(name)
            now = self._unit(name, self._date_ms)
            taken = sum(not lease.is_free(now) for lease in leases.values())
            _, _, used, leased, _, _ = commands.decode_reply(machine.query(IdWindows.info.encode(name)))
            if (used, leased) != (len(leases), taken):
                raise Violation(
                    "id window",
                    f"{member} counts {leased} of {used} workers of {name!r} as leased; "
                    f"the log has {taken} of {len(leases)}",
                )
