"""
Invariants for clusters that keep their log in etcd.

These checks observe what etcd commits, so they do not rely on the members. They replace the invariants about Raft and
disks. All other invariants apply unchanged.

The leader writes log entries in batches. Each batch is stored in one or more etcd keys, called records.

====================  ==============================================================================================
one log               Records are numbered consecutively, and so are log entries.
guarded write         When a record is written, its term must match the term in etcd's `leader` key.
election safety       Each new term is higher than all previous terms. Only the member that started a term may
                      act as leader in that term.
commit safety         A member applies an entry only after etcd has stored that entry.
current read          A read must reflect every entry that was committed before the read began.
====================  ==============================================================================================
"""

from __future__ import annotations

from typing import Any

from coordlib import cbor
from coordlib.node.etcd_log.keyring import Keyring
from coordlib.node.etcd_log.layout import CLUSTER, LEADER, RECORDS, LeaderEntry, record_key
from coordlib.node.etcd_log.requests import Item
from coordlib.raft.messages import Entry, EntryKind
from coordlib.storage.base import RecoveredGroup
from coordlib.testing.simulation.violation import Violation
from tests.simulation.checks.invariants import Invariants, _Committed, _Incarnation
from tests.simulation.checks.log_model import Observed
from tests.simulation.etcd import SimulatedEtcd

__all__ = ["EtcdInvariants"]


class EtcdInvariants(Invariants):
    def __init__(self, etcd: SimulatedEtcd, *arguments: Any, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._keyring = Keyring(etcd.keys, bytes)
        self._leader = LeaderEntry()
        self._records_count = 0
        self._batch = b""  # the pieces of the current batch that have been written so far
        etcd.on_commit = self._etcd_committed

    def _etcd_committed(self, changes: list[Item]) -> None:
        for key, value in changes:
            if key == CLUSTER:
                self._keyring.read(value)
            elif key == LEADER:
                self._leader = LeaderEntry(*cbor.decode(self._keyring.open(key, value))) if value else LeaderEntry()
                if self._leader.term:
                    self._term_begun(self._leader)
            elif key.startswith(RECORDS) and value:
                self._record_written(key, *cbor.decode(self._keyring.open(key, value))[1:])

    def _term_begun(self, leader: LeaderEntry) -> None:
        if leader.term <= max(self.leaders, default=0):
            raise Violation("election safety", f"{leader.name} begins term {leader.term} after {max(self.leaders)}")
        self.leaders[leader.term] = leader.name
        self._batch = b""

    def _record_written(self, key: bytes, term: int, piece: bytes, is_last: bool) -> None:
        self._records_count += 1
        if key != record_key(self._records_count):
            raise Violation("one log", f"{key!r} is written as record {self._records_count}")
        if term != self._leader.term:
            raise Violation("guarded write", f"a record of term {term} is written while etcd has {self._leader}")
        self._batch += piece
        if not is_last:
            return
        (first, batch), self._batch = cbor.decode(self._batch), b""
        if first != self.committed_max + 1:
            raise Violation("one log", f"entry {first} follows entry {self.committed_max}")
        for data in batch:
            self.committed_max += 1
            kind = EntryKind.COMMAND if data else EntryKind.NOOP
            self.committed[self.committed_max] = _Committed(term, kind, data, term)

    def started(self, process: Observed, recovered: RecoveredGroup | None, *, is_damaged: bool = False) -> None:
        incarnation = self._incarnations[process.name] = _Incarnation(0, 0)
        log = process._kernel.log
        confirm_read, advance = log.confirm_read, log.advance
        floors: dict[int, int] = {}  # id(read) -> the commit index when the read began

        def watched_confirm_read(read: object, *, by_quorum: bool = False) -> None:
            floors[id(read)] = self.committed_max
            confirm_read(read, by_quorum=by_quorum)

        def watched_advance(now: int) -> Any:
            is_busy = advance(now)
            for read, index in log.confirmed:
                if index < (floor := floors.pop(id(read))):
                    text = (
                        f"{process.name} answers a read from entry {index}, but {floor} was committed before the read"
                    )
                    raise Violation("current read", text)
            if log.restored is not None:
                self._marks.hit("etcd_fell_behind" if incarnation.applied else "etcd_snapshot_loaded")
                incarnation.applied, incarnation.commands, incarnation.must_compare = log.snapshot_index, [], True
            return is_busy

        log.confirm_read, log.advance = watched_confirm_read, watched_advance

    def turned(self, process: Observed, now_ms: int) -> None:
        super().turned(process, now_ms)
        incarnation = self._incarnations.get(process.name)
        if incarnation is None:
            return
        name, log = process.name, process._kernel.log
        if log.term < incarnation.term:
            raise Violation("term order", f"{name} goes back from term {incarnation.term} to {log.term}")
        if log.is_leader and self.leaders.get(log.term) != name:
            raise Violation("election safety", f"{name} leads term {log.term}, which it has not begun")
        incarnation.term, incarnation.commit = log.term, self.committed_max
        if process.machine.is_loading:
            if log.is_leader:
                raise Violation("one state", f"{name} leads while it loads a snapshot")
            return
        if incarnation.must_compare:
            incarnation.must_compare = False
            self._compare_state(process)
        self._applied_to(name, incarnation, process.machine.applied_index)

    def _note_committed(self, name: str, term: int, entry: Entry) -> bool:
        if entry.index not in self.committed:
            raise Violation("commit safety", f"{name} applies entry {entry.index}, which etcd does not have")
        return super()._note_committed(name, term, entry)
