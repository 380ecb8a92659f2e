"""
A reference model for checking that each transaction is decided correctly, and that its outcome never changes.

The model processes each command in the log once, as soon as any member has applied that command. The expected decision
depends on the current time, on which locks are held, and on the contents of the maps (see `map_model.py`). Unlike the
cluster, the model never forgets an outcome.
"""

from __future__ import annotations

from typing import Any

from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.consequences import Applied, SessionEnded
from coordlib.machine.limits import Limits
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.streams import Streams
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.raft.messages import Entry
from coordlib.testing.simulation.violation import Violation
from coordlib.txn.gtid import mint_ms_of
from tests.simulation.checks.log_model import Observed, parts_of
from tests.simulation.checks.map_model import MapModel
from tests.simulation.checks.marks import Marks

__all__ = ["Decision", "TransactionModel"]


class Decision:
    """The outcome of a transaction, and the entry that decided it."""

    def __init__(
        self, gtid: bytes, is_committed: bool, reason: str, index: int, result: list[Any], participants: Any
    ) -> None:
        self.gtid = gtid
        self.is_committed = is_committed
        self.reason = reason
        self.index = index
        self.result = result  # status, reason, revision, branch, failed
        self.participants: tuple[bytes, ...] = tuple(bqual for _, _, bqual in participants)
        self.pending = dict.fromkeys(self.participants)
        self.events: list[bytes] = []  # the data of the events that it has appended

    def __str__(self) -> str:
        outcome = "committed" if self.is_committed else f"aborted ({self.reason})"
        return f"{self.gtid.hex()} was {outcome} by entry {self.index}"


