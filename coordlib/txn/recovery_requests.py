"""
The requests that recovery sends to the replicated log.

They ask for a transaction's outcome, ask whether a process is alive, and report how a branch has ended. Each takes a
`Recovery`, which supplies the clock and the timeout. See `recovery` for an overview.

The initiator commits a transaction with the command DECIDE. Any process can abort it with RESOLVE. Whichever command
reaches the log first determines the outcome.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

from coordlib import cbor
from coordlib.errors import QuotaExceeded
from coordlib.key_prefixes import TEXT_KEY
from coordlib.machine import commands
from coordlib.machine.map_replies import ScanPage
from coordlib.machine.maps import Maps
from coordlib.machine.transaction_replies import HeuristicNote, HeuristicRow, TxClock, TxReport, TxStatus, TxVerdict
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import AllShards, OpGen, Request
from coordlib.txn.branches import Finish, PreparedBranch
from coordlib.txn.exports import Listener
from coordlib.txn.gtid import mint_ms_of, text_of
from coordlib.txn.outcomes import ALL_CLOCKS, ALL_HIGHEST, ALL_OUTCOMES
from coordlib.wire.messages import RequestKind

__all__ = [
    "IN_DOUBT",
    "LoggedOutcome",
    "Recovery",
    "is_alive_gen",
    "is_listening_gen",
    "is_missed",
    "is_process_running_gen",
    "outcome_gen",
    "process_name_of",
    "record_heuristic_gen",
    "record_note_gen",
    "record_swept_gen",
    "remove_note_gen",
    "report_finish_gen",
    "request_gen",
    "resolve_gen",
    "time_gen",
]

SHARD_LAG_MS_MAX: Final = 1000
"""How far a shard's clock may lag behind the others before `time_gen` advances it."""

_DECIDED_BY_HAND: Final = {Finish.HEURISTIC_COMMIT.value: True, Finish.HEURISTIC_ROLLBACK.value: False}
"""The notes that record an operator's decision about a branch, each with True for commit and False for rollback."""

_NOT_FOUND: Final = (Finish.HAZARD.value, Finish.UNVERIFIED.value, Finish.HEURISTIC_ROLLBACK.value)
"""The notes that a process leaves if it finds neither a branch that it should commit, nor proof of that commit."""

IN_DOUBT: Final = "in-doubt"
"""The note for a branch that is still prepared after a failover, and waits for an operator's decision."""

_SWEPT_MAP: Final = b"coordlib.swept"
"""A map on shard 0, with a key "<gtid><bqual>" in hexadecimal for each call of `record_swept_gen`."""

_SWEPT_KEPT_MS: Final = 7 * 24 * 3600 * 1000  # longer than the log keeps the record of a commit

_SESSION_PREFIX: Final = "session "


class Recovery(Protocol):
    """The interface that recovery needs from the process in which it runs."""

    def clock(self) -> int:
        """Return the process's monotonic time in milliseconds."""

    @property
    def process_name(self) -> str:
        """The name of this process, as shown to operators in the log's records."""

    @property
    def request_timeout_ms(self) -> int:
        """How long to wait for each of the cluster's replies."""

    def is_live(self, gtid: bytes) -> bool:
        """Return True if this process is still working on the transaction, so that recovery skips its branches."""

    def forget(self, branches: Sequence[tuple[bytes, bytes]]) -> None:
        """Queue the (gtid, bqual) pairs of finished branches for removal from the log. Must neither block nor raise."""

    def count(self, name: str, number: int = 1) -> None:
        """Add `number` to the counter with this name, for the statistics."""

    def report_shared_name(self, resource_name: str) -> None:
        """Tell the operators that unrelated servers are registered under one name. Must neither block nor raise."""


def request_gen(kind: RequestKind, body: bytes, recovery: Recovery, to: AllShards | int) -> OpGen[list[Any]]:
    """
    Send a request, wait for the reply, and return its fields. A failure or a timeout raises `CoordError`.

    `to` is either the index of one shard, or an `ALL_*` constant, which asks every shard and merges their replies.
    """
    reply = yield Request(kind, body, recovery.clock() + recovery.request_timeout_ms, to=to)
    return commands.decode_reply(reply)


# -- the outcome of a transaction ----------------------------------------------------------------------------


