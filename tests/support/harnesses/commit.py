"""
A model checker that tests whether a transaction commits atomically despite faults.

The commit code, the recovery code and the state machine are real. Databases, processes and the network are simulated.
Wherever a fault could occur, such as a lost reply or a crash, the simulation asks `Choices` whether to inject it.
`explore` repeats a scenario until it has tried every combination of up to `faults_max` faults.

Each such place has an enum, such as `PrepareFault`, whose first member means that nothing unusual happens. To add a
fault, add a member and handle it where the enum is passed to `Choices.choose`. Every exploration then includes it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, Final, Literal, TypeAlias, TypeVar, assert_never

from coordlib.errors import CommitTimeout, CoordError, NoQuorum, TransactionAborted, TransactionOutcomeUnknown
from coordlib.machine import commands
from coordlib.machine.limits import Limits
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from coordlib.machine.transaction_replies import TxReport, TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Do, Failure, OpGen, Pause, Request, Step, StepResult, Success, Together
from coordlib.txn.branches import Branch, BranchFailed, Finish, PreparedBranch, Recoverable, Vote
from coordlib.txn.commit_context import CommitContext, Unfinished
from coordlib.txn.gtid import join_gtid, node_tag
from coordlib.txn.participants import LocalParticipant
from coordlib.txn.recovery import recover_gen, retry_unfinished_gen
from coordlib.txn.recovery_sweep import sweep_gen
from coordlib.txn.transaction import CommitResult, StateChange, TransactionRecord
from coordlib.wire.messages import RequestKind
from tests.support.harnesses.machine import MachineDriver

MAP: Final = b"stock"
KEY: Final = b"sku"
TIMEOUT_MS: Final = 5000
"""The transaction's timeout."""
OVERDUE_MS: Final = TIMEOUT_MS + 1000
"""A delay that makes the transaction miss its deadline."""
RECOVERY_DELAY_MS: Final = 10_000
"""A delay after which recovery treats the transaction as abandoned."""

Fault = TypeVar("Fault", bound=Enum)
BranchState: TypeAlias = Literal["active", "read-only", "prepared", "committed", "rolled back"]


# -- faults


class PrepareFault(Enum):
    """What happens when a branch is asked to prepare."""

    NONE = auto()
    READ_ONLY = auto()  # the branch has written nothing
    CONSTRAINT_VIOLATED = auto()
    REQUEST_LOST = auto()
    REPLY_LOST = auto()


class OnePhaseFault(Enum):
    """What happens when a branch is asked to commit in one phase."""

    NONE = auto()
    CONSTRAINT_VIOLATED = auto()
    REQUEST_LOST = auto()
    REPLY_LOST = auto()


class FinishFault(Enum):
    """What happens when the initiator tells a branch to commit or roll back."""

    NONE = auto()
    REQUEST_LOST = auto()
    REPLY_LOST = auto()


class CommandFault(Enum):
    """What happens when the initiator sends a command to the cluster."""

    NONE = auto()
    REPLY_LOST = auto()
    DELAYED = auto()  # the request times out, but the command may still be applied later
    NO_LEADER = auto()


class Interference(Enum):
    """What happens between two steps of the initiator."""

    NONE = auto()
    INITIATOR_CRASHES = auto()
    AGENT_TAKES_A_STEP = auto()
    DELAYED_COMMAND_ARRIVES = auto()
    DEADLINE_PASSES = auto()
    ANOTHER_PROCESS_RESOLVES = auto()
    INITIATOR_IS_INTERRUPTED = auto()


class Arrival(Enum):
    """When the messages arrive that are still in transit at the end of a scenario."""

    BEFORE_RECOVERY = auto()
    AFTER_RECOVERY = auto()


class Choices:
    """
    Decides which faults occur in one run of a scenario, and records the decisions.

    Args:
        prefix: The first decisions. Every later decision is to inject no fault.
        faults_max: The number of faults after which no more decisions are made or recorded.

    Attributes:
        taken: The decisions so far, including those to inject no fault.
        faults: The faults that have been injected so far.
    """

    def __init__(self, prefix: Sequence[Enum] = (), faults_max: int = 0) -> None:
        self.taken: list[Enum] = []
        self.faults: list[Enum] = []
        self._prefix = prefix
        self._faults_max = faults_max

    def choose(self, options: type[Fault]) -> Fault:
        """Return the member of `options` that applies this time. The first member stands for no fault."""
        no_fault = next(iter(options))
        if len(self.faults) == self._faults_max:
            return no_fault
        position = len(self.taken)
        decision = self._prefix[position] if position < len(self._prefix) else no_fault
        assert isinstance(decision, options), f"decision {position} is {decision}, but must be a {options.__name__}"
        self.taken.append(decision)
        if decision is not no_fault:
            self.faults.append(decision)
        return decision