class TransactionModel:
    """
    Records the outcome of every transaction, and checks the cluster's replies against those outcomes.

    Args:
        limits: The replicated limits.
    """

    def __init__(self, marks: Marks, limits: Limits) -> None:
        self._marks = marks
        self._limits = limits
        self._seen: set[tuple[int, int]] = set()  # (session, sequence) of each executed command
        self.all: dict[bytes, Decision] = {}
        self.now_ms = 0  # transaction time
        self._offset_ms = 0  # transaction time minus the log's elapsed time
        self._skipped_ms = 0  # older transactions must not be presumed aborted
        self._last = b""  # the greatest decided gtid
        self.contents = MapModel(marks)
        self._horizons: dict[tuple[str, int], tuple[int, int]] = {}

    def apply(self, entry: Entry, applied: Applied, holders: dict[bytes, tuple[int, int, int]]) -> None:
        """
        Apply the command in `entry` to the model, and check the cluster's reply.

        Args:
            applied: The reply and the consequences that a real member produced for this command.
            holders: The (session, sequence, token) of each lock's holder before the command.
        """
        elapsed_ms, session, sequence, _, operation = commands.unpack_entry(entry.data)
        self.now_ms = max(self.now_ms, elapsed_ms + self._offset_ms)
        self.contents.revision = entry.index
        for consequence in applied.consequences:
            if isinstance(consequence, SessionEnded):
                self.contents.end_session(entry.index, consequence.session)
        if not commands.is_success(applied.reply):
            return  # a refused command has no effect
        args = parts_of(operation)
        index = entry.index
        command = commands.COMMANDS[args[0]]
        if command.kind not in (Maps, Transactions):
            return
        if command is Transactions.catch_up:
            self._catch_up(time_ms=args[1])
            return
        if session and (session, sequence) in self._seen:
            if command is Transactions.decide:
                self._marks.hit("tx_decide_repeated")  # a duplicate entry, which was not executed
            return
        self._seen.add((session, sequence))
        results = commands.decode_reply(applied.reply)
        if command.kind is Maps:
            self.contents.apply(index, session, args, results)
        elif command is Transactions.decide:
            self._check_decide(index, args, results, holders)
        elif command is Transactions.resolve:
            self._check_resolve(index, args[1], results)
        elif command is Transactions.forget:
            count = sum([self._forget(gtid, branch) for gtid, branch in args[1]])
            if results != [count]:
                raise Violation(
                    "pending branch", f"entry {index} forgets {results[0]} branches, but {count} were pending"
                )
        elif command is Transactions.skip:
            self._marks.hit("tx_skipped")
            self._skipped_ms = max(self._skipped_ms, args[1])
            if results[0] < self._skipped_ms:
                raise Violation("horizon", f"entry {index} skips to {args[1]}, but the reply is {results}")
        elif command is Transactions.heuristic:
            self._check_heuristic(index, args, results)
        elif command is not Transactions.pin:  # a pin only affects locks, which `LogModel` checks
            raise Violation(
                "transaction model",
                f"entry {index} is a {command.name}, which the model does not know: "
                "add it to TransactionModel.apply in tests/simulation/checks/transaction_model.py",
            )

    def _catch_up(self, time_ms: int) -> None:
        if time_ms > self.now_ms:
            self._offset_ms += time_ms - self.now_ms
            self.now_ms = time_ms

    def _check_heuristic(self, index: int, args: list[Any], results: list[Any]) -> None:
        _, gtid, branch, outcome, _person = args
        if outcome:
            self._marks.hit("tx_heuristic_recorded")
            if results != [self._forget(gtid, branch)]:
                raise Violation("pending branch", f"entry {index} reports a pending branch: {results}")

    def _forget(self, gtid: bytes, branch: bytes) -> bool:
        decision = self.all.get(gtid)
        if decision is None or not decision.is_committed or branch not in decision.pending:
            return False
        del decision.pending[branch]
        return True

    # -- outcomes

    def _check_known(self, index: int, gtid: bytes, what: str, results: list[Any]) -> bool:
        """
        Check that a reply does not contradict an earlier decision about the same transaction.

        Return True if the transaction was already decided, or if the cluster replies that it has forgotten the outcome.
        """
        decision = self.all.get(gtid)
        status, reason = results[:2]
        if status == TxStatus.UNKNOWN:
            if not self._may_be_forgotten(gtid):
                raise Violation(
                    "horizon",
                    f"entry {index} ({what}) answers UNKNOWN for {gtid.hex()}, "
                    "but no newer transaction could be forgotten yet",
                )
            self._marks.hit("tx_outcome_forgotten")
            return True
        if decision is None:
            if mint_ms_of(gtid) < self._skipped_ms:
                raise Violation(
                    "horizon",
                    f"entry {index} ({what}) answers {results} for {gtid.hex()}, which is older than the skip",
                )
            return False
        if decision.is_committed is not (status == TxStatus.COMMITTED):
            raise Violation("one outcome", f"{decision}, but entry {index} ({what}) answers {results}")
        # The cluster may drop the record of an abort, after which it gives "deadline" as the reason.
        is_later = not decision.is_committed and reason == "deadline"
        if not is_later and results != decision.result[: len(results)]:
            raise Violation("one outcome", f"{decision} with {decision.result}, but entry {index} answers {results}")
        return True

    def _may_be_forgotten(self, gtid: bytes) -> bool:
        limits = self._limits
        mint_ms = mint_ms_of(gtid)
        if mint_ms < self._skipped_ms:
            return True
        finished = [d.gtid for d in self.all.values() if d.is_committed and not d.pending]
        is_crowded = len(finished) > limits.tx_finished_max
        due_ms = self.now_ms - limits.tx_lifetime_ms - limits.tx_retention_ms
        return any(mint_ms_of(other) >= mint_ms and (is_crowded or mint_ms_of(other) < due_ms) for other in finished)

    def _may_refuse_old(self) -> bool:
        """
        Return whether more transactions have aborted than the cluster can remember.

        The cluster may then refuse to commit an old transaction even before its deadline.
        """
        aborted = [d.gtid for d in self.all.values() if not d.is_committed]
        return len(aborted) > self._limits.tx_outcomes_max

    def _check_resolve(self, index: int, gtid: bytes, results: list[Any]) -> None:
        if self._check_known(index, gtid, "RESOLVE", results):
            if results[0] == TxStatus.COMMITTED:
                self._marks.hit("tx_resolve_found_a_decision")
            return
        if results[0] != TxStatus.ABORTED:
            raise Violation(
                "one outcome", f"entry {index} (RESOLVE) answers {results} for {gtid.hex()}, which was never decided"
            )
        self.all[gtid] = Decision(gtid, False, results[1], index, [*results, 0, -1], ())

    def _check_decide(
        self, index: int, args: list[Any], results: list[Any], holders: dict[bytes, tuple[int, int, int]]
    ) -> None:
        _, gtid, deadline_ms, participants, guards, conditions, writes, otherwise = args
        if gtid and self._check_known(index, gtid, "DECIDE", results):
            decision = self.all.get(gtid)
            if decision is not None and not decision.is_committed:
                self._marks.hit("tx_resolve_won")
            return
        status, reason, revision, branch, failed = results
        what = f"entry {index} (DECIDE of {gtid.hex() or 'a batch'}) answers {results}"
        is_late = self.now_ms > deadline_ms
        is_over = bool(gtid) and self.now_ms > mint_ms_of(gtid) + self._limits.tx_lifetime_ms
        is_lost = any(lock not in holders or holders[lock][2] != token for lock, token in guards)
        place = self.contents.failed_condition(conditions, failed)
        if status == TxStatus.COMMITTED:
            wrong = ""
            if is_late or is_over:
                wrong = f"it is too late: the time is {self.now_ms}, and the deadline {deadline_ms}"
            elif is_lost:
                wrong = f"a guard does not hold: {guards}; holders: {holders}"
            elif (branch, failed) != (place >= 0, place):
                wrong = f"the first failed condition is {place} of {conditions}"
            elif branch and otherwise is None:
                wrong = "there is no alternative branch"
            elif revision != index:
                wrong = "it names another entry"
            if wrong:
                raise Violation("decision", f"{what}, but {wrong}")
            self.contents.apply_writes(index, otherwise if branch else writes)
        elif status == TxStatus.ABORTED:
            pending = sum(bool(d.pending) for d in self.all.values())
            is_right = {
                "deadline": is_late or is_over or (bool(gtid) and self._may_refuse_old()),
                "lock-lost": is_lost,
                "conflict": otherwise is None and place == failed >= 0,
                "quota": bool(participants) and pending >= self._limits.tx_outcomes_max,
            }.get(reason, False)
            if not is_right:
                raise Violation(
                    "decision",
                    f"{what}: the time is {self.now_ms}, the deadline {deadline_ms}, "
                    f"the first failed condition {place}",
                )
            self._marks.hit(f"tx_aborted_{reason}")
        else:
            raise Violation("decision", f"{what}, which is not a decision")
        if gtid:
            if gtid < self._last:
                self._marks.hit("tx_decided_out_of_order")
            self._last = max(self._last, gtid)
            committed = status == TxStatus.COMMITTED
            self.all[gtid] = Decision(gtid, committed, reason, index, results, participants if committed else ())
            for number, _stream, events, *_ in writes:
                if committed and number == Streams.append_events.number:
                    self.all[gtid].events += [data for _id, _type, data, _metadata in events]

    # -- members

    def check_horizons(self, process: Observed) -> None:
        """
        Check that a member's horizons never move backwards while the member is running.

        A horizon is a cut-off time: the member may forget transactions that began before then. There is one horizon for
        committed transactions and one for aborted transactions.
        """
        transactions = process.machine.kind(Transactions)
        horizon, close = transactions.horizon_ms, transactions.close_ms
        run = (process.name, process.start_number)
        before = self._horizons.get(run, (0, 0))
        if horizon < before[0] or close < before[1]:
            raise Violation(
                "horizon", f"horizon and close of {process.name} go back from {before} to {horizon}, {close}"
            )
        self._horizons[run] = (horizon, close)

    def check(self, member: str, machine: Machine) -> None:
        """Check that a member's final outcomes and pending branches match the model."""
        for gtid, decision in self.all.items():
            try:
                status, _, _, _, _, pending, _ = commands.decode_reply(machine.query(Transactions.state.encode(gtid)))
            except CoordError as error:
                raise Violation("one outcome", f"{member} cannot return the outcome: {decision}: {error}") from error
            expected = TxStatus.COMMITTED if decision.is_committed else TxStatus.ABORTED
            if status == TxStatus.UNKNOWN and not decision.pending and self._may_be_forgotten(gtid):
                continue
            if status != expected:
                raise Violation("one outcome", f"{decision}, but {member} answers {TxStatus(status).name}")
            if {bqual for _, _, bqual in pending} != decision.pending.keys():
                raise Violation(
                    "pending branch", f"{decision}; pending on {member}: {pending}, expected: {list(decision.pending)}"
                )
