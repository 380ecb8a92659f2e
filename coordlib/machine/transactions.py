"""
The replicated record of whether each transaction has committed or aborted, on which two-phase commit relies.

A transaction's initiator sends `decide`. That commits the transaction if everything that it depends on still holds, and
aborts it otherwise. A process that needs to know the outcome, for example because the initiator has died, sends
`resolve`, which aborts the transaction if it is still undecided. The first of these commands sets the outcome
permanently, and any later one receives that outcome.

A commit lists the branches that have prepared, and each of them is pending until `forget` reports that it has carried
out the decision.

Storage is bounded, so old records are dropped. `_outcome_of` has the rules for a gtid without a record.

Invariants:

- A gtid never both commits and aborts.
- The record of a committed transaction is never dropped until every participant has carried out the decision.
"""

from collections.abc import Sequence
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
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES, Limits, exceeded
from coordlib.machine.outcome_ledger import Ledger, Line
from coordlib.machine.table import BytesTable
from coordlib.machine.transaction_replies import (
    HeuristicNote,
    HeuristicRow,
    PendingBranch,
    TxClock,
    TxDecision,
    TxPage,
    TxReport,
    TxRow,
    TxStatus,
    TxVerdict,
)

__all__ = ["GTID_BYTES", "HEURISTICS_MAX", "LEAD_MS_MAX", "NO_DEADLINE", "Transactions"]

GTID_BYTES = 16
"""
The size of a gtid, which consists of its *mint time* in ms (6 bytes), the initiator's session (8) and a counter (2).

The mint time is the initiator's estimate of `Transactions.now_ms` when it created the gtid, so gtids sort by age.
"""

NO_DEADLINE = UINT_MAX
"""The deadline of a transaction that is limited only by the maximum lifetime, or of a batch without a gtid."""

HEURISTICS_MAX = 1000
"""The number of recent heuristic outcomes to keep. Log replay depends on this value, so it must never change."""

LEAD_MS_MAX = 100 * 366 * 24 * 60 * 60 * 1000
"""How far `catch_up` can move transaction time ahead of the date, so that gtids and deadlines fit in 48 bits."""

_NONE_FAILED = -1  # in place of the index of a failed condition, if there is none
_DROPPED_MAX = 8  # the most records that one command drops from each ledger; a decision adds only one
_ROWS_MAX = 1000  # per page of a listing
_RECORD_BYTES = 32  # an upper bound on the size of an outcome's record, excluding participants
_PAGE_BYTES_MAX = 256 * 1024


# --- stored records ---------------------------------------------------------------------------------------
# These are stored in snapshots, so the order of their fields must not change.


class _Outcome(NamedTuple):
    """The outcome of one transaction: the fields of a `TxDecision`, followed by the branches that are still pending."""

    status: int
    reason: str
    revision: int
    alternative: int = 0  # 1 if it committed with the `otherwise` writes of `decide`, and 0 if not
    failed_condition: int = _NONE_FAILED
    # The fields of each `PendingBranch`, as plain sequences. Converting them to that class would slow down each commit.
    pending: Sequence[Sequence[Any]] = ()

    def decision(self) -> TxDecision:
        return TxDecision(self.status, self.reason, self.revision, self.alternative, self.failed_condition)

    def pending_branches(self) -> list[PendingBranch]:
        return [PendingBranch(*fields) for fields in self.pending]


class _StoredNote(NamedTuple):
    """A `HeuristicNote` as it is stored, under a key that consists of the gtid and the bqual."""

    outcome: str
    person: str
    date_ms: int
    log_index: int  # of the command that recorded it, which shows which note is the oldest


# A ledger has no room for text, so it stores the reason for an abort as an index into this tuple, in `Line.code`. The
# codes 0 and 1 are taken by commits, which store `_Outcome.alternative` there. The codes are saved in snapshots, so
# they must not change.
_REASONS = ("", "", "deadline", "lock-lost", "conflict", "quota", "resolved")
_REASON_CODES = {reason: code for code, reason in enumerate(_REASONS) if reason}


# --- the commands' arguments --------------------------------------------------------------------------------


def _check_gtid(value: Any, _limits: Limits) -> None:
    if type(value) is not bytes or len(value) not in (0, GTID_BYTES):
        raise malformed("a gtid must be 16 bytes, or empty")