class LoggedOutcome(NamedTuple):
    """
    The log's knowledge of a transaction and one of its branches.

    The log keeps a *note* about a branch that did not end as decided, that waits for an operator, or that an operator
    has decided. Any note takes its branch off the list of pending branches.

    `status` and `pending` come from a single query, because the log may drop a finished transaction at any time.
    """

    status: TxStatus
    pending: frozenset[bytes] = frozenset()  # the bquals of a committed transaction's unfinished branches
    note: str = ""  # the log's note about the branch: `IN_DOUBT`, the value of a `Finish`, or "" if there is none
    # The branches that a process has taken off that list without finding them. Its note does not appear in `note`.
    missed: frozenset[bytes] = frozenset()
    decided_by_hand: Mapping[bytes, bool] = {}  # by bqual, whether an operator has decided to commit

    def includes(self, bqual: bytes) -> bool:
        """Return True if the branch is part of the commit, in case it is still prepared."""
        return self.decided_by_hand.get(bqual, bqual in self.pending or bqual in self.missed)

    @property
    def decision_by_hand(self) -> bool | None:
        """Whether an operator has decided to commit the branch, or None if the note records no such decision."""
        return _DECIDED_BY_HAND.get(self.note)

    @property
    def is_committed(self) -> bool | None:
        """
        Whether the transaction has committed, or None if there is no answer.

        There is none while the transaction is undecided (`NONE`). If it is so old that the log has dropped its record
        (`UNKNOWN`), only an operator's note can give an answer.
        """
        if self.status is TxStatus.UNKNOWN:
            return self.decision_by_hand
        if self.status is TxStatus.NONE:
            return None
        return self.status is TxStatus.COMMITTED


def outcome_gen(
    gtid: bytes, bqual: bytes, recovery: Recovery, *, deadline_ms: int | None = None
) -> OpGen[LoggedOutcome]:
    """
    Determine whether a transaction has committed, and abort it if no live process can still commit it.

    An undecided transaction is left alone while its initiator's session is open and its deadline has not passed.
    Otherwise this sends RESOLVE, which aborts the transaction, so that a later DECIDE fails.

    Args:
        bqual: The branch in doubt.
        deadline_ms: The transaction's deadline in transaction time, or None to use the maximum lifetime.

    Raises:
        CoordError: The cluster is currently unreachable.
    """
    report = yield from _query_state_gen(gtid, recovery)
    status = report.status
    if status == TxStatus.NONE:
        # `report.now_ms` is the time of the last log entry, which stands still while nothing is written. So ask for the
        # time that a new entry would get.
        clock = yield from time_gen(recovery)
        can_commit_until_ms = mint_ms_of(gtid) + clock.lifetime_ms
        if deadline_ms is not None:
            can_commit_until_ms = min(deadline_ms, can_commit_until_ms)
        if report.is_initiator_alive and clock.now_ms <= can_commit_until_ms:
            return LoggedOutcome(TxStatus.NONE)
        recovery.count("resolved")
        verdict = yield from resolve_gen(gtid, recovery)
        status = verdict.status
        if status == TxStatus.COMMITTED:
            # DECIDE has reached the log first. Ask again, because the reply to RESOLVE omits the pending branches.
            return (yield from outcome_gen(gtid, bqual, recovery, deadline_ms=deadline_ms))
    notes = {note.bqual: note.outcome for note in report.notes if not is_missed(note)}
    pending = frozenset(branch.bqual for branch in report.pending)
    missed = {note.bqual for note in report.notes if is_missed(note)}
    if status == TxStatus.COMMITTED and bqual and bqual not in pending:
        missed |= yield from _list_swept_gen(gtid, recovery)
    by_hand = {noted: _DECIDED_BY_HAND[note] for noted, note in notes.items() if note in _DECIDED_BY_HAND}
    return LoggedOutcome(TxStatus(status), pending, notes.get(bqual, ""), frozenset(missed - notes.keys()), by_hand)


def is_missed(note: HeuristicNote | HeuristicRow) -> bool:
    """
    Return True if the note is from a process that has looked for its branch in vain, and not from an operator.

    The process may have looked on the wrong server. So if the branch turns up, it still follows the decision.
    """
    return note.outcome in _NOT_FOUND and note.person.startswith(_SESSION_PREFIX)


def _query_state_gen(gtid: bytes, recovery: Recovery) -> OpGen[TxReport]:
    """Ask the log about a transaction, without deciding it."""
    fields = yield from request_gen(RequestKind.QUERY, Transactions.state.encode(gtid), recovery, to=ALL_OUTCOMES)
    return TxReport.from_fields(fields)


def resolve_gen(gtid: bytes, recovery: Recovery) -> OpGen[TxVerdict]:
    """Abort a transaction if it is undecided, and return its outcome."""
    fields = yield from request_gen(RequestKind.COMMAND, Transactions.resolve.encode(gtid), recovery, to=ALL_OUTCOMES)
    return TxVerdict(*fields)


