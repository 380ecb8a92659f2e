"""
The part of the bank workload that runs in each process: transactions, a hosted service and a recovery agent.

This state is lost when the process exits, whereas the stores in `bank_stores.py` survive. The checks are in `bank.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from types import GeneratorType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.routing import _intercept_gen
from coordlib.api.streams.gate import with_transaction
from coordlib.cbor import decode, encode
from coordlib.errors import (
    CallLost,
    CallTimeout,
    CoordError,
    NoQuorum,
    RemoteProtocolError,
    ServiceUnreachable,
    StorageFailed,
    TransactionAborted,
    UsageError,
)
from coordlib.machine import commands
from coordlib.machine.services import Services
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.node.actions import InboundCall
from coordlib.operations.request import Do, OpGen, Pause, Request, Step, Together
from coordlib.testing.simulation.choices import RandomStream
from coordlib.txn.branches import Recoverable
from coordlib.txn.commit import abort_gen, commit_gen
from coordlib.txn.commit_context import CommitContext, Unfinished
from coordlib.txn.gtid import GtidMinter, node_tag
from coordlib.txn.journal_resource import JournalBranch, JournalResource
from coordlib.txn.recovery import InDoubt, recover_gen, retry_unfinished_gen
from coordlib.txn.recovery_sweep import sweep_gen
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import (
    EXECUTION_MIN,
    CallReport,
    ServiceCall,
    Status,
    Verb,
    decode_service_call,
    decode_service_reply,
)
from coordlib.txn.service_branches import ServiceBranches
from coordlib.txn.service_record import BranchState, ServiceBranch
from coordlib.txn.transaction import StateChange, TransactionRecord
from coordlib.txn.work import Work
from coordlib.wire.messages import CallStatus, RequestKind
from tests.simulation.campaign.workloads.bank_stores import BALANCE, Connection, Ledger, LedgerHandler, Part
from tests.simulation.campaign.workloads.base import Task, Worker
from tests.simulation.locks import acquire_gen

if TYPE_CHECKING:
    from tests.simulation.campaign.workloads.bank import Bank

__all__ = ["MAP", "MAP_KEYS", "VAULTS", "VAULT_NAMES", "BankProcess", "Leg", "Settings", "Transfer"]

CATCH_UP_MS: Final = 50
MAP: Final = b"bank"
MAP_KEYS: Final = tuple(b"m%d" % place for place in range(3))
VAULTS: Final = b"vaults"
VAULT_NAMES: Final = (b"vault-0", b"vault-1")
VAULT_SECONDS: Final = 0.5
SERVICE: Final = "desk"
UNREGISTER_SHARE: Final = 0.03
RESOLVE_SHARE: Final = 0.05
TIME_EVERY_MS: Final = 5000
FORGET_AFTER_MS: Final = 300
PAUSED_MS: Final = 50
CALLS_MAX: Final = 8


@dataclass(frozen=True)
class Settings:
    """The settings of the bank in one run."""

    flaky: float  # share of store requests that are lost, or whose reply is lost
    io_ms_max: int  # maximum duration of a normal store request
    slow_share: float  # share of requests to stores that take seconds
    timeouts_ms: tuple[int, ...]
    manual_rollback_share: float  # share of prepared branches that an administrator rolls back manually
    agent_ms: int  # interval between runs of the recovery agent
    refusals: float  # share of service operations that raise an error
    ended_max: int  # number of finished branches that a service remembers

    @classmethod
    def draw(cls, chance: RandomStream) -> Settings:
        return cls(
            flaky=chance.choice((0.0, 0.0, 0.03, 0.15)),
            io_ms_max=chance.choice((0, 10, 100, 400)),
            slow_share=chance.choice((0.0, 0.02, 0.1)),
            timeouts_ms=chance.choice(((2000,), (1000, 4000), (300, 3000, 10_000))),
            manual_rollback_share=chance.choice((0.0, 0.0, 0.0, 0.02)),
            agent_ms=chance.choice((500, 1500)),
            refusals=chance.choice((0.0, 0.03)),
            ended_max=chance.choice((100_000, 100_000, 1, 5)),
        )


class Leg(NamedTuple):
    """One step of a transfer. It changes an account by `amount`, or only reads the account if `amount` is 0."""

    kind: str  # "map", "book", "service"
    place: str
    account: str
    amount: int
    via: str = ""  # the process whose service passes the call on to the one in `place`, if any


class Transfer:
    """A transaction that moves money. Its steps and its reported outcome are recorded here for the checks."""

    def __init__(self, plan: tuple[Leg, ...], who: str) -> None:
        self.plan = plan
        self.who = who
        self.gtid = b""
        self.parts: list[Part] = []
        self.keys: tuple[bytes, ...] = ()  # the map keys that the transfer changes
        self.grant: Acquisition | None = None  # the vault's lock, if the transfer writes a vault
        self.result: bool | None = None  # whether the initiator was told "committed", or None if unknown

    def is_only_part(self, part: Part) -> bool:
        """Return whether this transfer consists only of `part`, and may therefore commit in one phase."""
        return not self.keys and self.grant is None and self.parts == [part]


class BankProcess:
    """The bank application that runs in one process. This class also implements the `Recovery` protocol."""

    def __init__(self, bank: Bank, worker: Worker, ledger: Ledger) -> None:
        self.bank = bank
        self.worker = worker
        self.process = worker.process
        self.process_name = worker.name
        self.request_timeout_ms = worker.process.timing.request_timeout_ms
        self.stream = stream = worker.stream(bank.env, "bank process")
        self._vault_stream = worker.stream(bank.env, "bank vaults")
        self._relay_stream = worker.stream(bank.env, "bank relays")
        self._resolve_stream = worker.stream(bank.env, "bank resolves")
        settings = self.settings = bank.settings
        self.is_ended = False
        self.transfers: dict[bytes, Transfer] = {}  # unfinished transactions of this process
        self.counters: dict[str, int] = {}
        self._minter = GtidMinter()
        self.node = ledger.name.partition("/")[2]  # the machine's name, because a journal outlives its process
        self._node_tag = node_tag(self.node)
        self._time: tuple[int, int, int] | None = None  # (transaction time, local clock when it was read, horizon)
        self._unfinished: list[Unfinished] = []
        self._forgets: list[tuple[bytes, bytes]] = []
        self._is_forgetting = False
        self._recovering: dict[str, None] = {}
        self._swept: frozenset[tuple[bytes, bytes]] = frozenset()
        self._is_sweeping = False
        self._calls = 0
        self._registered = 0  # the session in which the service is registered
        self._is_registering = False
        self.context = CommitContext(self.clock, self.finish_later, self.forget, self.counters)
        self.connections = {book.name: Connection(book, stream, settings.flaky) for book in bank.databases}
        self.ledger = ledger
        self.journal = JournalResource(ledger.name, ledger.journal, LedgerHandler(ledger))
        share, ledger.journal.share = ledger.journal.share, 0.0
        self.journal.start()  # no write failures are injected yet, because they would prevent startup
        ledger.journal.share = share
        keep_ms = max(settings.timeouts_ms)  # short enough for services to forget branches during a run
        self.service_branches = ServiceBranches(
            self.node, self._node_tag, self, nullcontext(), ended_max=settings.ended_max, keep_ms=keep_ms
        )
        self.process.set_call_handler(self._handle_call)
        self._later(stream.randint(1, settings.agent_ms), self._run_agent)

    def end(self) -> None:
        """Mark the process as exited, and add the events that it counted to the run's coverage statistics."""
        self.is_ended = True
        for name, count in self.counters.items():
            if count:
                self.bank.hit(f"tx_{name}")
        self.counters.clear()

    @property
    def cluster_uuid(self) -> bytes:
        return self.process.cluster_uuid

    @property
    def is_quiet(self) -> bool:
        return not (self._forgets or self._is_forgetting or self.service_branches.live or self.transfers)

    def describe(self) -> str:
        left = [unfinished.gtid.hex() for unfinished in self._unfinished]
        works = [f"{work.state.value} {work.gtid.hex()}" for work in self.service_branches.live.values()]
        return f"unfinished {left}, to forget {len(self._forgets)}, branches {works}, transfers {len(self.transfers)}"

    # -- running operations ------------------------------------------------------------------------------------------

    def clock(self) -> int:
        return self.process.clock()

    def _later(self, delay_ms: int, action: Callable[[], None]) -> None:
        def act() -> None:
            if self.is_ended or not self.process.is_up:
                return
            if self.process.is_paused:
                self.bank.env.world.after(PAUSED_MS, act)
            else:
                action()

        self.bank.env.world.after(delay_ms, act)

    def with_delays(self, operation: OpGen[Any]) -> OpGen[Any]:
        """Run `operation`, adding random delays before and after each request to a store."""
        try:
            step = next(operation)
            while True:
                takes_ms = self._draw_delay_ms() if isinstance(step, Do | Together) else 0
                before_ms = self.stream.randint(0, takes_ms) if takes_ms else 0
                try:
                    if before_ms:
                        yield Pause(before_ms / 1000)
                    result = yield step
                    if takes_ms > before_ms:
                        yield Pause((takes_ms - before_ms) / 1000)
                except GeneratorExit:
                    operation.close()
                    raise
                except BaseException as error:
                    step = operation.throw(error)
                else:
                    step = operation.send(result)
        except StopIteration as stop:
            return stop.value

    def _draw_delay_ms(self) -> int:
        settings = self.settings
        is_slow = settings.slow_share and self.stream.random() < settings.slow_share
        if is_slow and not self.bank.env.is_stopped:  # finish quickly at the end of the run
            return self.stream.choice((500, 1500, 4000, 12_000))  # longer than most transactions may take
        return self.stream.randint(0, settings.io_ms_max) if settings.io_ms_max else 0

    def _start(self, operation: OpGen[Any], done: Callable[[Any], None] = lambda _: None) -> None:
        """
        Run an operation in the background, and pass its result to `done`.

        If the operation raises `CoordError` or `ConnectionError`, pass None instead.
        """
        if self.is_ended or not self.process.is_up:
            return

        def run() -> OpGen[None]:
            result = None
            try:
                result = yield from self.with_delays(operation)
            except CoordError, ConnectionError:
                pass  # the cluster or a store was unreachable
            done(result)

        self.process.start_operation(run())

    # -- recovery ----------------------------------------------------------------------------------------------------

    def is_live(self, gtid: bytes) -> bool:
        return gtid in self.transfers or self.service_branches.is_live(gtid)

    def count(self, name: str, number: int = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + number

    def forget(self, branches: Sequence[tuple[bytes, bytes]]) -> None:
        self._forgets += branches
        if not self._is_forgetting:
            self._is_forgetting = True
            self._later(FORGET_AFTER_MS, self._forget_now)

    def _forget_now(self) -> None:
        batch, self._forgets = self._forgets, []

        def done(reply: bytes | None) -> None:
            self._is_forgetting = False
            if reply is None:
                self._forgets += batch
            if self._forgets:
                self._is_forgetting = True
                self._later(FORGET_AFTER_MS, self._forget_now)

        self._start(self._request_gen(RequestKind.COMMAND, Transactions.forget.encode(batch)), done)

    def _request_gen(self, kind: RequestKind, body: bytes) -> OpGen[bytes]:
        reply: bytes = yield Request(kind, body, self.clock() + self.request_timeout_ms)
        return reply

    def finish_later(self, unfinished: Unfinished) -> None:
        if self.is_ended or not self.process.is_up:
            return
        self._unfinished.append(unfinished)

        def done(_: Any) -> None:
            self._unfinished.remove(unfinished)

        self._later(1, lambda: self._start(retry_unfinished_gen(unfinished, self), done))

    def _run_agent(self) -> None:
        """Run one round of the recovery agent, and schedule the next."""
        self._later(self.settings.agent_ms + self.stream.randint(0, 200), self._run_agent)
        for connection in self.connections.values():
            if connection.book.prepared:
                self._recover(connection)
                self._roll_back_manually(connection)
        if self.ledger.journal.records(self.ledger.name):
            self._recover(self.journal)
        self._sweep()
        self._skip()
        self._register()
        if self.bank.env.is_stopped:
            self.ledger.journal.share = 0.0
            for work in self.service_branches.live.values():
                if work.state is BranchState.PREPARED and not work.is_busy:
                    self._start(self._resolve_branch_gen(work))
        if sessions := self.service_branches.callers_to_check():
            self._start(self.service_branches.check_callers_gen(sessions))
        for work in self.service_branches.due():
            self._start(self.service_branches.inquire_gen(work))
        self.count("old_branch_forgotten", self.service_branches.forget_old())

    def _register(self) -> None:
        """Register the service if it is not registered under the current session. Occasionally unregister it."""
        session = self.session
        if self._is_registering or not session:
            return
        if session != self._registered:
            body, registered = Services.register.encode(SERVICE, self.process_name), session
        elif self._vault_stream.random() < UNREGISTER_SHARE and not self.bank.env.is_stopped:
            body, registered = Services.unregister.encode(SERVICE), 0
        else:
            return
        self._is_registering = True

        def done(reply: bytes | None) -> None:
            self._is_registering = False
            if reply is not None:
                self._registered = registered

        self._start(self._request_gen(RequestKind.COMMAND, body), done)

    def _skip(self) -> None:
        """
        Occasionally imitate `coordlib tx skip`, which an operator runs after restoring a backup.

        The command declares that commit decisions may have been lost. If an existing transaction has no recorded
        decision, recovery can no longer assume that the transaction was aborted. Transaction time is also moved
        forward a little, as it is on a shard that lags behind.
        """
        bank = self.bank
        if self._time is None or bank.env.is_stopped or bank.operators.random() >= bank.skip_share:
            return
        now_ms, at, _ = self._time
        time_ms = now_ms + self.clock() - at
        for body in (Transactions.catch_up.encode(time_ms + CATCH_UP_MS), Transactions.skip.encode(time_ms)):
            self._start(self._request_gen(RequestKind.COMMAND, body))

    def _sweep(self) -> None:
        """Start a background cleanup of committed transactions that the cluster still lists as unfinished."""
        if self._is_sweeping or not self.bank.has_pending:
            return
        self._is_sweeping = True

        def done(found: frozenset[tuple[bytes, bytes]] | None) -> None:
            self._is_sweeping = False
            self._swept = found if found is not None else self._swept

        resources: dict[str, Recoverable] = {**self.connections, self.journal.name: self.journal}
        self._start(sweep_gen(resources, self.node, self._swept, self), done)

    def _recover(self, resource: Connection | JournalResource) -> None:
        if resource.name in self._recovering:
            return
        self._recovering[resource.name] = None

        def done(in_doubt: list[InDoubt] | None) -> None:
            del self._recovering[resource.name]
            for branch, why in in_doubt or ():
                if why.startswith("too old"):
                    self._resolve_by_operator(resource, branch)

        def recover() -> OpGen[list[InDoubt]]:
            if isinstance(resource, JournalResource):
                yield Do(resource.redeliver_outcomes)
            return (yield from recover_gen(resource, self))

        self._start(recover(), done)

    def _resolve_by_operator(self, resource: Connection | JournalResource, branch: Any) -> None:
        """Resolve a branch that is too old for automatic recovery, as an operator would."""
        self.bank.hit("tx_resolved_by_operator")
        decision = self.bank.decision(branch.gtid)
        try:
            resource.finish(branch, decision is not None and decision.is_committed)
        except ConnectionError, StorageFailed:
            pass

    def _resolve_branch_gen(self, work: ServiceBranch) -> OpGen[None]:
        """Resolve a prepared service branch as an operator would, if the cluster no longer knows its outcome."""
        reply = yield from self._request_gen(RequestKind.QUERY, Transactions.state.encode(work.gtid))
        if commands.decode_reply(reply)[0] == TxStatus.UNKNOWN:
            self.bank.hit("tx_resolved_by_operator")
            decision = self.bank.decision(work.gtid)
            verb = Verb.COMMIT if decision is not None and decision.is_committed else Verb.ABORT
            call = ServiceCall(verb, work.service, work.gtid, work.key[1])
            yield from self.service_branches.handle_gen(call, self.request_timeout_ms, self._execute)

    def _roll_back_manually(self, connection: Connection) -> None:
        share = self.settings.manual_rollback_share
        if share and not self.bank.env.is_stopped:
            for part in list(connection.book.prepared.values()):
                if self.stream.random() < share:
                    connection.book.roll_back_manually(part)

    # -- the service -------------------------------------------------------------------------------------------------

    @property
    def session(self) -> int:
        session: int = self.process._kernel.session.view.session_id
        return session

    def _handle_call(self, inbound: InboundCall) -> None:
        def answer_gen() -> OpGen[None]:
            try:
                call = decode_service_call(inbound.body)
            except RemoteProtocolError as error:
                self.process.answer(inbound, CallStatus.ERROR, commands.encode_error(error))
                return
            handling = self.service_branches.handle_gen(
                call, inbound.budget_ms, self._execute, inbound.caller, self.process.view.session_id
            )
            answer = yield from self.with_delays(_intercept_gen(_run_step_gen, handling))
            self.process.answer(inbound, CallStatus.OK, answer.encode())

        self.process.start_operation(answer_gen())

    def _execute(self, work: ServiceBranch, operation: str, payload: bytes) -> Do:
        # A handler that makes requests cannot block here, so it is a generator, which `_run_step_gen` recognises.
        return cast(Do, self._serve_gen(work, operation, payload))

    def _serve_gen(self, work: ServiceBranch, operation: str, payload: bytes) -> OpGen[bytes]:
        number, *fields = decode(payload)
        leg = Leg(*fields)
        yield Do(partial(self._begin_call, work, operation, number))
        buffer = WriteBuffer(self.process, is_read_only=False, work=work, refuse_change=UsageError)
        author = "nested_callee" if work.has_random_number else "callee"
        yield from self.bank.bookings.append_gen(self.worker, buffer, work.gtid, author)
        if operation == "relay":
            yield from self._call_gen(work, leg._replace(via=""), number)
            yield from self.bank.bookings.append_gen(self.worker, buffer, work.gtid, author)
        else:
            part: Part | None = work.notes.get("part")
            if part is None:
                part = work.notes["part"] = self._join(work)
                self.bank.transfers[work.gtid].parts.append(part)
            part.add(leg.account, leg.amount)
        buffer.close()
        work.keep_events(buffer.buffered_streams(), self.session)
        return b""

    def _begin_call(self, work: ServiceBranch, operation: str, number: int) -> None:
        bank = self.bank
        run_before = bank.runs.setdefault((work.gtid, operation, number), self.process_name)
        if run_before != self.process_name or number in work.notes:
            bank.fail("run once", f"call {number} of {work.gtid.hex()} runs again in {self.process_name}")
        work.notes[number] = True
        if self.settings.refusals and self.stream.random() < self.settings.refusals:
            raise ValueError("the handler refuses")

    def _join(self, work: ServiceBranch) -> Part:
        """Enlist this process's ledger in the caller's transaction, and return the `Part` that collects the changes."""
        bqual = work.name_branch(self.journal.tag)
        part = self.ledger.begin(work.gtid, bqual)
        work.enlist(JournalBranch(self.journal, work.gtid, bqual, work.deadline_ms, part))
        return part

    # -- transfers ---------------------------------------------------------------------------------------------------

    def draw(self, stream: RandomStream) -> Transfer:
        """Return a new transfer with random accounts and amounts."""
        chance = stream.random()
        places: list[tuple[str, str, str]] = []
        if chance < 0.1:
            places = [("map", "", key.decode()) for key in stream.sample(MAP_KEYS, 2)]
        elif chance < 0.2:
            book = stream.choice(self.bank.databases)
            places = [("book", book.name, account) for account in book.accounts]
        else:
            places = stream.sample(self._places(stream), stream.choice((1, 2, 2, 2, 3)))
            if len(places) == 1 and places[0][0] == "service":
                kind, place, account = places[0]
                other = f"{account[:-1]}{1 - int(account[-1])}"
                places.append((kind, place, other))
            elif len(places) == 1:
                places += [place for place in self._places(stream)[1:3] if place[1] != places[0][1]][:1]
        amounts = [stream.randint(1, 9) for _ in places[1:]]
        if len(places) == 3 and stream.random() < 0.4:
            amounts[1] = 0  # make one leg read-only
        if len(places) == 2 and stream.random() < 0.1:
            amounts[0] = 0
        signed = [-sum(amounts), *amounts]
        if stream.random() < 0.5:
            signed = [-amount for amount in signed]
        plan = tuple(Leg(*place, amount) for place, amount in zip(places, signed, strict=True))
        return Transfer(tuple(map(self._with_relay, plan)), self.process_name)

    def _with_relay(self, leg: Leg) -> Leg:
        if leg.kind != "service" or self._relay_stream.random() >= self.bank.relay_share:
            return leg
        return leg._replace(via=self._relay_stream.choice([worker.name for worker in self.bank.bank_processes]))

    def _places(self, stream: RandomStream) -> list[tuple[str, str, str]]:
        bank = self.bank
        places = [("map", "", stream.choice(MAP_KEYS).decode())]
        places += [("book", book.name, stream.choice(list(book.accounts))) for book in bank.databases]
        bank_processes = list(bank.bank_processes.values())
        for bank_process in stream.sample(bank_processes, min(2, len(bank_processes))):
            places.append(("service", bank_process.process_name, stream.choice(list(bank_process.ledger.accounts))))
        return places

    def _estimate_gen(self) -> OpGen[tuple[int, int]]:
        """
        Estimate the time on the cluster's transaction clock, and return (time, horizon) in milliseconds.

        The cluster may have forgotten the outcome of any transaction that began before the horizon.
        """
        if self._time is None or self.clock() - self._time[1] > TIME_EVERY_MS:
            at = self.clock()
            reply = yield from self._request_gen(RequestKind.QUERY, Transactions.clock.encode())
            now_ms, _, horizon_ms = commands.decode_reply(reply)
            self._time = (now_ms, at, horizon_ms)
        now_ms, at, horizon_ms = self._time
        return now_ms + self.clock() - at, horizon_ms

    def _begin_gen(self, timeout_ms: int) -> OpGen[TransactionRecord]:
        now_ms, horizon_ms = yield from self._estimate_gen()
        if not self.session:
            raise NoQuorum("this process has no session")
        gtid = self._minter.mint(max(now_ms, horizon_ms), self.session)
        return TransactionRecord(gtid, self.node, self._node_tag, now_ms + timeout_ms, self.clock() + timeout_ms)

    def state_only_gen(self, change: StateChange) -> OpGen[None]:
        tx = yield from self._begin_gen(3000)
        tx.change = change
        yield from commit_gen(tx, self.context)

    def transfer_gen(self, transfer: Transfer, task: Task) -> OpGen[None]:
        """
        Run a transfer, and then release any lock that the transfer acquired.

        Raises:
            CoordError: The commit failed, or the transfer was abandoned before the commit.
        """
        try:
            yield from self._transfer_gen(transfer)
        except GeneratorExit:
            raise
        except BaseException:
            self._release(transfer)
            raise
        self._release(transfer)

    def _take_vault_gen(self, transfer: Transfer, buffer: WriteBuffer) -> OpGen[None]:
        """
        Add a guarded write to the transfer, to test fencing inside transactions.

        Acquire a lock, and use its fencing token to guard a write to a map key. Such a key is called a *vault*.
        """
        stream = self._vault_stream
        name = stream.choice(VAULT_NAMES)
        grant = transfer.grant = yield from acquire_gen(self.process, name.decode(), VAULT_SECONDS)
        # Do not read the key first. If the lock is lost, the token must stop the write, not a read conflict.
        buffer.put(VAULTS, name, encode(grant.token), (name, grant.token))
        if stream.random() < 0.15:
            # Imitate a holder that has lost the lock without noticing.
            self._release(transfer)
            yield Pause(stream.randint(1, 400) / 1000)

    def _release(self, transfer: Transfer) -> None:
        if transfer.grant is not None:
            transfer.grant.abandon()

    def _transfer_gen(self, transfer: Transfer) -> OpGen[None]:
        tx = yield from self._begin_gen(self.stream.choice(self.settings.timeouts_ms))
        transfer.gtid = tx.gtid
        self.bank.transfers[tx.gtid] = self.transfers[tx.gtid] = transfer
        try:
            try:
                yield from self._work_gen(tx, transfer)
            except CoordError as error:
                yield from self.with_delays(abort_gen(tx, self.context))
                if isinstance(error, TransactionAborted):
                    raise
                raise TransactionAborted(f"given up: {error}", reason="given-up", gtid=tx.gtid) from error
            except BaseException:
                self.finish_later(Unfinished(tx.gtid, False, tuple(tx.participants)))
                raise
            yield from self.with_delays(commit_gen(tx, self.context))
        finally:
            if self.process.is_up:  # otherwise `Bank.worker_ended` still needs the transfer
                self.transfers.pop(tx.gtid, None)

    def _work_gen(self, tx: TransactionRecord, transfer: Transfer) -> OpGen[None]:
        buffer = WriteBuffer(self.process, is_read_only=False, work=tx)
        if self._vault_stream.random() < self.bank.vault_share:
            yield from self._take_vault_gen(transfer, buffer)
        for number, leg in enumerate(transfer.plan):
            if leg.kind == "map":
                yield from self._change_map_gen(transfer, leg, buffer)
            elif leg.kind == "service":
                yield from self._call_gen(tx, leg, number)
            else:
                self._change_book(tx, transfer, leg)
                if tx.services:  # so that its event has to be merged with those of the services
                    yield from self.bank.bookings.append_gen(self.worker, buffer, tx.gtid, "initiator")
        tx.change = buffer.change(has_branches=bool(tx.participants))
        tx.adopt_events = partial(_mark_events, tx)
        _mark_events(tx)
        will_prepare = transfer.keys and any(leg.kind == "book" and leg.amount for leg in transfer.plan)
        if will_prepare and self._resolve_stream.random() < RESOLVE_SHARE:
            # Imitate a recovery agent that believes this process has died. Its abort races with the decision.
            self._start(self._request_gen(RequestKind.COMMAND, Transactions.resolve.encode(tx.gtid)))
        think_ms = self.stream.choice((0, 0, 5, 100))
        if think_ms:
            yield Pause(think_ms / 1000)
        if self.stream.random() < 0.05:
            raise TransactionAborted("the caller rolled back", reason="rollback", gtid=tx.gtid)

    def _change_map_gen(self, transfer: Transfer, leg: Leg, buffer: WriteBuffer) -> OpGen[None]:
        key = leg.account.encode()
        value = yield from buffer.get_gen(MAP, key)
        balance, touched = (BALANCE, 0) if value is None else decode(value)
        if balance + leg.amount < 0:
            raise TransactionAborted("not enough money", reason="rollback", gtid=transfer.gtid)
        if leg.amount:
            buffer.put(MAP, key, encode([balance + leg.amount, touched + 1]))
            transfer.keys += (key,)

    def _change_book(self, tx: TransactionRecord, transfer: Transfer, leg: Leg) -> None:
        connection = self.connections[leg.place]
        part = next((part for part in transfer.parts if part.book is connection.book), None)
        if part is None:
            branch = connection.branch(tx.gtid, tx.name_branch(connection.tag))
            tx.enlist(branch)
            transfer.parts.append(part := branch.part)
        part.add(leg.account, leg.amount)

    def _call_gen(self, tx: Work, leg: Leg, number: int) -> OpGen[None]:
        place = leg.via or leg.place
        participant = tx.services.get(place)
        if participant is None:
            target = yield from self._session_of_gen(place)
            is_initiator = isinstance(tx, TransactionRecord)
            branch_number = number if is_initiator else EXECUTION_MIN + self._relay_stream.randint(0, 1 << 30)
            participant = RemoteParticipant("ledger", target, tx.gtid, branch_number, tx.deadline_ms)
            tx.services[place] = participant
            tx.participants.append(participant)
        operation = "relay" if leg.via else "ledger"
        payload = encode((number, *leg))
        step = participant.call(operation, payload, tx.expires_ms)
        tx.events.note_sent(participant)
        for _ in range(CALLS_MAX):
            try:
                answer = decode_service_reply((yield step))
            except CallLost, CallTimeout:
                self.bank.hit("tx_call_repeated")
            else:
                if answer.status == Status.RETURNED:
                    tx.events.note_answered(participant, has_events=CallReport.of(answer).has_events)
                    return
                if answer.status == Status.RAISED and self.stream.random() < 0.5:
                    self.bank.hit("tx_error_swallowed")
                    return
                if answer.status != Status.BUSY:
                    break
            yield Pause(0.02)
            step = participant.call_again(operation, payload, tx.expires_ms)
        raise TransactionAborted("a service could not be called", reason="call", gtid=tx.gtid)

    def _session_of_gen(self, place: str) -> OpGen[int]:
        """Return the session of the service instance that runs on host `place`."""
        reply = yield from self._request_gen(RequestKind.QUERY, Services.listing.encode(SERVICE))
        rows, _ = commands.decode_reply(reply)
        sessions = [session for _, session, _, instance, _ in rows if instance == place]
        if not sessions:
            raise ServiceUnreachable("no process hosts it", target=0)
        if len(sessions) > 1:
            self.bank.hit("tx_replica_in_two_sessions")
        target: int = sessions[-1]
        return target


def _run_step_gen(step: Step) -> OpGen[Any]:
    if isinstance(step, GeneratorType):
        return (yield from step)
    return (yield step)


def _mark_events(tx: TransactionRecord) -> None:
    tx.change = with_transaction(tx.change, tx.gtid)
