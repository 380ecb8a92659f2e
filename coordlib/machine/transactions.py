"""The decisions of transactions: one outcome for each, for ever, given by the first command that decides.

A transaction is known by its *gtid*: 16 bytes, mint time in ms (6; an estimate of transaction time), the initiator's
session (8), a counter (2). So the order of bytes is the order of minting. `decide` commits it if everything that it depends
on still holds, and else aborts it. `resolve` aborts it if nothing was decided. A later command gets the outcome of the first.

*Transaction time* is elapsed time plus an offset that only grows. No wall clock moves it. The offset lets a shard catch up
with the others, and a restored cluster pass its original.

Invariants:

- A gtid has one outcome. It is recorded, or follows from three times that never go back: transaction time, the *horizon* and
  the *close*.
- Nothing is committed later than `tx_lifetime_ms` after it was minted. So a gtid without a record that is older, or was
  minted before the close, was never committed and never will be.
- That holds for gtids minted at the horizon or later. Records of older commits have been dropped: nothing may be concluded
  from their absence.
- The record of a committed transaction is never dropped while a participant has not carried it out.

Everything is bounded. When there are too many records, the oldest are dropped, and the horizon (for commits) or the close
(for aborts) moves forward. Outcomes with pending participants are in a table, all others are packed in ledgers.

What a transaction reads and writes belongs to other kinds. They declare conditions and writes.
"""

from collections.abc import Sequence
from enum import IntEnum
from heapq import nsmallest
from typing import Annotated, Any, NamedTuple, TypeAlias

from coordlib.cbor import decode, encode
from coordlib.errors import ConditionFailed, LockLost, QuotaExceeded, UsageError, invariant
from coordlib.machine.commands import (
    CONDITIONS,
    QUERIES,
    UINT_MAX,
    WRITES,
    ConditionPart,
    Identity,
    KeyRole,
    Name,
    QueryPart,
    Reply,
    Text,
    Time,
    Uint,
    WritePart,
    command,
    malformed,
    query,
)
from coordlib.machine.kind import Context, Kind
from coordlib.machine.ledger import Ledger, Line
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES, Limits, exceeded
from coordlib.machine.table import BytesTable

__all__ = ["GTID_BYTES", "HEURISTICS_MAX", "LEAD_MS_MAX", "NO_DEADLINE", "Transactions", "TxStatus"]

GTID_BYTES = 16
NO_DEADLINE = UINT_MAX

HEURISTICS_MAX = 1000
"""The newest ones are kept. Disk: never changed, logs are replayed with it."""

LEAD_MS_MAX = 100 * 366 * 24 * 60 * 60 * 1000
"""How far `catch_up` can put transaction time ahead of the date. Gtids and deadlines must always fit into 48 bits."""

_DROPPED_MAX = 8  # records for each command, of either kind: more than one command can add
_ROWS_MAX = 1000
_RECORD_BYTES = 32  # of an outcome's record, beside its participants; at least that much
_PAGE_BYTES_MAX = 256 * 1024


class TxStatus(IntEnum):
    """The outcome of a transaction, as a number in replies. The last three are for ever."""

    NONE = 0  # not decided: it may still be either
    COMMITTED = 1
    ABORTED = 2
    UNKNOWN = 3  # too long ago to know: nothing may be concluded


class _Outcome(NamedTuple):
    """
    What was decided. Disk: the order of fields is part of the snapshot format.
    """

    status: int
    reason: str
    revision: int  # log index of the command that decided; 0: nothing is recorded
    branch: int = 0  # of a committed one: 0: `writes` were made, 1: `otherwise`
    failed: int = -1  # place of the condition that failed
    pending: Sequence[Any] = ()  # [resource, node, branch] of participants that have not carried it out

    def reply(self) -> Reply:
        return self[:5]


# How outcomes are kept in the ledgers. Disk: numbers are part of the snapshot format.
_REASONS = ("", "", "deadline", "lock-lost", "conflict", "quota", "resolved")  # by kind; 1: by `otherwise`
_KINDS = {reason: kind for kind, reason in enumerate(_REASONS) if reason}


def _check_gtid(value: Any, _limits: Limits) -> None:
    if type(value) is not bytes or len(value) not in (0, GTID_BYTES):
        raise malformed("a gtid must be 16 bytes, or empty")