def explore(scenario: Callable[[Choices], None], faults_max: int) -> int:
    """Run the scenario with each combination of at most `faults_max` faults. Return the number of runs."""
    prefix: list[Enum] | None = []
    runs = 0
    while prefix is not None:
        choices = Choices(prefix, faults_max)
        try:
            scenario(choices)
        except Exception as error:
            error.add_note(f"faults: {_names(choices.faults)}")
            error.add_note(f"to repeat this run: Choices({_names(choices.taken)}, faults_max={faults_max})")
            raise
        runs += 1
        prefix = _next_prefix(choices.taken)
    return runs


def _next_prefix(taken: list[Enum]) -> list[Enum] | None:
    """Advance the last decision that has an untried option, and drop those after it. Return None if there is none."""
    for position in reversed(range(len(taken))):
        decision = taken[position]
        options = list(type(decision))
        untried = options[options.index(decision) + 1 :]
        if untried:
            return [*taken[:position], untried[0]]
    return None


def _names(decisions: list[Enum]) -> str:
    return f"[{', '.join(map(str, decisions))}]"


# -- databases and processes


class ModelBranch(Branch[None]):
    """A database branch that fails the test if a call breaks the rules of `coordlib.txn.branches`."""

    resource: ModelResource

    def __init__(self, world: CommitWorld, resource: ModelResource, bqual: bytes) -> None:
        super().__init__(resource, bqual, None)
        self.world = world
        self.state: BranchState = "active"
        self.was_asked_to_commit = False
        resource.branches[bqual] = self

    def prepare(self) -> Vote:
        assert self.state == "active"
        match self.world.choices.choose(PrepareFault):
            case PrepareFault.NONE:
                self.state = "prepared"
                return Vote.YES
            case PrepareFault.READ_ONLY:
                self.state = "read-only"
                return Vote.READ_ONLY
            case PrepareFault.CONSTRAINT_VIOLATED:
                self.state = "rolled back"
                raise BranchFailed("a constraint does not hold")
            case PrepareFault.REQUEST_LOST:
                self.state = "rolled back"
                raise ConnectionError("connection lost before the prepare")
            case PrepareFault.REPLY_LOST:
                self.state = "prepared"
                raise ConnectionError("connection lost after the prepare")
            case unhandled:
                assert_never(unhandled)

    def commit_one_phase(self) -> None:
        assert self.state == "active"
        match self.world.choices.choose(OnePhaseFault):
            case OnePhaseFault.NONE:
                self.state = "committed"
            case OnePhaseFault.CONSTRAINT_VIOLATED:
                self.state = "rolled back"
                raise BranchFailed("a constraint does not hold")
            case OnePhaseFault.REQUEST_LOST:
                self.state = "rolled back"
                raise ConnectionError("connection lost before the commit")
            case OnePhaseFault.REPLY_LOST:
                self.state = "committed"
                raise ConnectionError("connection lost after the commit")
            case unhandled:
                assert_never(unhandled)

    def commit(self) -> None:
        self._finish_with_faults(commit=True)

    def rollback(self) -> None:
        self._finish_with_faults(commit=False)

    def _finish_with_faults(self, *, commit: bool) -> None:
        match self.world.choices.choose(FinishFault):
            case FinishFault.NONE:
                self.finish(commit=commit)
            case FinishFault.REQUEST_LOST:
                self.lose_connection()
                raise ConnectionError("connection lost before the outcome was delivered")
            case FinishFault.REPLY_LOST:
                self.finish(commit=commit)
                raise ConnectionError("connection lost after the outcome was delivered")
            case unhandled:
                assert_never(unhandled)

    def finish(self, *, commit: bool) -> None:
        """Commit or roll back, after checking that this agrees with the cluster's decision."""
        if commit:
            self.was_asked_to_commit = True
            assert self.state in ("prepared", "committed"), f"told to commit a branch that is {self.state}"
            assert self.world.is_decided(), "T4: told to commit without a decision"
        else:
            # After a one-phase commit whose reply was lost, a rollback is allowed and has no effect.
            assert not self.was_asked_to_commit, "told to roll back a committed branch"
            if self.state == "prepared":
                assert not self.world.is_decided(), "told to roll back, but the decision is to commit"
        if self.state in ("active", "prepared"):
            self.state = "committed" if commit else "rolled back"

    def lose_connection(self) -> None:
        """Roll the branch back if it is still active. A prepared branch outlives its connection."""
        if self.state == "active":
            self.state = "rolled back"


