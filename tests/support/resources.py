"""In-memory resources that take part in transactions."""

from __future__ import annotations

from typing import Any

import coordlib
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.machine.transactions import Transactions
from coordlib.node.flag import Flag
from coordlib.node.loop import monotonic_ms
from coordlib.operations.request import Destination, OpGen, Request
from coordlib.txn.branches import Branch, Finish, PreparedBranch, Resource, Vote
from coordlib.txn.outcomes import ALL_OUTCOMES
from coordlib.wire.messages import RequestKind


class Store(Resource[list[str]]):
    """
    An in-memory resource that supports two-phase commit.

    To make a step fail once, set `at` to the name of the step and `problem` to the exception to raise.

    Attributes:
        rows: The committed rows.
        held: The rows of each prepared branch, keyed by global transaction id and branch qualifier.
        log: The names of the steps that branches have attempted, in order.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.rows: list[str] = []
        self.held: dict[tuple[bytes, bytes], list[str]] = {}
        self.problem: Exception | None = None
        self.at = ""  # "prepare", "one-phase", "commit" or "rollback"
        self.ended = Flag()  # an exception from a signal handler could leave a threading.Event locked
        self.log: list[str] = []

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Any) -> StoreBranch:
        assert remaining_s() > 0
        return StoreBranch(self, gtid, bqual)

    def prepared(self) -> list[PreparedBranch]:
        return [PreparedBranch(gtid, bqual, "") for gtid, bqual in self.held]

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        key = branch.gtid, branch.bqual
        if key not in self.held:
            return Finish.ALREADY
        if commit:
            self.rows += self.held[key]
        # Nothing is called between the check above and this line, so no signal handler or other thread can intervene.
        # That makes finishing atomic, as it is in a database.
        del self.held[key]
        self.ended.set()
        return Finish.DONE


class OnePhaseStore(Store):
    """A resource that cannot prepare, like SQLite."""

    can_prepare = False


class StoreBranch(Branch[list[str]]):
    """A transaction's branch in a `Store`. Its `connection` is a list to which the test appends rows."""

    resource: Store

    def __init__(self, resource: Store, gtid: bytes, bqual: bytes) -> None:
        super().__init__(resource, bqual, [])
        self.gtid = gtid

    def _begin_step(self, step: str) -> None:
        self.resource.log.append(step)
        if self.resource.at == step and self.resource.problem is not None:
            problem, self.resource.problem = self.resource.problem, None
            raise problem

    def prepare(self) -> Vote:
        self._begin_step("prepare")
        if not self.connection:
            return Vote.READ_ONLY
        self.resource.held[(self.gtid, self.bqual)] = self.connection
        return Vote.YES

    def commit_one_phase(self) -> None:
        self._begin_step("one-phase")
        self.resource.rows += self.connection

    def commit(self) -> None:
        self._begin_step("commit")
        self.resource.finish(PreparedBranch(self.gtid, self.bqual, ""), True)

    def rollback(self) -> None:
        self._begin_step("rollback")
        self.resource.held.pop((self.gtid, self.bqual), None)


def resolve_gen(gtid: bytes, to: Destination = ALL_OUTCOMES) -> OpGen[bytes]:
    """
    Ask the cluster for a transaction's outcome, and return the encoded reply.

    If the transaction is still undecided, the cluster aborts it.
    """
    reply: bytes = yield Request(RequestKind.COMMAND, Transactions.resolve.encode(gtid), monotonic_ms() + 10_000, to=to)
    return reply


def run_recovery(cluster: coordlib.Cluster) -> None:
    """Finish the prepared branches of every registered resource now, instead of waiting for the recovery agent."""
    agent = cluster._node.component(Coordinator).agent
    for resource in list(agent.resources.values()):
        agent.search(resource)
