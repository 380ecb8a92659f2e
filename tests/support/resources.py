"""In-memory resources that take part in transactions."""

from __future__ import annotations

from typing import Any

from coordlib.machine.transactions import Transactions
from coordlib.node.loop import Flag, monotonic_ms
from coordlib.operations.request import Destination, OpGen, Request
from coordlib.txn.branches import Finish, PreparedBranch, Vote
from coordlib.txn.gtid import resource_tag
from coordlib.txn.outcomes import ALL_OUTCOMES
from coordlib.wire.messages import RequestKind


class Store:
    """A resource in memory, with the abilities and failures of a database."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.tag = resource_tag(name)
        self.rows: list[str] = []
        self.held: dict[tuple[bytes, bytes], list[str]] = {}
        self.problem: Exception | None = None
        self.at = ""  # the step that fails
        self.ended = Flag()  # the exception of a signal handler can leave a threading.Event locked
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
        del self.held[key]  # no call since the check: as in a database, no signal or thread comes in between
        self.ended.set()
        return Finish.DONE


class OnePhaseStore(Store):
    """A resource that cannot prepare, like SQLite."""

    can_prepare = False


class StoreBranch:
    def __init__(self, resource: Store, gtid: bytes, bqual: bytes) -> None:
        self.resource = resource
        self.gtid = gtid
        self.bqual = bqual
        self.connection: list[str] = []

    def _fail(self, where: str) -> None:
        self.resource.log.append(where)
        if self.resource.at == where and self.resource.problem is not None:
            problem, self.resource.problem = self.resource.problem, None
            raise problem

    def prepare(self) -> Vote:
        self._fail("prepare")
        if not self.connection:
            return Vote.READ_ONLY
        self.resource.held[(self.gtid, self.bqual)] = self.connection
        return Vote.YES

    def commit_one_phase(self) -> None:
        self._fail("one-phase")
        self.resource.rows += self.connection

    def commit(self) -> None:
        self._fail("commit")
        self.resource.finish(PreparedBranch(self.gtid, self.bqual, ""), True)

    def rollback(self) -> None:
        self._fail("rollback")
        self.resource.held.pop((self.gtid, self.bqual), None)


def resolve_gen(gtid: bytes, to: Destination = ALL_OUTCOMES) -> OpGen[bytes]:
    reply: bytes = yield Request(RequestKind.COMMAND, Transactions.resolve.encode(gtid), monotonic_ms() + 10_000, to=to)
    return reply