class ModelResource(Recoverable):
    """A database and its branches. The database survives when a process crashes."""

    def __init__(self, world: CommitWorld, name: str) -> None:
        super().__init__(name)
        self.world = world
        self.branches: dict[bytes, ModelBranch] = {}

    def prepared(self) -> list[PreparedBranch]:
        return [
            PreparedBranch(self.world.gtid, bqual, "")
            for bqual, branch in self.branches.items()
            if branch.state == "prepared"
        ]

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        found = self.branches[branch.bqual]
        if found.state != "prepared":
            is_committed = found.state == "committed"
            return Finish.ALREADY if is_committed == commit else Finish.HAZARD
        found.finish(commit=commit)
        return Finish.DONE


class Crashed(BaseException):
    """Raised to simulate a crash of the process that started the transaction."""


class Interrupted(Crashed):
    """Raised to simulate an exit in which the process still finishes the work that it left to the background."""


class Agent:
    """A stand-in for the recovery agent, which finishes the transactions that other processes have abandoned."""

    process_name = "agent"
    request_timeout_ms = 1000

    def __init__(self, world: CommitWorld) -> None:
        self.world = world
        self.counters: dict[str, int] = {}

    def clock(self) -> int:
        return self.world.driver.now_ms

    def is_live(self, gtid: bytes) -> bool:
        return False

    def forget(self, branches: Sequence[tuple[bytes, bytes]]) -> None:
        self.world.forgotten += branches

    def count(self, name: str, number: int = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + number


class CommitWorld:
    """
    The simulated environment in which one transaction commits.

    It consists of the process that started the transaction (the initiator), two databases, the cluster's state machine,
    and a recovery agent on another node.

    Attributes:
        session: The initiator's session.
        agent_session: The session of the agent, which also stands for any other process.
        delayed_commands: The initiator's commands that have timed out, but may still be applied.
        unfinished: The work that the initiator has left to the background.
        forgotten: The (gtid, bqual) of each branch that has been reported as finished.
        outcome: The transaction's status in the log.
        after_query: A hook that lets a test act between a query and the step that uses its answer.
    """

    def __init__(self, choices: Choices, limits: Limits | None = None) -> None:
        self.choices = choices
        self.driver = MachineDriver(limits)
        self.session = self.driver.open("initiator")
        self.agent_session = self.driver.open("agent")
        self.gtid = join_gtid(self.driver.now_ms, self.session, 1)
        deadline_ms = self.driver.now_ms + TIMEOUT_MS
        self.tx = TransactionRecord(self.gtid, "n1", node_tag("n1"), deadline_ms=deadline_ms, expires_ms=deadline_ms)
        self.stores = [ModelResource(self, "orders"), ModelResource(self, "billing")]
        self.delayed_commands: list[bytes] = []
        self.unfinished: list[Unfinished] = []
        self.forgotten: list[tuple[bytes, bytes]] = []
        self.outcome = TxStatus.NONE
        self.is_crashed = False
        self.is_overdue = False
        self.counters: dict[str, int] = {}
        self.context = CommitContext(
            lambda: self.driver.now_ms, self.unfinished.append, self.forgotten.extend, self.counters
        )
        self.agent = Agent(self)
        self.after_query: Callable[[], object] = lambda: None
        self._agent_operation: OpGen[Any] | None = None
        self._agent_step: Step | None = None  # the next step of that operation
        self._agent_rounds = 0

    def enlist(self, store: ModelResource) -> ModelBranch:
        branch = ModelBranch(self, store, self.tx.name_branch(store.tag))
        self.tx.enlist(branch)
        return branch

    def write(self) -> None:
        """Add a map write to the transaction."""
        self.tx.change = StateChange(writes=(Maps.put_key.part(MAP, KEY, b"1"),))

    @property
    def branches(self) -> list[ModelBranch]:
        return [branch for store in self.stores for branch in store.branches.values()]

    def is_decided(self) -> bool:
        """Return True if the cluster's log holds a decision to commit the transaction."""
        return self.outcome == TxStatus.COMMITTED

    def heuristics(self) -> dict[bytes, Finish]:
        """
        Return the transaction's recorded heuristic outcomes, keyed by XA branch qualifier.

        An outcome is heuristic if the branch was finished independently of the cluster's decision.
        """
        return {note.bqual: Finish(note.outcome) for note in self._report().notes}

    # -- the state machine

    def _report(self) -> TxReport:
        fields = self.driver.ask(Transactions.state.encode(self.gtid))
        return TxReport.from_fields(fields)

    def apply(self, session: int, body: bytes) -> bytes:
        """Apply a command and return its reply. Check that it does not change an outcome that was already decided."""
        reply = self.driver.apply(session, body).reply
        status = TxStatus(self._report().status)
        assert self.outcome in (TxStatus.NONE, status), "T1: the outcome has changed"
        self.outcome = status
        return reply

    def resolve(self) -> None:
        """Send RESOLVE from another process, which aborts the transaction if it is still undecided."""
        self.apply(self.agent_session, Transactions.resolve.encode(self.gtid))

    def drop_record(self) -> None:
        """Let enough time pass for the log to drop the record of the transaction, which must have finished."""
        limits = Limits()
        self.driver.now_ms += limits.tx_lifetime_ms + limits.tx_retention_ms + 1
        self.outcome = TxStatus.UNKNOWN
        self.apply(self.agent_session, Transactions.forget.encode([]))

    # -- running

    def run(self, operation: OpGen[Any], *, with_faults: bool = True) -> Any:
        """
        Run `operation` as the transaction's initiator, and return its result.

        If `with_faults` is true, a fault or another process's action may occur before each step.
        """
        try:
            step = next(operation)
            while True:
                try:
                    result = self._run_step(step, with_faults)
                except Crashed as crash:
                    operation.close()
                    if not isinstance(crash, Interrupted):
                        self.unfinished.clear()  # a process that was killed finishes nothing in the background
                    raise
                except AssertionError:
                    raise
                except Exception as error:
                    step = operation.throw(error)
                else:
                    step = operation.send(result)
        except StopIteration as stop:
            return stop.value

    def run_safely(self, operation: OpGen[Any]) -> Any:
        """Run `operation` without injecting faults."""
        return self.run(operation, with_faults=False)

    def _run_step(self, step: Step, with_faults: bool) -> Any:
        if not isinstance(step, Together):
            if with_faults:
                self.interleave()
            return self.perform(step, with_faults)
        results = []
        for inner_step in step.steps:
            if with_faults:
                self.interleave()
            results.append(self._try_to_perform(inner_step, with_faults))
        return results

    def _try_to_perform(self, step: Step, with_faults: bool) -> StepResult:
        try:
            return Success(self.perform(step, with_faults))
        except AssertionError:
            raise  # the commit code would mistake a failed check for a database error, and recover from it
        except Exception as error:
            return Failure(error)

    def perform(self, step: Step, with_faults: bool) -> Any:
        """Carry out one step of an operation, as a node would, and return its result."""
        if isinstance(step, Do):
            return step.run()
        if isinstance(step, Pause):
            self.driver.now_ms += round(step.seconds * 1000)
            return b""
        assert isinstance(step, Request)
        if step.kind == RequestKind.QUERY:
            answer = self.driver.machine.query(step.body, lambda: self.driver.now_ms)
            self.after_query()
            return answer
        assert step.kind == RequestKind.COMMAND
        reply = self._send_with_faults(step.body) if with_faults else self.apply(self.agent_session, step.body)
        commands.decode_reply(reply)  # raises if the reply is an error
        return reply

    def _send_with_faults(self, command: bytes) -> bytes:
        match self.choices.choose(CommandFault):
            case CommandFault.NONE:
                return self.apply(self.session, command)
            case CommandFault.REPLY_LOST:
                self.apply(self.session, command)
                raise CommitTimeout("the reply was lost")
            case CommandFault.DELAYED:
                self.delayed_commands.append(command)
                raise CommitTimeout("no reply; the command arrives later")
            case CommandFault.NO_LEADER:
                raise NoQuorum("no leader")
            case unhandled:
                assert_never(unhandled)

    def interleave(self) -> None:
        """Let any number of other events, such as a crash or a recovery step, precede the initiator's next step."""
        while True:
            match self.choices.choose(Interference):
                case Interference.NONE:
                    return
                case Interference.INITIATOR_CRASHES:
                    self.crash()
                    raise Crashed
                case Interference.INITIATOR_IS_INTERRUPTED:
                    self.crash()
                    raise Interrupted
                case Interference.AGENT_TAKES_A_STEP:
                    self.advance_agent()
                case Interference.DELAYED_COMMAND_ARRIVES:
                    if not self.delayed_commands:
                        return
                    self.apply_delayed_command()
                case Interference.DEADLINE_PASSES:
                    if self.is_overdue:
                        return
                    self.pass_deadline()
                case Interference.ANOTHER_PROCESS_RESOLVES:
                    self.resolve()
                case unhandled:
                    assert_never(unhandled)

    def apply_delayed_command(self) -> None:
        """Apply the oldest delayed command. The state machine refuses it if the initiator's session has ended."""
        command = self.delayed_commands.pop(0)
        self.apply(self.session, command)

    def pass_deadline(self) -> None:
        self.is_overdue = True
        self.driver.now_ms += OVERDUE_MS

    def crash(self) -> None:
        """Crash the initiator. Its session ends, and its active branches roll back."""
        self.is_crashed = True
        self.unfinished.clear()
        self.driver.run(0, Sessions.expire.encode([self.session]))
        for branch in self.branches:
            branch.lose_connection()

    def advance_agent(self) -> None:
        """Run one step of the recovery agent. If the agent is idle, it starts recovering the next database."""
        try:
            if self._agent_operation is None:
                store = self.stores[self._agent_rounds % len(self.stores)]
                self._agent_rounds += 1
                self._agent_operation = recover_gen(store, self.agent)
                self._agent_step = next(self._agent_operation)
            assert self._agent_step is not None
            try:
                result = self.perform(self._agent_step, with_faults=False)
            except AssertionError:
                raise
            except Exception as error:
                self._agent_step = self._agent_operation.throw(error)
            else:
                self._agent_step = self._agent_operation.send(result)
        except StopIteration:
            self._agent_operation = None

    # -- final recovery and checks

    def settle(self) -> None:
        """
        Bring the transaction to its final state, so that the outcome can be checked.

        Delayed commands are applied, and pending commits and rollbacks are completed. The initiator is then stopped,
        and recovery runs on both databases.
        """
        while self._agent_operation is not None:
            self.advance_agent()
        if self.choices.choose(Arrival) is Arrival.BEFORE_RECOVERY:
            self._apply_all_delayed_commands()
        while self.unfinished:
            work = self.unfinished.pop(0)
            self.run_safely(retry_unfinished_gen(work, self.agent))
        had_crashed = self.is_crashed
        if not had_crashed:
            self.crash()
        self.driver.now_ms += RECOVERY_DELAY_MS
        for store in self.stores:
            self._recover(store)
        self._apply_all_delayed_commands()
        if had_crashed:
            self._sweep()  # the initiator may not have reported its commits
        self.apply(self.agent_session, Transactions.forget.encode(self.forgotten))

    def _apply_all_delayed_commands(self) -> None:
        while self.delayed_commands:
            self.apply_delayed_command()

    def _recover(self, store: ModelResource) -> None:
        """Run recovery on a database. It must leave no branch in doubt, and find no heuristic outcome."""
        heuristics_before = self.agent.counters.get("heuristics")
        in_doubt = self.run_safely(recover_gen(store, self.agent))
        assert not in_doubt
        assert self.agent.counters.get("heuristics") == heuristics_before

    def _sweep(self) -> None:
        """Run two sweeps, because a sweep only checks the branches that the previous one has already seen."""
        stores = {store.name: store for store in self.stores}
        seen = self.run_safely(sweep_gen(stores, "agent", frozenset(), self.agent))
        self.run_safely(sweep_gen(stores, "agent", seen, self.agent))

    def check_nothing_is_left(self) -> None:
        """Check that the initiator has either finished each branch or handed it over to recovery."""
        handed_over = [participant for work in self.unfinished for participant in work.participants]
        for participant in self.tx.participants:
            assert isinstance(participant, LocalParticipant)
            if participant not in handed_over:
                assert isinstance(participant.branch, ModelBranch)
                assert participant.branch.state not in ("active", "prepared")

    def check(self, result: CommitResult | CoordError | None) -> None:
        """Check that all branches have the same outcome, and that it matches the `result` reported to the caller."""
        is_committed = self.is_decided()
        states = {branch.state for branch in self.branches}
        assert "prepared" not in states
        assert "active" not in states
        (value,) = self.driver.ask(Maps.get.encode(MAP, KEY))
        if states == {"read-only"}:
            # No branch was in doubt, so the log keeps no outcome. Only the map write shows whether it committed.
            assert self.outcome != TxStatus.COMMITTED
            is_committed = value is not None or not self.tx.change.writes
        elif is_committed:
            assert "rolled back" not in states
        else:
            assert "committed" not in states
        assert (value is not None) == (is_committed and bool(self.tx.change.writes))
        assert self._report().pending == []
        if isinstance(result, CommitResult):
            assert is_committed
        elif isinstance(result, TransactionAborted):
            assert not is_committed
        else:
            assert result is None or isinstance(result, TransactionOutcomeUnknown)
