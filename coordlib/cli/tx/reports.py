"""
`tx list`, `tx show` and `tx in-doubt`: the actions that report on transactions, and change nothing.

A gtid includes the time at which the transaction began (`mint_ms_of`), by the cluster's own clock. Adding
`client.date_offset_ms` turns that time into a date.

A *heuristic note* records that a branch did not simply follow the decision, for example because an operator finished
it. A note can also say that a branch is *in doubt*, in a narrow sense: it is still prepared after a database failover,
and an operator has to decide.
"""

from __future__ import annotations

import argparse
import json
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

from coordlib.cli.client import PAGE
from coordlib.cli.output import format_records, format_time, show
from coordlib.cli.tx.client import TxBranch, TxClient, TxState
from coordlib.cli.tx.texts import ABORT_REASONS, describe_branch, describe_note, describe_outcome, label_of
from coordlib.errors import UsageError
from coordlib.machine.transaction_replies import HeuristicRow, TxRow, TxStatus
from coordlib.monitoring.health import IN_DOUBT_MS_MAX, format_duration
from coordlib.node.loop import wall_ms
from coordlib.txn.gtid import join_gtid, mint_ms_of, postgresql_gid, text_of

SPAN_ROWS_MAX: Final = 2 * PAGE
"""The number of rows after which `tx list` switches to a shorter time span, unless more rows were requested."""

FIRST_SPAN_MS: Final = 1000
"""The first time span that `tx list` reads."""

# --- tx list ------------------------------------------------------------------------------------------------


def run_list(arguments: argparse.Namespace, client: TxClient) -> int:
    if arguments.count < 1:
        raise UsageError("-n must be 1 or more")
    rows = _newest_decisions(client, arguments.count, is_only_pending=arguments.pending)
    table: list[dict[str, Any]] = [
        {
            "transaction": text_of(row.gtid),
            "begun": format_time(mint_ms_of(row.gtid) + client.date_offset_ms),
            "outcome": TxStatus(row.status).name.lower(),
            "reason": row.reason,
            "pending": len(row.pending),
        }
        for row in rows[: arguments.count]
    ]
    if arguments.json:
        show(json.dumps(table))
    elif not table:
        show("no unfinished transactions" if arguments.pending else "no decided transactions")
    else:
        show(*format_records(table))
        if len(rows) > len(table):
            show("... and older ones (-n)")
        reasons = {row["reason"] for row in table if row["reason"]}
        for reason in sorted(reasons):
            if reason in ABORT_REASONS:
                show(f"{reason}: {ABORT_REASONS[reason]}")
        if reasons:
            show("For the cause of an abort, search the application's log for its id. Most aborts are not listed here.")
    return 0


def _newest_decisions(client: TxClient, count: int, *, is_only_pending: bool) -> list[TxRow]:
    """
    Return the `count` most recent decisions, newest first, plus one extra row if there are more.

    There may be millions of decisions, and the cluster only lists them oldest first. But their gtids begin with a
    timestamp, so a listing can start at any time. This function looks for a recent span of time that has enough rows,
    but not far too many. It widens the span until it is too long, and then bisects.
    """
    now_ms = client.now_ms()
    rows_max = max(SPAN_ROWS_MAX, 2 * count)

    def decisions_of_last(span_ms: int) -> Iterator[TxRow]:
        lowest_gtid = join_gtid(max(0, now_ms - span_ms), session=0, counter=0)
        return client.decisions(is_only_pending=is_only_pending, after=lowest_gtid)

    def newest_of(rows: Iterable[TxRow]) -> list[TxRow]:
        return list(reversed(deque(rows, maxlen=count + 1)))

    too_short_ms = 0  # the longest span so far that had too few rows
    too_long_ms: int | None = None  # the shortest span so far that had too many
    span_ms = FIRST_SPAN_MS
    while too_long_ms is None or too_long_ms - too_short_ms > 1:
        rows = list(islice(decisions_of_last(span_ms), rows_max + 1))
        covers_all_time = span_ms >= now_ms
        if len(rows) > rows_max:
            too_long_ms = span_ms
        elif len(rows) > count or covers_all_time:
            return newest_of(rows)
        else:
            too_short_ms = span_ms
        span_ms = 8 * span_ms if too_long_ms is None else (too_short_ms + too_long_ms) // 2
    # A single millisecond makes the difference between too few rows and too many, so read them all.
    return newest_of(decisions_of_last(too_long_ms))


# --- tx show ------------------------------------------------------------------------------------------------