def time_gen(recovery: Recovery) -> OpGen[TxClock]:
    """
    Return the cluster's transaction time and the other fields of `TxClock`, with values that are valid for every shard.

    Each shard has a log and a time of its own, and that time can pause independently. A gtid contains the time of its
    creation, and a shard rejects a gtid that is too far in its future. Any shard that lags too far behind is therefore
    advanced first.
    """
    fields = yield from request_gen(RequestKind.QUERY, Transactions.clock.encode(), recovery, to=ALL_CLOCKS)
    # `now_ms` is the time of the fastest shard. If there are several shards, a fourth field has that of the slowest.
    now_ms, lifetime_ms, horizon_ms, *optional_fields = fields
    slowest_ms = optional_fields[0] if optional_fields else now_ms
    if now_ms - slowest_ms > SHARD_LAG_MS_MAX:
        yield from request_gen(RequestKind.COMMAND, Transactions.catch_up.encode(now_ms), recovery, to=ALL_HIGHEST)
    return TxClock(now_ms, lifetime_ms, horizon_ms)


# -- whether a process is alive ------------------------------------------------------------------------------


def process_name_of(session: int) -> str:
    """Return the name under which decisions list the process that has `session`."""
    return f"{_SESSION_PREFIX}{session}"


def is_alive_gen(session: int, recovery: Recovery) -> OpGen[bool]:
    """Return True if `session` is still open. The sessions that identify processes belong to shard 0."""
    body = Transactions.is_alive.encode(session)
    (is_alive,) = yield from request_gen(RequestKind.QUERY, body, recovery, to=0)
    return bool(is_alive)


def is_process_running_gen(process_name: str, recovery: Recovery) -> OpGen[bool]:
    """Return True if `process_name` comes from `process_name_of`, and its session is still open."""
    session = process_name.removeprefix(_SESSION_PREFIX)
    if not session.isdecimal():
        return False
    return (yield from is_alive_gen(int(session), recovery))


def is_listening_gen(bqual: bytes, recovery: Recovery) -> OpGen[bool]:
    """
    Return True if the process that owns the `Listener` branch `bqual` still has an open session.

    A listener is an empty branch, which a process adds only to be told the outcome. As long as its session is open, no
    other process removes the branch from the log.
    """
    return is_alive_gen(Listener.session_of(bqual), recovery)


# -- reporting how a branch has ended ------------------------------------------------------------------------


def report_finish_gen(branch: PreparedBranch, finish: Finish, recovery: Recovery, *, counter: str) -> OpGen[None]:
    """Report to the log how a branch has ended. If it has ended as decided, it is counted under `counter`."""
    if finish in (Finish.DONE, Finish.ALREADY):
        recovery.count(counter)
        # Report a rollback too, because a lock that guards the transaction may stay held until its branches have ended.
        recovery.forget([(branch.gtid, branch.bqual)])
    else:
        yield from record_heuristic_gen(branch.gtid, branch.bqual, finish, recovery)


def record_swept_gen(gtid: bytes, bqual: bytes, recovery: Recovery) -> OpGen[None]:
    """
    Record that a sweep is about to take a branch off the log's list, although it has not found the branch.

    The sweep may be wrong, because a server that was cloned from the same image even offers proof. If the branch turns
    up, this record shows that it is no duplicate. Unlike a note, the record raises no alarm, and is never displaced.
    """
    key = _swept_key(gtid) + bqual.hex().encode()
    body = Maps.put_expiring.encode(_SWEPT_MAP, key, cbor.encode(True), _SWEPT_KEPT_MS, False)
    with suppress(QuotaExceeded):  # a full cluster must still be able to release the transaction's locks
        yield from request_gen(RequestKind.COMMAND, body, recovery, to=0)


def _list_swept_gen(gtid: bytes, recovery: Recovery) -> OpGen[set[bytes]]:
    prefix = _swept_key(gtid)
    body = Maps.scan.encode(_SWEPT_MAP, prefix, prefix + b"\xff", is_keys_only=True)
    fields = yield from request_gen(RequestKind.QUERY, body, recovery, to=0)
    return {bytes.fromhex(key.removeprefix(prefix).decode()) for key in ScanPage(*fields).flat}


def _swept_key(gtid: bytes) -> bytes:
    return TEXT_KEY + text_of(gtid).encode()


def record_heuristic_gen(gtid: bytes, bqual: bytes, finish: Finish, recovery: Recovery) -> OpGen[None]:
    """Record in the log that a branch did not end as decided. The branch then no longer counts as pending."""
    return record_note_gen(gtid, bqual, finish.value, recovery)


def record_note_gen(gtid: bytes, bqual: bytes, note: str, recovery: Recovery) -> OpGen[None]:
    recovery.count("heuristics")
    return _write_note_gen(gtid, bqual, note, recovery)


def remove_note_gen(gtid: bytes, bqual: bytes, recovery: Recovery) -> OpGen[None]:
    return _write_note_gen(gtid, bqual, "", recovery)


def _write_note_gen(gtid: bytes, bqual: bytes, note: str, recovery: Recovery) -> OpGen[None]:
    body = Transactions.heuristic.encode(gtid, bqual, note, recovery.process_name)
    yield from request_gen(RequestKind.COMMAND, body, recovery, to=ALL_HIGHEST)
