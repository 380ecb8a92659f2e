"""The simulated databases of `web_services`. All of them are registered under the same resource name."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final, Protocol, TypeVar

from coordlib.txn.branches import Branch, BranchHeuristic, Finish, PreparedBranch, Resource, Vote
from coordlib.txn.gtid import evidence_in, with_evidence

__all__ = ["RESOURCE_NAME", "Database", "DatabaseServer"]

T = TypeVar("T")

RESOURCE_NAME: Final = "database"


class Writer(Protocol):
    """The participant that has written a row."""

    row: str  # "active", "prepared", "committed" or "rolled back"


@dataclass(eq=False)
class DatabaseServer:
    """
    A database server, which outlives the processes that use it.

    Attributes:
        identity: The evidence that it adds to the names of its branches. It is empty if the server hides its identity.
        guess: What it says about a branch that it has never seen, if no evidence shows that the branch is elsewhere.
        missed: The branches about which it has said that.
        refusals: How often it has refused to commit a branch because of such evidence.
    """

    identity: bytes
    guess: Finish
    has_faults: bool = True
    rows: dict[PreparedBranch, Writer] = field(default_factory=dict)
    missed: set[PreparedBranch] = field(default_factory=set)
    refusals: int = 0

    def prepared(self) -> list[PreparedBranch]:
        return [name for name, writer in self.rows.items() if writer.row == "prepared"]

    def is_unrelated(self, bqual: bytes) -> bool:
        return evidence_in(bqual) != self.identity

    def finish(self, name: PreparedBranch, commit: bool) -> Finish:
        if self.is_unrelated(name.bqual):
            self.refusals += 1
            raise LookupError("the branch was prepared on an unrelated server")
        writer = self.rows.get(name)
        if writer is None:
            self.missed.add(name)
            return self.guess
        if writer.row not in ("active", "prepared"):
            return Finish.found(writer.row == "committed", commit)
        writer.row = "committed" if commit else "rolled back"
        return Finish.DONE


class Database(Resource["Row"]):
    """One process's connection to a server. It sometimes loses a request or a reply."""

    def __init__(self, server: DatabaseServer) -> None:
        super().__init__(RESOURCE_NAME)
        self.server = server

    def ask(self, request: Callable[[], T]) -> T:
        time.sleep(random.random() / 50)
        if self.server.has_faults and random.random() < 0.03:
            if random.random() < 0.5:
                request()
            raise ConnectionError("the connection to the database was lost")
        return request()

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> Row:
        return Row(self, PreparedBranch(gtid, with_evidence(bqual, self.server.identity), ""))

    def prepared(self) -> list[PreparedBranch]:
        return self.ask(self.server.prepared)

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        return self.ask(lambda: self.server.finish(branch._replace(detail=""), commit))

    def is_any_unrelated(self, bquals: Collection[bytes]) -> bool:
        return self.ask(lambda: any(map(self.server.is_unrelated, bquals)))


class Row(Branch["Row"]):
    """A transaction branch that writes one row. It also serves as the connection that the application writes to."""

    resource: Database

    def __init__(self, resource: Database, name: PreparedBranch) -> None:
        super().__init__(resource, name.bqual, self)
        self._name = name

    def write(self, writer: Writer) -> None:
        writer.row = "active"
        self.resource.server.rows[self._name] = writer

    def prepare(self) -> Vote:
        self.resource.ask(lambda: setattr(self.resource.server.rows[self._name], "row", "prepared"))
        return Vote.YES

    def commit_one_phase(self) -> None:
        raise AssertionError("a transaction that writes a map was committed directly")

    def commit(self) -> None:
        self._finish(True)

    def rollback(self) -> None:
        self._finish(False)

    def _finish(self, commit: bool) -> None:
        if (finish := self.resource.finish(self._name, commit)) not in (Finish.DONE, Finish.ALREADY):
            raise BranchHeuristic(finish, "the branch had already finished with the opposite outcome")
