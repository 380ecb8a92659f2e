"""A minimal `OrderedLog`, for testing a member's services without Raft."""

from __future__ import annotations

from collections import deque

from coordlib.errors import NotLeader, Overloaded
from coordlib.machine.snapshots import SnapshotSink, SnapshotSource
from coordlib.raft.messages import Entry, EntryKind


class ScriptedLog:
    """The in-memory `OrderedLog` of member "n1". It commits entries only when the test calls `commit`."""

    snapshot_index = snapshot_size_bytes = 0
    is_saving_snapshot = is_handing_over = is_full = is_backlog_full = wants_commits = False
    received_ms = 0
    restored: SnapshotSink | None = None

    def __init__(self) -> None:
        self.term = self.last_index = 0
        self.leader = ""
        self.has_news = False
        self.committed: deque[Entry] = deque()
        self.confirmed: list[tuple[object, int]] = []
        self.failed: list[object] = []
        self.proposed: list[Entry] = []
        self.asked: list[object] = []

    @property
    def is_leader(self) -> bool:
        return self.leader == "n1"

    def elect(self, leader: str) -> None:
        self.term += 1
        self.leader = leader
        self.has_news = True
        self.failed, self.asked = self.asked, []
        if self.is_leader:
            self.append(EntryKind.NOOP, b"")

    def append(self, kind: int, data: bytes) -> Entry:
        self.last_index += 1
        entry = Entry(self.term, self.last_index, kind, data)
        self.proposed.append(entry)
        return entry

    def propose(self, data: bytes) -> Entry:
        if not self.is_leader:
            raise NotLeader("n1 does not lead", leader_hint=self.leader)
        if self.is_full or self.is_handing_over:
            raise Overloaded("the log is full")
        return self.append(EntryKind.COMMAND, data)

    def confirm_read(self, read: object, *, by_quorum: bool = False) -> None:
        if not self.is_leader:
            raise NotLeader("n1 does not lead", leader_hint=self.leader)
        self.asked.append(read)

    def hand_over(self) -> bool:
        return False

    def save_snapshot(self, index: int, state: SnapshotSource) -> None:
        """Do nothing, because these tests never write enough entries to need a snapshot."""

    def commit(self) -> None:
        """Commit all proposed entries and confirm all pending reads."""
        self.committed += self.proposed
        self.confirmed += [(read, self.last_index) for read in self.asked]
        self.has_news = self.has_news or bool(self.asked)
        self.proposed, self.asked = [], []
