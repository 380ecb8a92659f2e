"""
A bank workload: transactions move money between maps, databases and services, and the total must not change.

Each process runs transactions with the production code in `coordlib.txn`. All processes share two databases. Each
process also hosts a service with a local journal, and runs a recovery agent that finishes abandoned transactions.

Some transactions also write to a *vault*, which is a map key guarded by a lock's fencing token. Some calls reach their
service through another one. Initiators and services append events, which `bank_events.py` checks.

Occasionally an operator runs `coordlib tx skip` to declare that commit decisions may have been lost. If an existing
transaction has no recorded decision, recovery can no longer assume that the transaction was aborted.

The workload checks that:

* All parts of a transaction have the same outcome, and no part commits before the decision.
* A vault is only changed by the holder of its lock.
* The process that started a transaction is never told the wrong outcome.
* No call to a service is executed twice.
* Money is never reserved twice, and the total amount stays the same.
* No transaction is in doubt or pending at the end of the run.

See `bank_stores.py` for the simulated stores, `bank_process.py` for the code that each process runs, and
`tests.simulation.checks.transaction_model` for the model of the log.
"""

from __future__ import annotations

from itertools import count
from typing import Final, NoReturn

from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.cbor import decode, encode
from coordlib.errors import HeuristicOutcome, TransactionAborted, TransactionConflict
from coordlib.machine import commands
from coordlib.machine.maps import Maps
from coordlib.operations.request import OpGen, Request
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign.workloads.bank_events import Bookings
from tests.simulation.campaign.workloads.bank_process import (
    MAP,
    MAP_KEYS,
    VAULT_NAMES,
    VAULTS,
    BankProcess,
    Settings,
    Transfer,
)
from tests.simulation.campaign.workloads.bank_stores import BALANCE, Book, FailingJournal, Ledger, Part, State
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.checks.transaction_model import Decision, TransactionModel

__all__ = ["Bank"]

SKEW: Final = b"skew"
PAIR: Final = (b"x", b"y")