def _check_branch(value: Any, _limits: Limits) -> None:
    if type(value) is not bytes or not 1 <= len(value) <= 64:
        raise malformed("a branch's name must be 1 to 64 bytes")


# The state machine validates the arguments before it calls a command. A function in `Annotated` checks the value, and a
# string names the field of `Limits` that bounds the number of items.
Branch: TypeAlias = Annotated[bytes, _check_branch]  # a bqual, which is what every argument called `branch` holds
Participants: TypeAlias = Annotated[Sequence[tuple[Text, Text, Branch]], "tx_participants_max"]
# A guard is the name of a lock and a fencing token. It holds if a current holder of that lock has the token.
Guards: TypeAlias = Annotated[Sequence[tuple[Name, Uint]], "tx_conditions_max"]
# A condition or a write is `(number, *arguments)`, where the number names a method of another `Kind`, such as the maps.
Conditions: TypeAlias = Annotated[Sequence[ConditionPart], "tx_conditions_max"]
Writes: TypeAlias = Annotated[Sequence[WritePart], "tx_writes_max"]


class Transactions(Kind):
    """
    The replicated record of transaction outcomes.

    A commit uses `decide`, then `forget`, and in some cases `pin` before both. Recovery adds `resolve` and `heuristic`.
    `skip` and `catch_up` adjust the times that this class keeps, and decide no particular transaction.

    `@command` and `@query` take the number that identifies the method in requests, and the role that a caller needs.
    """

    # The attributes that are saved in snapshots.
    FIELDS = ("close_ms", "horizon_ms", "offset_ms")
    TABLES = ("outcomes", "heuristics", "finished", "aborted")

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        # Each recorded outcome is in exactly one of these three. A `Ledger` is a compact list in gtid order.
        self.outcomes = BytesTable(context)  # gtid -> _Outcome, for commits with pending branches
        self.finished = Ledger()  # commits without pending branches
        self.aborted = Ledger()
        self.heuristics = BytesTable(context)  # gtid + bqual -> _StoredNote; see `heuristic`

        # None of these times ever goes backwards.
        self.offset_ms = 0  # see `now_ms`
        self.horizon_ms = 0  # the horizon: the records of commits that were minted before it may have been dropped
        self.close_ms = 0  # the *closing time*: an unrecorded gtid that was minted before it can no longer commit

        # These indexes are derived from the tables.
        self._note_indexes: dict[bytes, int] = {}  # the log index of each note, by its key in `heuristics`
        self._pending_gtids: dict[bytes, None] = {}  # the gtids in `outcomes`, as an ordered set

    @property
    def now_ms(self) -> int:
        """
        The *transaction time* of the last command: the cluster's elapsed time, ignoring wall clocks, plus an offset.

        Raising the offset lets a shard catch up with the other shards, and a restored cluster overtake its original.
        """
        return self.context.now_ms + self.offset_ms

    def is_pending(self, gtid: bytes, branch: bytes) -> bool:
        """Return True if a decision has committed this branch, and it has not been reported as finished."""
        outcome = self._recorded_outcome(gtid) if gtid in self._pending_gtids else None
        return outcome is not None and any(bqual == branch for _resource, _node, bqual in outcome.pending)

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
    ) -> TxDecision:
        """
        Commit or abort a transaction atomically.

        If all guards and conditions hold, the transaction commits and `writes` are applied. If a condition fails and
        `otherwise` is given, it commits with those writes instead. The last write to a key wins, and participants
        remain pending until they are passed to `forget`.

        An aborted transaction changes nothing, and its reason is "deadline", "lock-lost", "conflict", "quota" or
        "resolved". If the gtid is too old to tell whether it committed, nothing changes and the status is unknown, with
        the reason "horizon".

        Repeating the command from any session produces the same reply. The exception is a *batch*, which is an atomic
        set of writes with an empty gtid and no participants. No outcome is recorded for a batch. As with any other
        command, only the session that sent it remembers the reply.

        Args:
            deadline_ms: The deadline in transaction time. A transaction never commits more than `tx_lifetime_ms` after
                it was minted, whatever its deadline.
            participants: The (resource, node, bqual) of each participant that has prepared. See `PendingBranch`.
            guards: (lock, token) pairs, each of which must identify a current holder. After a commit, these locks are
                not granted to other callers until all participants have finished (see `pin`).

        Raises:
            ConditionFailed: The gtid was minted too far ahead of transaction time. Nothing was decided.
        """
        if gtid:
            known = self._outcome_of(gtid)
            if known is not None:
                return known.decision()
            self._check_mint_time(gtid)
        _check_participants(gtid, participants)
        if self.now_ms > deadline_ms:
            return self._abort(gtid, "deadline").decision()
        try:
            for lock, token in guards:
                self.context.check_guard(lock, token)
        except LockLost:
            return self._abort(gtid, "lock-lost").decision()
        failed_index = self._first_failed_condition(conditions)
        alternative = 0
        if failed_index != _NONE_FAILED:
            if otherwise is None:
                return self._abort(gtid, "conflict", failed_index).decision()
            alternative = 1
            writes = otherwise
        try:
            changes = self._plan_changes(writes, participants)
        except QuotaExceeded:
            return self._abort(gtid, "quota", failed_index).decision()
        # Nothing has been changed above this line, and nothing below it can fail.
        if guards and participants:
            self.context.pin(guards, gtid, participants)
        for kind, changes_of_kind in changes.items():
            kind.change(changes_of_kind)
        outcome = _Outcome(TxStatus.COMMITTED.value, "", self.context.index, alternative, failed_index, participants)
        if gtid:
            self._record_decision(gtid, outcome)
        return outcome.decision()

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
        """Reject a decision before it is logged if its participants are invalid or its writes would exceed a limit."""
        _check_participants(gtid, participants)
        if gtid and self._recorded_outcome(gtid) is not None:
            return  # this is a repeat, which writes nothing and must receive the recorded outcome
        # Plan the writes that `decide` would choose, only to see whether that raises.
        if self._first_failed_condition(conditions) == _NONE_FAILED:
            self._plan_changes(writes, participants)
        elif otherwise is not None:
            self._plan_changes(otherwise, participants)

    @command(65, KeyRole.CLIENT)
    def resolve(self, gtid: Identity) -> TxVerdict:
        """
        Determine a transaction's outcome, aborting it permanently if it is still undecided.

        The status in the reply is therefore never NONE.

        Raises:
            ConditionFailed: The gtid was minted too far ahead of transaction time.
        """
        outcome = self._outcome_of(gtid)
        if outcome is None:
            self._check_mint_time(gtid)
            outcome = self._abort(gtid, "resolved")
        return TxVerdict(outcome.status, outcome.reason, outcome.revision)

    @command(69, KeyRole.CLIENT)
    def pin(self, gtid: Identity, participants: Participants, guards: Guards) -> tuple[()]:
        """
        Prevent the guarded locks from being granted to others until the given prepared branches are passed to `forget`.

        This applies whether the transaction commits or aborts. Use this command for locks that cannot be passed to
        `decide` as guards, because another shard or a database makes the decision, or because a service holds them.

        Raises:
            StaleGrant: A guard does not hold. Nothing was changed.
        """
        _check_participants(gtid, participants)
        for lock, token in guards:
            self.context.check_guard(lock, token)
        self.context.pin(guards, gtid, participants)
        return ()

    @command(66, KeyRole.CLIENT)
    def forget(self, branches: Annotated[Sequence[tuple[Identity, Branch]], "tx_writes_max"]) -> tuple[int]:
        """
        Record that the given (gtid, branch) pairs have finished committing or rolling back.

        Reply with the number of those branches that were still pending.
        """
        count = 0
        for gtid, branch in branches:
            if self._finish_branch(gtid, branch):
                count += 1
        self._drop_old_records()
        return (count,)

    @command(67, KeyRole.CLIENT)
    def heuristic(self, gtid: Identity, branch: Branch, outcome: Text, person: Text) -> tuple[bool]:
        """
        Record a *heuristic* outcome: a branch did not simply follow the decision, as when an operator rolled it back.

        The branch stops being pending, and the reply says whether it was. The record, a *note*, is kept for operators
        to inspect. An empty `outcome` removes the note once the problem has been dealt with.
        """
        key = gtid + branch
        if not outcome:
            self.heuristics.delete(key)
            self._note_indexes.pop(key, None)
            return (False,)
        note = _StoredNote(outcome, person, self.context.date_ms, self.context.index)
        self.heuristics.put(key, encode(tuple(note)))
        self._note_indexes[key] = self.context.index
        if len(self._note_indexes) > HEURISTICS_MAX:
            oldest = min(self._note_indexes, key=lambda noted: (self._note_indexes[noted], noted))
            self.heuristics.delete(oldest)
            del self._note_indexes[oldest]
        return (self._finish_branch(gtid, branch),)

    @command(68, KeyRole.MEMBER)
    def skip(self, horizon_ms: Time) -> tuple[int, bool]:
        """
        Raise the horizon to `horizon_ms`, so that unrecorded gtids minted before that time have an unknown outcome.

        This is used after restoring a backup, which may lack the latest decisions. Existing records are kept. Reply
        with the resulting horizon in ms and whether it was raised.

        Raises:
            UsageError: The horizon is so far ahead of transaction time that it would block new transactions for too
                long.
        """
        now_ms = self.now_ms
        lifetime_ms = self.context.limits.tx_lifetime_ms
        if horizon_ms > now_ms + 2 * lifetime_ms:
            raise UsageError(
                f"a horizon of {horizon_ms} ms is more than {2 * lifetime_ms} ms after transaction time "
                f"({now_ms} ms): no transaction could begin for long. Are the clocks of the members right?"
            )
        is_raised = horizon_ms > self.horizon_ms
        self.horizon_ms = max(self.horizon_ms, horizon_ms)
        return self.horizon_ms, is_raised

    @command(70, KeyRole.CLIENT)
    def catch_up(self, time_ms: Time) -> tuple[()]:
        """
        Advance transaction time to `time_ms`, but to no more than `LEAD_MS_MAX` ahead of the date.

        A time beyond the limit is capped rather than rejected, because it may come from another shard whose date
        differs a little.

        Raises:
            UsageError: The time is later than transaction time, and more than twice `LEAD_MS_MAX` ahead of the date, so
                it cannot have come from any shard.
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
        """Advance transaction time to `time_ms`, unless it is already later than that."""
        self.offset_ms += max(0, time_ms - self.now_ms)

    # --- queries ------------------------------------------------------------------------------------------

    @query(68, KeyRole.READ_ONLY)
    def read(self, conditions: Conditions = (), question: QueryPart | None = None) -> Reply:
        """
        Run a query on behalf of a transaction, and check that the transaction's earlier reads are still valid.

        Reply with the index of the first failed condition (or -1), the current log index, and then the query's results.
        """
        return self._first_failed_condition(conditions), self.context.index, *self._answer(question)

    @query(71, KeyRole.READ_ONLY)
    def changes(self, since: Uint, limit: Uint, question: QueryPart | None = None) -> Reply:
        """
        Run a query on behalf of a transaction, and list what has changed after the revision `since`.

        Reply with the subjects of the changes, and then the query's results. The caller can compare the subjects with
        its own earlier reads (see `recent_changes`). The subjects are None if there are more than `limit`, or if this
        member cannot list them all.
        """
        return self.context.recent_changes.after(since, limit), *self._answer(question)

    def _answer(self, question: QueryPart | None) -> Reply:
        """Run a query that is embedded in another, and return its results."""
        if question is None:
            return ()
        number, *args = question
        asked = QUERIES[number]
        return asked.function(self.context.kinds[asked.kind], *args)

    @query(69, KeyRole.READ_ONLY)
    def clock(self) -> TxClock:
        """
        Reply with the transaction time, the maximum lifetime of a transaction and the horizon.

        The leader reports the time that it would log now, and other members report the time of the last entry. Gtids
        are minted at the later of that time and the horizon, because a gtid minted before the horizon is never decided.
        """
        context = self.context
        now_ms = context.now_ms
        if context.leader_clock is not None:
            now_ms = max(now_ms, context.leader_clock())
        return TxClock(now_ms + self.offset_ms, context.limits.tx_lifetime_ms, self.horizon_ms)

    @query(64, KeyRole.READ_ONLY)
    def state(self, gtid: Identity) -> TxReport:
        """Describe a transaction without deciding it."""
        outcome = self._outcome_of(gtid)
        if outcome is None:
            outcome = _Outcome(TxStatus.NONE.value, reason="", revision=0)
        note_keys = sorted([key for key in self._note_indexes if key[:GTID_BYTES] == gtid])
        return TxReport(
            status=outcome.status,
            reason=outcome.reason,
            revision=outcome.revision,
            is_initiator_alive=self.context.is_alive(_initiator_session(gtid)),
            now_ms=self.now_ms,
            pending=outcome.pending_branches(),
            notes=[self._note_at(key) for key in note_keys],
        )

    @query(70, KeyRole.READ_ONLY)
    def is_alive(self, session: Uint) -> tuple[bool]:
        """Reply with whether the session is still open."""
        return (self.context.is_alive(session),)

    @query(65, KeyRole.READ_ONLY)
    def listing(self, after: Identity | None = None, limit: Uint = 1000, is_only_pending: bool = False) -> TxPage:
        """List recorded transactions in gtid order. A page may contain fewer than `limit` rows."""
        limit = max(1, min(limit, _ROWS_MAX))
        # One more than the limit is collected, to find out whether more follow.
        gtids = nsmallest(limit + 1, [gtid for gtid in self._pending_gtids if after is None or gtid > after])
        if not is_only_pending:
            gtids += self.finished.after(after, limit + 1) + self.aborted.after(after, limit + 1)
            gtids = sorted(gtids)[: limit + 1]
        rows: list[TxRow] = []
        size = 0
        for gtid in gtids[:limit]:
            outcome = self._recorded_outcome(gtid)
            assert outcome is not None
            pending = outcome.pending_branches()
            size += _RECORD_BYTES + sum([len(branch.resource) + len(branch.node) for branch in pending])
            if size > _PAGE_BYTES_MAX and rows:
                break
            rows.append(TxRow(gtid, outcome.status, outcome.reason, outcome.revision, pending))
        return TxPage(rows, has_more=len(gtids) > len(rows))

    @query(66, KeyRole.READ_ONLY)
    def heuristics_listing(
        self, after: tuple[Identity, Branch] | None = None, limit: Uint = 1000
    ) -> tuple[list[HeuristicRow], bool]:
        """
        Reply with a page of the heuristic outcomes, sorted by gtid and branch, and with whether more follow.

        Args:
            after: The gtid and the bqual in the last row of the previous page.
        """
        limit = max(1, min(limit, _ROWS_MAX))
        keys = sorted(self._note_indexes)
        if after is not None:
            last_gtid, last_bqual = after
            keys = [key for key in keys if key > last_gtid + last_bqual]
        rows = [HeuristicRow(key[:GTID_BYTES], *self._note_at(key)) for key in keys[:limit]]
        return rows, len(keys) > limit

    def _note_at(self, key: bytes) -> HeuristicNote:
        stored = _StoredNote(*decode(self.heuristics.get(key) or b""))
        return HeuristicNote(key[GTID_BYTES:], stored.outcome, stored.person, stored.date_ms)

    # --- what a decision depends on -----------------------------------------------------------------------

    def _first_failed_condition(self, conditions: Conditions) -> int:
        """Return the index of the first condition that does not hold, or `_NONE_FAILED` if they all hold."""
        kinds = self.context.kinds
        for index, (number, *args) in enumerate(conditions):
            condition = CONDITIONS[number]
            if not condition.function(kinds[condition.kind], *args):
                return index
        return _NONE_FAILED

    def _plan_changes(self, writes: Writes, participants: Participants) -> dict[Kind, Any]:
        """
        Collect the changes that `writes` would make to each kind of state, without applying them.

        Each write adds itself to a dict whose format only its kind knows. `Kind.change` later applies that dict.

        Raises:
            QuotaExceeded: The changes and the outcome's record would exceed a limit.
        """
        context = self.context
        changes: dict[Kind, Any] = {}
        for number, *args in writes:
            write = WRITES[number]
            kind = context.kinds[write.kind]
            write.function(kind, changes.setdefault(kind, {}), *args)
        growth = sum([kind.growth(changes_of_kind) for kind, changes_of_kind in changes.items()])
        if participants:  # the outcome will need a record in `outcomes`
            maximum = context.limits.tx_outcomes_max
            if len(self._pending_gtids) >= maximum:
                raise exceeded("tx_outcomes_max", maximum, len(self._pending_gtids) + 1)
            growth += GTID_BYTES + len(encode(participants)) + _RECORD_BYTES + ENTRY_OVERHEAD_BYTES
        context.check_room(growth)
        return changes

    # --- outcomes -----------------------------------------------------------------------------------------

    def _recorded_outcome(self, gtid: bytes) -> _Outcome | None:
        """Return the outcome that the table or one of the ledgers has for `gtid`, if any."""
        if gtid in self._pending_gtids:
            return _Outcome(*decode(self.outcomes.get(gtid) or b""))
        line = self.finished.get(gtid)
        if line is not None:
            return _Outcome(
                TxStatus.COMMITTED.value, "", line.revision, alternative=line.code, failed_condition=line.failed
            )
        line = self.aborted.get(gtid)
        if line is not None:
            return _Outcome(TxStatus.ABORTED.value, _REASONS[line.code], line.revision, failed_condition=line.failed)
        return None

    def _outcome_of(self, gtid: bytes) -> _Outcome | None:
        """
        Return a transaction's outcome, or None if it is still undecided.

        If there is no record, the first of these rules that applies to the gtid's mint time gives the outcome:

        1. Before the horizon, it is unknown. Dropping a commit moves the horizon past its mint time, so that the
           missing record is never mistaken for an abort.
        2. Before the closing time, it has aborted. Dropping an abort within its lifetime moves the closing time past
           its mint time, so that a late `decide` cannot commit it.
        3. More than `tx_lifetime_ms` ago, it has aborted, because nothing commits after its lifetime.
        """
        outcome = self._recorded_outcome(gtid)
        if outcome is not None:
            return outcome
        mint_ms = _mint_ms(gtid)
        if mint_ms < self.horizon_ms:
            return _Outcome(TxStatus.UNKNOWN.value, "horizon", revision=0)
        if mint_ms < self.close_ms or self.now_ms > mint_ms + self.context.limits.tx_lifetime_ms:
            return _Outcome(TxStatus.ABORTED.value, "deadline", revision=0)
        return None

    def _check_mint_time(self, gtid: bytes) -> None:
        """Raise ConditionFailed if the undecided `gtid` was minted too far in the future."""
        now_ms = self.now_ms
        if _mint_ms(gtid) > now_ms + self.context.limits.tx_lifetime_ms:
            # A record expires only after its mint time. With no limit on that time, it could be kept for ever.
            raise ConditionFailed(
                f"transaction {gtid.hex()} was minted {_mint_ms(gtid) - now_ms} ms ahead of the cluster: nothing is "
                "decided yet. Gtids must be minted with the time of this cluster",
                gtid=gtid,
                now_ms=now_ms,
            )

    def _abort(self, gtid: bytes, reason: str, failed_index: int = _NONE_FAILED) -> _Outcome:
        """Abort a transaction, or a batch, which has no gtid and so gets no record."""
        outcome = _Outcome(TxStatus.ABORTED.value, reason, self.context.index, failed_condition=failed_index)
        if gtid:
            self._record_decision(gtid, outcome)
        return outcome

    def _record_decision(self, gtid: bytes, outcome: _Outcome) -> None:
        """Store the outcome of a transaction that has just been decided."""
        invariant(self._recorded_outcome(gtid) is None, "transaction %r would be decided twice", gtid)
        self._store(gtid, outcome)
        self._drop_old_records()

    def _store(self, gtid: bytes, outcome: _Outcome) -> None:
        """Put an outcome in the table if it has pending branches, and otherwise in the ledger for its status."""
        if outcome.pending:
            self.outcomes.put(gtid, encode(tuple(outcome)))
            self._pending_gtids[gtid] = None
        elif outcome.status == TxStatus.ABORTED:
            self.aborted.insert(gtid, Line(_REASON_CODES[outcome.reason], outcome.revision, outcome.failed_condition))
        else:
            self.finished.insert(gtid, Line(outcome.alternative, outcome.revision, outcome.failed_condition))

    def _finish_branch(self, gtid: bytes, branch: bytes) -> bool:
        """Record that a branch has finished committing or rolling back, and return True if it was still pending."""
        # This comes before the check, because the `pin` command also pins locks for branches that are not pending here.
        self.context.unpin(gtid, branch)
        if gtid not in self._pending_gtids:
            return False
        outcome = _Outcome(*decode(self.outcomes.get(gtid) or b""))
        remaining = [(resource, node, bqual) for resource, node, bqual in outcome.pending if bqual != branch]
        if len(remaining) == len(outcome.pending):
            return False
        if not remaining:  # the outcome moves to a ledger
            self.outcomes.delete(gtid)
            del self._pending_gtids[gtid]
        self._store(gtid, outcome._replace(pending=remaining))
        return True

    def _drop_old_records(self) -> None:
        """Drop a few of the oldest outcome records, if they have expired or there are too many."""
        limits = self.context.limits
        now_ms = self.now_ms

        # An abort is kept for the transaction's lifetime. After that, `_outcome_of` infers it from the gtid's age.
        for _ in range(_DROPPED_MAX):
            gtid = self.aborted.first()
            if gtid is None:
                break
            mint_ms = _mint_ms(gtid)
            if now_ms <= mint_ms + limits.tx_lifetime_ms:
                has_room = len(self.aborted) <= limits.tx_outcomes_max
                if has_room:
                    break
                # The record has to be dropped early. Move the closing time past its mint time, or a late `decide` would
                # find no record and could commit the aborted transaction.
                self.close_ms = max(self.close_ms, mint_ms + 1)
            self.aborted.remove_first()

        # A commit is kept for its lifetime plus the retention period. Dropping it raises the horizon.
        for _ in range(_DROPPED_MAX):
            gtid = self.finished.first()
            if gtid is None:
                break
            mint_ms = _mint_ms(gtid)
            has_expired = now_ms > mint_ms + limits.tx_lifetime_ms + limits.tx_retention_ms
            # Commits with pending branches do not count towards this limit. They cannot be dropped, so a large number
            # of them would force out even the newest finished commits, and raise the horizon to the present.
            if not has_expired and len(self.finished) <= limits.tx_finished_max:
                break
            self.horizon_ms = max(self.horizon_ms, mint_ms + 1)
            self.finished.remove_first()

    # --- the methods of `Kind`: loading a snapshot, statistics and checks ---------------------------------

    def load(self, table: str, key: bytes, record: bytes) -> None:
        if table == "outcomes":
            self._store(key, _Outcome(*decode(record)))
        else:  # "heuristics"
            super().load(table, key, record)
            self._note_indexes[key] = _StoredNote(*decode(record)).log_index

    def usage(self) -> dict[str, int]:
        return {"tx_outcomes_max": len(self._pending_gtids)}

    def counters(self) -> dict[str, int]:
        return {
            "tx_committed": len(self.finished) + len(self._pending_gtids),
            "tx_pending": len(self._pending_gtids),
            # The mint time of the oldest commit with pending branches, or 0 if there is none.
            "tx_pending_since_ms": min(map(_mint_ms, self._pending_gtids), default=0),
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
            recorded = self._recorded_outcome(gtid)
            invariant(recorded is not None and recorded.revision > 0, "%r was decided by no command", gtid)
        invariant(sorted(pending) == sorted(self._pending_gtids), "index of the pending differs from the table")
        noted = {key: _StoredNote(*decode(record)).log_index for key, record in self.heuristics.items()}
        invariant(noted == self._note_indexes, "index of the heuristics differs from the table")
        invariant(len(noted) <= HEURISTICS_MAX, "too many heuristics: %d", len(noted))


def _mint_ms(gtid: bytes) -> int:
    return int.from_bytes(gtid[:6])


def _initiator_session(gtid: bytes) -> int:
    return int.from_bytes(gtid[6:14])


def _check_participants(gtid: bytes, participants: Participants) -> None:
    if participants:
        if not gtid:
            raise UsageError("a batch without a gtid can have no participants")
        bquals = {bqual for _resource, _node, bqual in participants}
        if len(bquals) != len(participants):
            raise UsageError("two participants have the same branch: each needs a name of its own")