def _check_branch(value: Any, _limits: Limits) -> None:
    if type(value) is not bytes or not 1 <= len(value) <= 64:
        raise malformed("a branch's name must be 1 to 64 bytes")


Branch: TypeAlias = Annotated[bytes, _check_branch]
Participants: TypeAlias = Annotated[Sequence[tuple[Text, Text, Branch]], "tx_participants_max"]
Guards: TypeAlias = Annotated[Sequence[tuple[Name, Uint]], "tx_conditions_max"]
Conditions: TypeAlias = Annotated[Sequence[ConditionPart], "tx_conditions_max"]
Writes: TypeAlias = Annotated[Sequence[WritePart], "tx_writes_max"]


class Transactions(Kind):
    """All outcomes that are remembered, and the heuristics."""

    FIELDS = ("close_ms", "horizon_ms", "offset_ms")
    TABLES = ("outcomes", "heuristics", "finished", "aborted")

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.outcomes = BytesTable(context)  # gtid -> _Outcome, with something pending
        self.finished = Ledger()  # committed, nothing pending
        self.aborted = Ledger()
        self.heuristics = BytesTable(context)  # gtid and branch -> outcome, person, date, index
        self.offset_ms = 0  # transaction time minus elapsed time
        self.horizon_ms = 0  # records of commits that were minted before it may have been dropped
        self.close_ms = 0  # a gtid that was minted before it and has no record is not committed any more
        self._noted: dict[bytes, int] = {}  # derived: key of a heuristic -> log index
        self._pending: dict[bytes, None] = {}  # derived: gtids in `outcomes`

    @property
    def now_ms(self) -> int:
        """The transaction time of the last command."""
        return self.context.now_ms + self.offset_ms

    # --- commands -----------------------------------------------------------------------------------------

    @command(64, KeyRole.CLIENT)
    def decide(
        self,
        gtid: Annotated[bytes, _check_gtid],
        deadline_ms: Uint = NO_DEADLINE,
        participants: Participants = (),
        guards: Guards = (),
        conditions: Conditions = (),
        writes: Writes = (),
        otherwise: Writes | None = None,
    ) -> Reply:
        """
        Decide a transaction: all of it or nothing. Reply: `TxStatus`, reason, revision, branch, failed condition.

        Committed: all guards and conditions hold, and `writes` are made (branch 0). Or a condition failed, and `otherwise`
        are made (branch 1). Participants are pending until they are forgotten. Of several writes to one key the last counts.
        Aborted: nothing is changed. The reason is "deadline", "lock-lost", "conflict", "quota" or "resolved".
        Unknown ("horizon"): it was minted too long ago to say whether it was committed. Nothing is changed.

        Sent again, in whatever session, it has the same reply. An empty gtid stands for a batch without participants. Only
        the reply of its request is remembered.

        Args:
            deadline_ms: In transaction time. A transaction has at most `tx_lifetime_ms` since it was minted, whatever it says.
            participants: (resource, node, branch) of those that have prepared.
            guards: (lock, token): the lock's holder must have this token. A commit pins these locks, as `pin` does.

        Raises:
            ConditionFailed: The gtid was minted too far ahead of transaction time. Nothing was decided.
        """
        if gtid:
            known = self._known(gtid)
            if known is not None:
                return known.reply()
        _check_participants(gtid, participants)
        if self.now_ms > deadline_ms:
            return self._abort(gtid, "deadline").reply()
        try:
            for lock, token in guards:
                self.context.check_guard(lock, token)
        except LockLost:
            return self._abort(gtid, "lock-lost").reply()
        failed = self._failed_condition(conditions)
        branch = 0
        if failed >= 0:
            if otherwise is None:
                return self._abort(gtid, "conflict", failed).reply()
            branch, writes = 1, otherwise
        try:
            changes = self._changes(writes, participants)
        except QuotaExceeded:
            return self._abort(gtid, "quota", failed).reply()
        # Nothing has been changed above this line, and nothing below it can be refused.
        if guards and participants:
            self.context.pin(guards, gtid, participants)
        for kind, changes_of_kind in changes.items():
            kind.change(changes_of_kind)
        outcome = _Outcome(TxStatus.COMMITTED.value, "", self.context.index, branch, failed, participants)
        if gtid:
            self._record(gtid, outcome)
        return outcome.reply()

    @decide.before_append
    def _check_decide(
        self,
        gtid: bytes,
        deadline_ms: int,
        participants: Participants,
        guards: Guards,
        conditions: Conditions,
        writes: Writes,
        otherwise: Writes | None,
    ) -> None:
        _check_participants(gtid, participants)
        if gtid and self._recorded(gtid) is not None:
            return
        if self._failed_condition(conditions) < 0:
            self._changes(writes, participants)
        elif otherwise is not None:
            self._changes(otherwise, participants)

    @command(65, KeyRole.CLIENT)
    def resolve(self, gtid: Identity) -> Reply:
        """
        Return the outcome of a transaction. If nothing was decided, it is aborted now, for ever.

        Reply: `TxStatus`, never NONE; reason; revision.

        Raises:
            ConditionFailed: As of `decide`.
        """
        outcome = self._known(gtid)
        if outcome is None:
            outcome = self._abort(gtid, "resolved")
        return outcome[:3]

    @command(69, KeyRole.CLIENT)
    def pin(self, gtid: Identity, participants: Participants, guards: Guards) -> Reply:
        """
        Let these locks not pass on until these prepared branches are forgotten, whatever the outcome is.

        It is for locks that `decide` cannot have as guards: another shard or a database decides, or a service holds them.

        Raises:
            StaleGrant: A guard does not hold. Nothing was changed.
        """
        _check_participants(gtid, participants)
        for lock, token in guards:
            self.context.check_guard(lock, token)
        self.context.pin(guards, gtid, participants)
        return ()

    @command(66, KeyRole.CLIENT)
    def forget(self, branches: Annotated[Sequence[tuple[Identity, Branch]], "tx_writes_max"]) -> Reply:
        """Record that branches (gtid, branch) have carried out the decision. Reply: how many were pending."""
        count = sum([self._clear(gtid, branch) for gtid, branch in branches])
        self._tidy()
        return (count,)

    @command(67, KeyRole.CLIENT)
    def heuristic(self, gtid: Identity, branch: Branch, outcome: Text, person: Text) -> Reply:
        """
        Record that a branch came to an outcome of its own. It is kept for people to see, and no longer pending.

        An empty outcome removes the record: somebody has dealt with it. Reply: was the branch pending.
        """
        key = gtid + branch
        if not outcome:
            self.heuristics.delete(key)
            self._noted.pop(key, None)
            return (False,)
        self.heuristics.put(key, encode((outcome, person, self.context.date_ms, self.context.index)))
        self._noted[key] = self.context.index
        if len(self._noted) > HEURISTICS_MAX:
            _, oldest = min([(index, noted) for noted, index in self._noted.items()])
            self.heuristics.delete(oldest)
            del self._noted[oldest]
        return (self._clear(gtid, branch),)

    @command(68, KeyRole.MEMBER)
    def skip(self, horizon_ms: Time) -> Reply:
        """
        After a restore from a backup: conclude nothing about gtids without a record that were minted before the horizon.

        Records stay. Reply: present horizon in ms, was it raised.

        Raises:
            UsageError: The horizon is so far ahead of transaction time that no transaction could begin for long.
        """
        now_ms, lifetime_ms = self.now_ms, self.context.limits.tx_lifetime_ms
        if horizon_ms > now_ms + 2 * lifetime_ms:
            raise UsageError(
                f"a horizon of {horizon_ms} ms is more than {2 * lifetime_ms} ms after transaction time "
                f"({now_ms} ms): no transaction could begin for long. Are the clocks of the members right?"
            )
        is_raised = horizon_ms > self.horizon_ms
        self.horizon_ms = max(self.horizon_ms, horizon_ms)
        return self.horizon_ms, is_raised

    @command(70, KeyRole.CLIENT)
    def catch_up(self, time_ms: Time) -> Reply:
        """
        Move transaction time forward to this time, but no further than `LEAD_MS_MAX` ahead of the date.

        A time just beyond that limit is not refused: it may be that of another shard, whose date differs a little.

        Raises:
            UsageError: The time is so far ahead that it cannot be that of any shard.
        """
        date_ms = self.context.date_ms
        if time_ms > max(self.now_ms, date_ms + 2 * LEAD_MS_MAX):
            raise UsageError(
                f"a transaction time of {time_ms} ms is centuries after the date ({date_ms} ms). Nothing was changed. "
                "Are the clocks of the members right?"
            )
        self.advance(min(time_ms, date_ms + LEAD_MS_MAX))
        return ()

    def advance(self, time_ms: int) -> None:
        """Move transaction time forward to this time, unless it is later already."""
        self.offset_ms += max(0, time_ms - self.now_ms)

    # --- queries ------------------------------------------------------------------------------------------

    @query(68, KeyRole.READ_ONLY)
    def read(self, conditions: Conditions = (), question: QueryPart | None = None) -> Reply:
        """
        Read for a transaction: any query, and whether everything that it has read before still holds.

        Reply: failed condition or -1, log index of this moment, and then the results of the query.
        """
        results: Reply = ()
        if question is not None:
            number, *args = question
            asked = QUERIES[number]
            results = asked.function(self.context.kinds[asked.kind], *args)
        return self._failed_condition(conditions), self.context.index, *results

    @query(69, KeyRole.READ_ONLY)
    def clock(self) -> Reply:
        """
        Reply: transaction time in ms, longest life of a transaction in ms, horizon in ms.

        The leader replies with the time that it would log now, any other member with that of the last entry. Gtids
        are minted at the later of that and the horizon: nothing that is minted before the horizon is decided.
        """
        context = self.context
        now_ms = context.now_ms
        if context.leader_clock is not None:
            now_ms = max(now_ms, context.leader_clock())
        return now_ms + self.offset_ms, context.limits.tx_lifetime_ms, self.horizon_ms

    @query(64, KeyRole.READ_ONLY)
    def state(self, gtid: Identity) -> Reply:
        """
        Reply: `TxStatus`, reason, revision, is the initiator's session alive, transaction time in ms, pending participants as
        [[resource, node, branch], ...], heuristics as [[branch, outcome, person, date in ms], ...].
        """
        outcome = self._remembered(gtid) or _Outcome(TxStatus.NONE.value, "", 0)
        notes = [
            (key[GTID_BYTES:], *decode(self.heuristics.get(key) or b"")[:3])
            for key in sorted([key for key in self._noted if key[:GTID_BYTES] == gtid])
        ]
        is_alive = self.context.is_alive(int.from_bytes(gtid[6:14]))
        return *outcome[:3], is_alive, self.now_ms, outcome.pending, notes

    @query(70, KeyRole.READ_ONLY)
    def is_alive(self, session: Uint) -> Reply:
        """Reply: whether the session is still open."""
        return (self.context.is_alive(session),)

    @query(65, KeyRole.READ_ONLY)
    def listing(
        self, after: Identity | None = None, limit: Uint = 1000, is_only_pending: bool = False
    ) -> Reply:
        """
        Reply: [[gtid, `TxStatus`, reason, revision, pending participants], ...] sorted by gtid, are there more.

        A page may be shorter than `limit`.
        """
        limit = max(1, min(limit, _ROWS_MAX))
        gtids = nsmallest(limit + 1, [gtid for gtid in self._pending if after is None or gtid > after])
        if not is_only_pending:
            gtids += self.finished.after(after, limit + 1) + self.aborted.after(after, limit + 1)
            gtids = sorted(gtids)[: limit + 1]
        rows: list[Any] = []
        size = 0
        for gtid in gtids[:limit]:
            outcome = self._recorded(gtid)
            assert outcome is not None
            size += _RECORD_BYTES + sum([len(text) + len(node) for text, node, _ in outcome.pending])
            if size > _PAGE_BYTES_MAX and rows:
                break
            rows.append((gtid, *outcome[:3], outcome.pending))
        return rows, len(gtids) > len(rows)

    @query(66, KeyRole.READ_ONLY)
    def heuristics_listing(self, after: tuple[Identity, Branch] | None = None, limit: Uint = 1000) -> Reply:
        """Reply: [[gtid, branch, outcome, person, date in ms], ...] sorted by gtid and branch, are there more."""
        limit = max(1, min(limit, _ROWS_MAX))
        keys = sorted([key for key in self._noted if after is None or key > after[0] + after[1]])
        rows = [
            (key[:GTID_BYTES], key[GTID_BYTES:], *decode(self.heuristics.get(key) or b"")[:3])
            for key in keys[:limit]
        ]
        return rows, len(keys) > limit

    # --- state --------------------------------------------------------------------------------------------

    def load(self, table: str, key: bytes, record: bytes) -> None:
        if table == "outcomes":
            self._keep(key, _Outcome(*decode(record)))
        else:
            super().load(table, key, record)
            self._noted[key] = decode(record)[3]

    def usage(self) -> dict[str, int]:
        return {"tx_outcomes_max": len(self._pending)}

    def counters(self) -> dict[str, int]:
        return {
            "tx_committed": len(self.finished) + len(self._pending),
            "tx_pending": len(self._pending),
            "tx_pending_since_ms": min(
                map(_mint_ms, self._pending), default=0
            ),  # in transaction time; 0: nothing is
            "tx_aborted": len(self.aborted),
            "tx_heuristics": len(self.heuristics),
            "tx_horizon_ms": self.horizon_ms,
        }

    def check_invariants(self) -> None:
        pending: list[bytes] = []
        for gtid, record in self.outcomes.items():
            outcome = _Outcome(*decode(record))
            invariant(outcome.status == TxStatus.COMMITTED, "%r is pending and not committed", gtid)
            invariant(bool(outcome.pending), "%r has nothing pending and is not in the ledger", gtid)
            pending.append(gtid)
        gtids = pending + self.finished.check_invariants() + self.aborted.check_invariants()
        invariant(len(set(gtids)) == len(gtids), "a transaction is recorded twice")
        for gtid in gtids:
            found = self._recorded(gtid)
            invariant(found is not None and found.revision > 0, "%r was decided by no command", gtid)
        invariant(sorted(pending) == sorted(self._pending), "index of the pending differs from the table")
        noted = {key: decode(record)[3] for key, record in self.heuristics.items()}
        invariant(noted == self._noted, "index of the heuristics differs from the table")
        invariant(len(noted) <= HEURISTICS_MAX, "too many heuristics: %d", len(noted))

    # --- what a decision depends on -----------------------------------------------------------------------

    def _failed_condition(self, conditions: Conditions) -> int:
        """The place of the first condition that does not hold, -1 if all do."""
        kinds = self.context.kinds
        for place, (number, *args) in enumerate(conditions):
            condition = CONDITIONS[number]
            if not condition.function(kinds[condition.kind], *args):
                return place
        return -1

    def _changes(self, writes: Writes, participants: Participants) -> dict[Kind, Any]:
        """
        What the writes change, for each kind. Changes nothing yet.

        Raises:
            QuotaExceeded: All of it, with the record of the outcome, does not fit into the state.
        """
        context = self.context
        changes: dict[Kind, Any] = {}
        for number, *args in writes:
            write = WRITES[number]
            kind = context.kinds[write.kind]
            write.function(kind, changes.setdefault(kind, {}), *args)
        growth = sum([kind.growth(changes_of_kind) for kind, changes_of_kind in changes.items()])
        if participants:
            maximum = context.limits.tx_outcomes_max
            if len(self._pending) >= maximum:
                raise exceeded("tx_outcomes_max", maximum, len(self._pending) + 1)
            growth += GTID_BYTES + len(encode(participants)) + _RECORD_BYTES + ENTRY_OVERHEAD_BYTES
        context.check_room(growth)
        return changes

    # --- outcomes -----------------------------------------------------------------------------------------

    def _recorded(self, gtid: bytes) -> _Outcome | None:
        if gtid in self._pending:
            return _Outcome(*decode(self.outcomes.get(gtid) or b""))
        line = self.finished.get(gtid)
        if line is not None:
            return _Outcome(TxStatus.COMMITTED.value, "", line.revision, line.kind, line.failed)
        line = self.aborted.get(gtid)
        if line is not None:
            return _Outcome(TxStatus.ABORTED.value, _REASONS[line.kind], line.revision, 0, line.failed)
        return None

    def _remembered(self, gtid: bytes) -> _Outcome | None:
        """The outcome that is recorded, or follows from the times. None: not decided."""
        outcome = self._recorded(gtid)
        if outcome is not None:
            return outcome
        mint_ms = _mint_ms(gtid)
        if mint_ms < self.horizon_ms:
            return _Outcome(TxStatus.UNKNOWN.value, "horizon", 0)
        if mint_ms < self.close_ms or self.now_ms > mint_ms + self.context.limits.tx_lifetime_ms:
            return _Outcome(TxStatus.ABORTED.value, "deadline", 0)
        return None

    def _known(self, gtid: bytes) -> _Outcome | None:
        """The same, but refused if nothing may be decided yet."""
        outcome = self._remembered(gtid)
        now_ms = self.now_ms
        if outcome is None and _mint_ms(gtid) > now_ms + self.context.limits.tx_lifetime_ms:
            # A record of it would have to be kept until its time has come: any number of them, for any time.
            raise ConditionFailed(
                f"transaction {gtid.hex()} was minted {_mint_ms(gtid) - now_ms} ms ahead of the cluster: nothing is decided "
                "yet. Gtids must be minted with the time of this cluster",
                gtid=gtid,
                now_ms=now_ms,
            )
        return outcome

    def _abort(self, gtid: bytes, reason: str, failed: int = -1) -> _Outcome:
        outcome = _Outcome(TxStatus.ABORTED.value, reason, self.context.index, 0, failed)
        if gtid:
            self._record(gtid, outcome)
        return outcome

    def _record(self, gtid: bytes, outcome: _Outcome) -> None:
        invariant(self._recorded(gtid) is None, "transaction %r would be decided twice", gtid)
        self._keep(gtid, outcome)
        self._tidy()

    def _keep(self, gtid: bytes, outcome: _Outcome) -> None:
        if outcome.pending:
            self.outcomes.put(gtid, encode(tuple(outcome)))
            self._pending[gtid] = None
        elif outcome.status == TxStatus.ABORTED:
            self.aborted.insert(gtid, Line(_KINDS[outcome.reason], outcome.revision, outcome.failed))
        else:
            self.finished.insert(gtid, Line(outcome.branch, outcome.revision, outcome.failed))

    def _clear(self, gtid: bytes, branch: bytes) -> bool:
        """Note that a branch has carried out the decision. Returns whether it was pending."""
        self.context.unpin(gtid, branch)
        if gtid not in self._pending:
            return False
        outcome = _Outcome(*decode(self.outcomes.get(gtid) or b""))
        left = [item for item in outcome.pending if item[2] != branch]
        if len(left) == len(outcome.pending):
            return False
        if not left:
            self.outcomes.delete(gtid)
            del self._pending[gtid]
        self._keep(gtid, outcome._replace(pending=left))
        return True

    def _tidy(self) -> None:
        """Drop a few records that are no longer needed, or too many; the oldest first."""
        limits, now_ms = self.context.limits, self.now_ms
        for _ in range(_DROPPED_MAX):
            gtid = self.aborted.first()
            if gtid is None:
                break
            mint_ms = _mint_ms(gtid)
            if now_ms <= mint_ms + limits.tx_lifetime_ms:
                if len(self.aborted) <= limits.tx_outcomes_max:
                    break
                self.close_ms = max(self.close_ms, mint_ms + 1)
            self.aborted.remove_first()
        for _ in range(_DROPPED_MAX):
            gtid = self.finished.first()
            if gtid is None:
                break
            mint_ms = _mint_ms(gtid)
            is_due = now_ms > mint_ms + limits.tx_lifetime_ms + limits.tx_retention_ms
            # Pending ones have a limit of their own: many of them must not bring the horizon up to now.
            if not is_due and len(self.finished) <= limits.tx_finished_max:
                break
            self.horizon_ms = max(self.horizon_ms, mint_ms + 1)
            self.finished.remove_first()


def _mint_ms(gtid: bytes) -> int:
    return int.from_bytes(gtid[:6])


def _check_participants(gtid: bytes, participants: Participants) -> None:
    if participants:
        if not gtid:
            raise UsageError("a batch without a gtid can have no participants")
        if len({branch for _, _, branch in participants}) != len(participants):
            raise UsageError("two participants have the same branch: each needs a name of its own")
