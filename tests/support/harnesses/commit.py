"""
A model checker that tests whether a transaction commits atomically despite faults.

The commit code, the recovery code and the state machine are real. Databases, processes and the network are simulated.
Wherever a fault could occur, such as a lost reply or a crash, the simulation asks `Choices` whether to inject it.
`explore` repeats a scenario until it has tried every combination of up to `deviations_max` faults.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from coordlib.errors import CommitTimeout, CoordError, NoQuorum, TransactionAborted, TransactionOutcomeUnknown
from coordlib.machine import commands
from coordlib.machine.limits import Limits
from coordlib.machine.maps import Maps
from coordlib.machine.sessions import Sessions
from coordlib.machine.transaction_replies import TxStatus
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


class Choices:
    """
    Decides which faults occur in one run of a scenario, and records the decisions.

    The first decisions are taken from `prefix`. All later ones are 0, which means "no fault".
    """

    def __init__(self, prefix: Sequence[int], deviations_max: int) -> None:
        self.taken: list[int] = []
        self.widths: list[int] = []
        self._prefix = prefix
        self._left = deviations_max

    def choose(self, width: int) -> int:
        if not self._left or width < 2:
            return 0
        place = len(self.taken)
        pick = self._prefix[place] if place < len(self._prefix) else 0
        self.taken.append(pick)
        self.widths.append(width)
        self._left -= pick != 0
        return pick


def explore(scenario: Callable[[Choices], None], deviations_max: int) -> int:
    """Run the scenario with each combination of at most `deviations_max` faults. Return the number of runs."""
    prefix: list[int] = []
    runs = 0
    while True:
        choices = Choices(prefix, deviations_max)
        try:
            scenario(choices)
        except Exception as error:
            error.add_note(f"choices: {choices.taken}")
            raise
        runs += 1
        taken, widths = choices.taken, choices.widths
        while taken and taken[-1] + 1 >= widths[-1]:
            taken.pop()
            widths.pop()
        if not taken:
            return runs
        taken[-1] += 1
        prefix = taken


class ModelBranch(Branch[None]):
    """A database branch that fails the test if a call breaks the rules of `coordlib.txn.branches`."""

    resource: ModelResource

    def __init__(self, world: CommitWorld, resource: ModelResource, bqual: bytes) -> None:
        super().__init__(resource, bqual, None)
        self.world = world
        self.state = "active"
        self.was_asked_to_commit = False
        resource.branches[bqual] = self

    def prepare(self) -> Vote:
        assert self.state == "active"
        pick = self.world.choices.choose(5)
        if pick == 1:
            self.state = "read-only"
            return Vote.READ_ONLY
        if pick == 2:
            self.state = "rolled back"
            raise BranchFailed("a constraint does not hold")
        if pick == 3:
            self.state = "rolled back"
            raise ConnectionError("connection lost before the prepare")
        self.state = "prepared"
        if pick == 4:
            raise ConnectionError("connection lost after the prepare")
        return Vote.YES

    def commit_one_phase(self) -> None:
        assert self.state == "active"
        pick = self.world.choices.choose(4)
        if pick in (1, 2):
            self.state = "rolled back"
            raise BranchFailed("a constraint does not hold") if pick == 1 else ConnectionError("lost")
        self.state = "committed"
        if pick == 3:
            raise ConnectionError("connection lost after the commit")

    def commit(self) -> None:
        self.end(True)

    def rollback(self) -> None:
        self.end(False)

    def end(self, commit: bool) -> None:
        pick = self.world.choices.choose(3)
        if pick != 1:
            self.finish(commit)
        elif self.state == "active":
            self.state = "rolled back"  # losing the connection rolls the branch back
        if pick:
            raise ConnectionError("connection lost while the outcome was being delivered")

    def finish(self, commit: bool) -> None:
        before = self.state
        if commit:
            self.was_asked_to_commit = True
            assert before in ("prepared", "committed"), f"told to commit a branch that is {before}"
            assert self.world.is_decided(), "T4: told to commit without a decision"
        else:
            # After a one-phase commit whose reply was lost, a rollback is allowed and has no effect.
            assert not self.was_asked_to_commit, "told to roll back a committed branch"
            if before == "prepared":
                assert not self.world.is_decided(), "told to roll back, but the decision is to commit"
        if before in ("active", "prepared"):
            self.state = "committed" if commit else "rolled back"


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
            return Finish.ALREADY if (found.state == "committed") is commit else Finish.HAZARD
        found.finish(commit)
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
    """

    def __init__(self, choices: Choices, limits: Limits | None = None) -> None:
        self.choices = choices
        self.driver = MachineDriver(limits)
        self.session = self.driver.open("initiator")
        self.other = self.driver.open("agent")
        self.gtid = join_gtid(self.driver.now_ms, self.session, 1)
        self.tx = TransactionRecord(
            self.gtid, "n1", node_tag("n1"), self.driver.now_ms + 5000, self.driver.now_ms + 5000
        )
        self.stores = [ModelResource(self, "orders"), ModelResource(self, "billing")]
        self.late: list[bytes] = []  # commands that may still be applied
        self.left: list[Unfinished] = []  # work left to recovery
        self.forgotten: list[tuple[bytes, bytes]] = []
        self.outcome = TxStatus.NONE
        self.is_crashed = False
        self.is_overdue = False
        self.counters: dict[str, int] = {}
        self.context = CommitContext(lambda: self.driver.now_ms, self.left.append, self.forgotten.extend, self.counters)
        self.agent = Agent(self)
        self.after_query: Callable[[], object] = lambda: None
        self._agent_op: OpGen[Any] | None = None
        self._agent_at: Step | None = None
        self._agent_rounds = 0

    def enlist(self, store: ModelResource) -> ModelBranch:
        branch = ModelBranch(self, store, self.tx.name_branch(store.tag))
        self.tx.enlist(branch)
        return branch

    def write(self) -> None:
        """Add a map write to the transaction."""
        self.tx.change = StateChange(writes=(Maps.put_key.part(MAP, b"sku", b"1"),))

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
        *_, rows = self.driver.ask(Transactions.state.encode(self.gtid))
        return {bqual: Finish(outcome) for bqual, outcome, *_ in rows}

    # -- the machine

    def apply(self, session: int, body: bytes) -> bytes:
        reply = self.driver.apply(session, body).reply
        status = self.driver.ask(Transactions.state.encode(self.gtid))[0]
        assert self.outcome in (TxStatus.NONE, status), "T1: the outcome has changed"
        self.outcome = TxStatus(status)
        return reply

    def resolve(self) -> None:
        """Send RESOLVE from another process, which aborts the transaction if it is still undecided."""
        self.apply(self.other, Transactions.resolve.encode(self.gtid))

    def drop_record(self) -> None:
        """Let enough time pass for the log to drop the record of the transaction, which must have finished."""
        limits = Limits()
        self.driver.now_ms += limits.tx_lifetime_ms + limits.tx_retention_ms + 1
        self.outcome = TxStatus.UNKNOWN
        self.apply(self.other, Transactions.forget.encode([]))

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
                    if isinstance(step, Together):
                        result: Any = []
                        for each in step.steps:
                            if with_faults:
                                self.interleave()
                            result.append(self.outcome_of(each, with_faults))
                    else:
                        if with_faults:
                            self.interleave()
                        result = self.perform(step, with_faults)
                except Crashed as crash:
                    operation.close()
                    if not isinstance(crash, Interrupted):
                        self.left.clear()  # a process that was killed finishes nothing in the background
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

    def outcome_of(self, operation: Step, with_faults: bool) -> StepResult:
        try:
            return Success(self.perform(operation, with_faults))
        except AssertionError:
            raise  # the commit code would mistake a failed check for a database error, and recover from it
        except Exception as error:
            return Failure(error)

    def perform(self, operation: Step, with_faults: bool) -> Any:
        if isinstance(operation, Do):
            return operation.run()
        if isinstance(operation, Pause):
            self.driver.now_ms += round(operation.seconds * 1000)
            return b""
        assert isinstance(operation, Request)
        if operation.kind == RequestKind.QUERY:
            answer = self.driver.machine.query(operation.body, lambda: self.driver.now_ms)
            self.after_query()
            return answer
        assert operation.kind == RequestKind.COMMAND
        pick = self.choices.choose(4) if with_faults else 0
        if pick == 3:
            raise NoQuorum("no leader")
        if pick == 2:
            self.late.append(operation.body)
            raise CommitTimeout("no reply; the command arrives later")
        reply = self.apply(self.session if with_faults else self.other, operation.body)
        if pick == 1:
            raise CommitTimeout("the reply was lost")
        commands.decode_reply(reply)
        return reply

    def interleave(self) -> None:
        """Let other events, such as a crash or a recovery step, happen before the initiator's next step."""
        while True:
            pick = self.choices.choose(7)
            if pick == 0:
                return
            if pick in (1, 6):
                self.crash()
                raise Crashed if pick == 1 else Interrupted
            if pick == 2:
                self.advance_agent()
            elif pick == 3 and self.late:
                self.apply(self.session, self.late.pop(0))
            elif pick == 4 and not self.is_overdue:
                self.is_overdue = True
                self.driver.now_ms += 6000
            elif pick == 5:
                self.resolve()
            else:
                return

    def crash(self) -> None:
        """Crash the initiator. Its session ends, and its active branches roll back."""
        self.is_crashed = True
        self.left.clear()
        self.driver.run(0, Sessions.expire.encode([self.session]))
        for branch in self.branches:
            if branch.state == "active":
                branch.state = "rolled back"

    def advance_agent(self) -> None:
        """Run one step of the recovery agent. If the agent is idle, it starts recovering the next database."""
        try:
            if self._agent_op is None:
                store = self.stores[self._agent_rounds % 2]
                self._agent_rounds += 1
                self._agent_op = recover_gen(store, self.agent)
                self._agent_at = next(self._agent_op)
            assert self._agent_at is not None
            try:
                result = self.perform(self._agent_at, False)
            except AssertionError:
                raise
            except Exception as error:
                self._agent_at = self._agent_op.throw(error)
            else:
                self._agent_at = self._agent_op.send(result)
        except StopIteration:
            self._agent_op = None

    # -- final recovery and checks

    def settle(self) -> None:
        """
        Bring the transaction to its final state, so that the outcome can be checked.

        Delayed commands are applied, and pending commits and rollbacks are completed. The initiator is then stopped,
        and recovery runs on both databases.
        """
        while self._agent_op is not None:
            self.advance_agent()
        is_late_first = self.choices.choose(2) == 0
        if is_late_first:
            self._apply_late_commands()
        while self.left:
            self.run_safely(retry_unfinished_gen(self.left.pop(0), self.agent))
        was_killed = self.is_crashed
        if not was_killed:
            self.crash()
        self.driver.now_ms += 10_000
        for store in self.stores:
            heuristics = self.agent.counters.get("heuristics")
            assert not self.run_safely(recover_gen(store, self.agent))
            assert self.agent.counters.get("heuristics") == heuristics
        self._apply_late_commands()
        if was_killed:
            # The initiator may not have reported its commits. A sweep checks the branches that it sees a second time.
            stores = {store.name: store for store in self.stores}
            seen = self.run_safely(sweep_gen(stores, "agent", frozenset(), self.agent))
            self.run_safely(sweep_gen(stores, "agent", seen, self.agent))
        self.apply(self.other, Transactions.forget.encode(self.forgotten))

    def _apply_late_commands(self) -> None:
        for body in self.late:
            self.apply(self.session, body)  # refused if the session has ended
        self.late.clear()

    def check_nothing_is_left(self) -> None:
        """Check that the initiator has either finished each branch or handed it over to recovery."""
        left = [participant for unfinished in self.left for participant in unfinished.participants]
        for participant in self.tx.participants:
            assert isinstance(participant, LocalParticipant)
            if participant not in left:
                assert isinstance(participant.branch, ModelBranch)
                assert participant.branch.state not in ("active", "prepared")

    def check(self, result: CommitResult | CoordError | None) -> None:
        """Check that all branches have the same outcome, and that it matches the `result` reported to the caller."""
        is_committed = self.is_decided()
        states = {branch.state for branch in self.branches}
        assert "prepared" not in states
        assert "active" not in states
        (value,) = self.driver.ask(Maps.get.encode(MAP, b"sku"))
        if states == {"read-only"}:
            # No branch was in doubt, so the log keeps no outcome. Only the map write shows whether it committed.
            assert self.outcome != TxStatus.COMMITTED
            is_committed = value is not None or not self.tx.change.writes
        elif is_committed:
            assert "rolled back" not in states
        else:
            assert "committed" not in states
        assert (value is not None) == (is_committed and bool(self.tx.change.writes))
        assert self.driver.ask(Transactions.state.encode(self.gtid))[5] == []  # nothing is pending
        if isinstance(result, CommitResult):
            assert is_committed
        elif isinstance(result, TransactionAborted):
            assert not is_committed
        else:
            assert result is None or isinstance(result, TransactionOutcomeUnknown)