def run_show(arguments: argparse.Namespace, client: TxClient) -> int:
    # The operator names either a transaction, in which case `bqual` is None, or a prepared branch in a database.
    gtid, bqual = client.parse_name(arguments.transaction)
    state = client.state(gtid, bqual)
    begun_ms = mint_ms_of(gtid) + client.date_offset_ms
    age_ms = max(0, wall_ms() - begun_ms)
    if arguments.json:
        show(json.dumps({"begun_ms": begun_ms, "age_ms": age_ms, **_state_json(state)}))
        return 0
    show(f"transaction {text_of(gtid)}, begun {format_time(begun_ms)}, {format_duration(age_ms)} ago")
    show(f"outcome: {describe_outcome(state)}")
    for branch in state.pending:
        sql_to_commit = client.statements(branch, is_commit=True)
        show(f"unfinished: {describe_branch(branch)}", *sql_to_commit)
    for note in state.notes:
        show(f"{label_of(note)}: {describe_note(note)}")
    for branch in state.in_doubt:
        name_in_postgresql = postgresql_gid(client.tag(), gtid, branch.bqual)
        show(
            f"{name_in_postgresql} in pg_prepared_xacts waits for your decision. If the "
            "transaction has committed and its database lacks this work, run the following command. Otherwise, as for "
            "a duplicate request, run it with --abort instead of --commit:",
            f"    coordlib tx resolve {text_of(gtid)} --commit --branch {branch.bqual.hex()} --force",
        )
    if len(state.in_doubt) > 1:
        show("branches in the same database may be duplicates of one request: commit at most one of those")
    # Give advice on the branch that the operator has named, unless it is in doubt and so was covered above.
    if bqual is not None and TxBranch(gtid, bqual) not in state.in_doubt:
        show(_advice_for_prepared_branch(bqual, state))
    return 0


def _advice_for_prepared_branch(bqual: bytes, state: TxState) -> str:
    """Return advice for the operator on a branch that is still prepared in its database."""
    if state.is_undecided and state.is_initiator_alive:
        return "this branch waits for its initiator, which is alive"
    if state.status is TxStatus.UNKNOWN:
        return "compare this branch with the other databases of the transaction, then use `coordlib tx resolve`"
    if state.omits_callee_branch(bqual):
        return (
            "the decision does not list this branch of a callee: if it is still prepared, recovery rolls it back, "
            "unless its database has failed over or an operator has decided otherwise"
        )
    return "any process that has registered this database ends the branch within half a minute"


# --- tx in-doubt --------------------------------------------------------------------------------------------


class _PendingBranch(NamedTuple):
    age_ms: int  # of its transaction
    branch: TxBranch


def run_in_doubt(arguments: argparse.Namespace, client: TxClient) -> int:
    """
    List the pending branches and all heuristic notes, including those of branches that are in doubt.

    Return the exit code 1 if there is a note, or if a transaction with a pending branch is older than
    `IN_DOUBT_MS_MAX`.
    """
    now_ms = client.now_ms()
    pending: list[_PendingBranch] = []
    for row in client.decisions(is_only_pending=True):
        age_ms = max(0, now_ms - mint_ms_of(row.gtid))
        for listed in row.pending:
            pending.append(_PendingBranch(age_ms, TxBranch(row.gtid, listed.bqual, listed.resource, listed.node)))
    pending.sort(key=lambda entry: (-entry.age_ms, entry.branch))  # oldest first
    notes = list(client.notes())
    oldest_ms = max((entry.age_ms for entry in pending), default=0)
    if arguments.json:
        answer = {
            "pending": [{"age_s": round(age_ms / 1000, 1), **_branch_json(branch)} for age_ms, branch in pending],
            "heuristics": [_note_json(note) for note in notes],
            "oldest_s": round(oldest_ms / 1000, 1),
        }
        show(json.dumps(answer))
    else:
        for age_ms, branch in pending:
            age = format_duration(age_ms)
            show(f"{text_of(branch.gtid)}  committed, unfinished for {age}: {describe_branch(branch)}")
        for note in notes:
            show(f"{text_of(note.gtid)}  {label_of(note)}: {describe_note(note)}")
        if not pending and not notes:
            show("the log has no unfinished branches")
        show(
            "Prepared branches of undecided transactions are known only to their databases: see pg_prepared_xacts or "
            "XA RECOVER, then `coordlib tx show NAME`"
        )
    needs_attention = bool(notes) or oldest_ms > IN_DOUBT_MS_MAX
    return 1 if needs_attention else 0


# --- JSON output --------------------------------------------------------------------------------------------


def _state_json(state: TxState) -> dict[str, Any]:
    return {
        "transaction": text_of(state.gtid),
        "outcome": state.status.name.lower(),
        "reason": state.reason,
        "index": state.revision,
        "is_initiator_alive": state.is_initiator_alive,
        "pending": [_branch_json(branch) for branch in state.pending],
        "heuristics": [_note_json(note) for note in state.notes],
    }


def _branch_json(branch: TxBranch) -> dict[str, Any]:
    return {
        "transaction": text_of(branch.gtid),
        "branch": branch.bqual.hex(),
        "resource": branch.resource,
        "node": branch.node,
    }


def _note_json(note: HeuristicRow) -> dict[str, Any]:
    return {
        "transaction": text_of(note.gtid),
        "branch": note.bqual.hex(),
        "outcome": note.outcome,
        "who": note.person,
        "time_ms": note.date_ms,
    }