class Bank(Service):
    """
    Transfers money between maps, databases and services, and checks that each transfer is atomic.

    To detect write skew, it also withdraws from two accounts whose combined balance must not become negative.
    """

    name = "bank"
    weight = 1.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self.chance = chance = env.world.choices.stream("bank")
        self.settings = Settings.draw(chance)
        # Decides when an operator runs `tx skip`. It is a separate stream so that it does not affect other choices.
        self.operators = env.world.choices.stream("bank people")
        self.journals = env.world.choices.stream("bank journals")
        self.journal_share = self.journals.choice((0.0, 0.02, 0.15))  # share of writes that fail
        self.vault_share = env.world.choices.stream("bank vaults").choice((0.0, 0.2, 0.5))
        self._vaults: dict[bytes, int] = {}  # vault -> the last token written to it
        self.skip_share = self.operators.choice((0.0,) * 5 + (0.01, 0.03))
        self.relay_share = env.world.choices.stream("bank relays").choice((0.0, 0.3, 0.6))
        self.bookings = Bookings(self)
        self.databases = [Book(self, "db/a"), Book(self, "db/b")]
        self.ledgers: dict[str, Ledger] = {}  # by machine
        self.bank_processes: dict[Worker, BankProcess] = {}
        self.transfers: dict[bytes, Transfer] = {}
        self.runs: dict[tuple[bytes, str, int], str] = {}  # call -> the process that ran it
        self._is_used = env.load.weights.get(self.name, 0) > 0
        self._total_of_maps = BALANCE * len(MAP_KEYS)
        self._violation: tuple[str, str] | None = None
        self._touched = {key: [0, 0] for key in MAP_KEYS}  # key -> [acknowledged commits, unknown outcomes]

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def decisions(self) -> TransactionModel:
        decisions: TransactionModel = self.env.world.observer.decisions
        return decisions

    def decision(self, gtid: bytes) -> Decision | None:
        return self.decisions.all.get(gtid)

    def fail(self, check: str, message: str) -> NoReturn:
        """
        Raise a `Violation`, and remember it so that it cannot be swallowed.

        The transaction code may catch the exception and treat it as a database error. `Bank.check` then raises it
        again.
        """
        self._violation = self._violation or (check, f"{message} [seen at {self.env.world.now} ms]")
        self.env.fail(check, message)

    def hit(self, mark: str) -> None:
        self.env.marks.hit(mark)

    @property
    def has_pending(self) -> bool:
        """Whether the cluster's log still lists any transaction branch as unfinished."""
        return bool(self._pending())

    @property
    def books(self) -> list[Book]:
        return [*self.databases, *self.ledgers.values()]

    def parts_of(self, gtid: bytes) -> list[Part]:
        """Return the changes that transaction `gtid` has prepared or committed in the simulated stores."""
        return [part for book in self.books for key, part in book.parts.items() if key[0] == gtid]

    # -- processes ---------------------------------------------------------------------------------------------------

    def worker_started(self, worker: Worker) -> None:
        if not self._is_used:
            return
        machine = self._machine(worker.process)
        if machine not in self.ledgers:
            journal = FailingJournal(self, self.journals, self.journal_share)
            self.ledgers[machine] = Ledger(self, f"ledger/{machine}", journal)
        self.bank_processes[worker] = BankProcess(self, worker, self.ledgers[machine])

    def _machine(self, process: ClientProcess) -> str:
        """
        Return the name of the machine that stores this process's transaction journal.

        If the process runs on the same host as a cluster member, the journal is on that host. Otherwise the process is
        assigned the first free machine, where it may inherit a journal from a process that has exited.
        """
        if process.host in self.env.world.members:
            return process.host
        used = {bank_process.ledger.name for bank_process in self.bank_processes.values()}
        return next(name for place in count(1) if f"ledger/{(name := f'desk{place}')}" not in used)

    def worker_ended(self, worker: Worker) -> None:
        bank_process = self.bank_processes.pop(worker, None)
        if bank_process is None:
            return
        bank_process.end()
        for transfer in bank_process.transfers.values():
            if self.decision(transfer.gtid) is None and any(p.state == State.PREPARED for p in transfer.parts):
                self.hit("tx_initiator_died_undecided")
        for part in bank_process.ledger.parts.values():
            if part.state == State.PREPARED:
                self.hit("tx_participant_died_promised")
                break

    # -- operations --------------------------------------------------------------------------------------------------

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        bank_process = self.bank_processes[worker]
        chance = stream.random()
        if chance < 0.15:
            self._withdraw(bank_process, stream)
        elif chance < 0.25:
            self._read_at_one_revision(bank_process, stream)
        else:
            self._transfer(bank_process, stream)

    def _transfer(self, bank_process: BankProcess, stream: RandomStream) -> None:
        worker = bank_process.worker
        transfer = bank_process.draw(stream)
        what = f"transfer {transfer.plan}"

        def ended(task: Task) -> None:
            self._record_result(transfer, task)

        self.bookings.follow(worker)
        self.env.begin(worker, self.name, what, lambda task: bank_process.transfer_gen(transfer, task), ended)

    def _record_result(self, transfer: Transfer, task: Task) -> None:
        """Record the outcome that was reported to the initiator of a transfer."""
        error = task.error
        if task.outcome is Outcome.DONE:
            transfer.result = True
        elif isinstance(error, HeuristicOutcome):
            self.hit("tx_heuristic")
        elif task.outcome is Outcome.REFUSED:
            transfer.result = False
            if isinstance(error, TransactionConflict):
                self.hit("tx_conflict")
            elif isinstance(error, TransactionAborted):
                self.hit(f"tx_told_{error.reason}")
        for key in transfer.keys:
            self._touched[key][transfer.result is None] += transfer.result is not False
        self._check_agreement(transfer.gtid)

    # -- checks of a transaction -------------------------------------------------------------------------------------

    def check_finish(self, part: Part, commit: bool) -> None:
        """Check that a store commits or rolls back prepared work only if the transaction's decision allows it."""
        transfer = self.transfers[part.gtid]
        if commit:
            self.hit("tx_branch_committed")
            if not transfer.is_only_part(part) and not self._is_committed(transfer):
                self.fail("early commit", f"told to commit before the decision: {part}")
            decision = self.decision(part.gtid)
            if decision is not None and decision.is_committed and part.bqual not in decision.pending:
                self.fail("forgotten", f"the log no longer waits for this branch, which has not ended: {part}")
        elif self._is_committed(transfer):
            self.fail("atomic", f"rolled back, but the transaction is committed: {part}, {self.decision(part.gtid)}")

    def _is_committed(self, transfer: Transfer) -> bool:
        decision = self.decision(transfer.gtid)
        return decision is not None and decision.is_committed

    def _check_agreement(self, gtid: bytes, *, is_over: bool = False) -> None:
        """Check that the stores, the log and the initiator all agree on a transaction's outcome."""
        transfer = self.transfers.get(gtid)
        if transfer is None:
            return
        ends: dict[bool, str] = {}
        for part in transfer.parts:
            if part.is_heuristic or not any(part.changes.values()):
                continue
            if part.state == State.COMMITTED:
                ends[True] = str(part)
            elif part.was_prepared and part.state == State.ROLLED_BACK:
                ends[False] = str(part)
        decision = self.decision(gtid)
        if decision is not None and (decision.is_committed or transfer.keys):
            ends[decision.is_committed] = str(decision)
        if transfer.result is not None and (is_over or not transfer.result):
            ends[transfer.result] = f"{transfer.plan} of {transfer.who} got this result"
        if len(ends) > 1:
            self.fail("atomic", f"committed: {ends[True]}; aborted: {ends[False]}")

    # -- replicated state only ---------------------------------------------------------------------------------------

    def _withdraw(self, bank_process: BankProcess, stream: RandomStream) -> None:
        """
        Withdraw from one of two linked accounts, or make a deposit if their combined balance is too low.

        Either account may be overdrawn, but their sum must not be negative. The transaction reads both accounts and
        writes only one, so write skew would break this rule.
        """
        amount = stream.randint(1, 9)
        mine = stream.choice(PAIR)

        def withdraw(task: Task) -> OpGen[None]:
            buffer = WriteBuffer(bank_process.process, is_read_only=False)
            values = {}
            for key in PAIR:
                value = yield from buffer.get_gen(SKEW, key)
                values[key] = 0 if value is None else decode(value)
            taken = -amount if sum(values.values()) >= amount else 20
            buffer.put(SKEW, mine, encode(values[mine] + taken))
            yield from bank_process.state_only_gen(buffer.change(has_branches=False))

        def ended(task: Task) -> None:
            if isinstance(task.error, TransactionConflict):
                self.hit("tx_conflict")

        self.env.begin(bank_process.worker, self.name, f"withdraw {amount} from {mine!r}", withdraw, ended, cost=2)

    def _read_at_one_revision(self, bank_process: BankProcess, stream: RandomStream) -> None:
        """Read three keys in a read-only transaction, and check that the values all come from one revision."""
        places = stream.sample([(SKEW, key) for key in PAIR] + [(MAP, key) for key in MAP_KEYS], 3)
        since = self.env.revision_min

        def read(task: Task) -> OpGen[dict[tuple[bytes, bytes], bytes | None]]:
            buffer = WriteBuffer(bank_process.process, is_read_only=True)
            found = {}
            for name, key in places:
                found[name, key] = yield from buffer.get_gen(name, key)
            return found

        def ended(task: Task) -> None:
            if isinstance(task.error, TransactionConflict):
                self.hit("tx_conflict_at_a_read")
            if task.outcome is Outcome.DONE:
                self.hit("tx_read_at_one_revision")
                if not self.env.contents.existed_together(task.result, since):
                    self.fail("one revision", f"{task}: no revision had these values")

        self.env.begin(bank_process.worker, self.name, f"read of {places}", read, ended)

    def check(self) -> None:
        if self._violation is not None:
            self.env.fail(*self._violation)
        contents = self.env.contents
        pair = [decode(value) for key in PAIR if (value := contents.value(SKEW, key)) is not None]
        for vault in VAULT_NAMES:
            value = contents.value(VAULTS, vault)
            token = 0 if value is None else decode(value)
            if token < self._vaults.get(vault, 0):
                self.fail("guards", f"{vault!r} was changed with token {token}, after {self._vaults[vault]}")
            self._vaults[vault] = token
        if sum(pair) < 0:
            self.fail("serialisable", f"the two accounts hold {pair}: two withdrawals used the same money")

    # -- the end of the run --------------------------------------------------------------------------------------------

    @property
    def is_quiet(self) -> bool:
        return (
            all(book.is_quiet for book in self.books)
            and all(bank_process.is_quiet for bank_process in self.bank_processes.values())
            and not self.has_pending
        )

    def describe(self) -> str:
        """Describe the unfinished work, for use in a failure message."""
        lines = [str(part) for book in self.books for part in book.parts.values() if part.state == State.PREPARED]
        lines += [f"{d} pending {[b.hex() for b in d.pending]}" for d in self._pending()]
        lines += [f"{o.worker.name}: {o.describe()}" for o in self.bank_processes.values() if not o.is_quiet]
        return "; ".join(lines)

    def _pending(self) -> list[Decision]:
        return [d for d in self.decisions.all.values() if d.pending]

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        if not self._is_used:
            return
        deadline_ms = worker.process.clock() + 5000
        total = 0
        for key in MAP_KEYS:
            reply = yield Request(RequestKind.QUERY, Maps.get.encode(MAP, key), deadline_ms)
            (value,) = commands.decode_reply(reply)
            balance, touched = (BALANCE, 0) if value is None else decode(value)
            total += balance
            known, unknown = self._touched[key]
            if not known <= touched <= known + unknown:
                self.fail(
                    "bank",
                    f"{key!r} was changed {touched} times, "
                    f"but {known} transactions committed and {unknown} are unknown",
                )
        self._total_of_maps = total
        yield from self.bookings.read_back_gen(worker)

    def judge(self) -> None:
        self.bookings.judge()
        for gtid in self.transfers:
            self._check_agreement(gtid, is_over=True)
        by_hand = sum(
            sum(part.changes.values())
            for book in self.books
            for part in book.parts.values()
            if part.is_heuristic and self._is_committed(self.transfers[part.gtid])
        )
        total = self._total_of_maps + by_hand + sum(book.total for book in self.books)
        expected = BALANCE * (len(MAP_KEYS) + sum(len(book.accounts) for book in self.books))
        if total != expected:
            self.fail("bank", f"the total is {total}, but {expected} was paid in")
