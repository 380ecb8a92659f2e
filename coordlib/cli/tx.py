"""
`coordlib tx`: list transactions, show unfinished ones, and record an operator's manual decisions.

Transactions use two-phase commit, and the cluster's log records their decisions. This module uses these terms:

* A *branch* is a transaction's work in one database or service. A *gtid* identifies the transaction, and a *bqual*
  identifies a branch within it. A *prepared* branch keeps its locks until it is committed or rolled back.
* The *initiator* is the process that began the transaction. A *callee* is a service that joined it.
* *Recovery* is the background work that finishes prepared branches if their initiator does not.
* After a commit, each branch is *pending* until it has been committed too.
* A *heuristic note* records that a branch did not simply follow the decision: an operator finished it, or a database
  failover has made its fate uncertain. If the branch is still prepared after such a failover, it stays in doubt until
  an operator decides. `_State.in_doubt` lists only these branches.
* *Transaction time* is the cluster's own clock, which never goes backwards and may differ from the date. A gtid begins
  with the initiator's estimate of the transaction time at which it was created ("minted").

The command asks the leader for the state in the log. A prepared branch in a database that no process is watching does
not appear in the log. Look up its name in the database, and pass that to `tx show`.

The command cannot change a decision. `resolve --abort` aborts an undecided transaction that has a prepared branch. In
all other cases, `resolve` only writes a heuristic note, which says that an operator has finished a branch manually, or
is about to. Recovery follows that note if the log no longer knows the branch, as after a database failover.

The file has four parts: the client and the parser, the actions that only show, those that record manual decisions, and
the helpers that produce texts.
"""

from __future__ import annotations

import argparse
import json
from collections import deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from coordlib import system
from coordlib.cli.client import PAGE, Client, format_records
from coordlib.cli.ids import time_ms
from coordlib.cli.options import add_actions, add_restore_options
from coordlib.cli.output import show
from coordlib.errors import ConditionFailed, KeyMissing, UsageError
from coordlib.machine.transactions import HeuristicRow, Transactions, TxClock, TxReport, TxRow, TxStatus, TxVerdict
from coordlib.monitoring.health import IN_DOUBT_MS_MAX, format_duration
from coordlib.node.loop import wall_ms
from coordlib.system import fork
from coordlib.txn.branches import Finish
from coordlib.txn.gtid import (
    FORMAT_ID,
    GTID_SIZE,
    GTRID_LENGTH,
    BranchName,
    bqual_text,
    cluster_tag,
    gtrid_of,
    is_local_id,
    join_gtid,
    mint_ms_of,
    parse_postgresql_gid,
    parse_xa_data,
    postgresql_gid,
    text_of,
)
from coordlib.txn.outcomes import ALL_HIGHEST, ALL_LISTED, ALL_OUTCOMES, is_presumed_abort
from coordlib.txn.recovery import IN_DOUBT

__all__ = ["add_arguments", "run"]

SPAN_ROWS_MAX: Final = 2 * PAGE
"""The number of rows after which `tx list` switches to a shorter time span, unless more rows were requested."""

FIRST_SPAN_MS: Final = 1000
"""The first time span that `tx list` reads."""

# This command's own reason for an unknown outcome. The cluster never sends it. See `_TxClient.state`.
_NO_RECORD: Final = "no-record"
# The explanation of each reason for an abort that the log can record.
_REASONS: Final = {
    "resolved": (
        "it had no decision when its initiator gave up on a call, timed out or died, so a process recorded the abort. "
        "`coordlib tx resolve` records the same reason"
    ),
    "deadline": "its decision reached the log after its timeout",
    "conflict": "a value that it had read was changed before it could commit",
    "lock-lost": "it no longer held one of its locks",
    "quota": "its writes would have exceeded one of the cluster's limits",
}
# The labels for the outcomes of heuristic notes that follow a failover. Other notes are labelled as manual.
_FAILOVER_LABELS: Final = {
    IN_DOUBT: "still prepared, and unverified after a failover",
    Finish.UNVERIFIED.value: "unverified after a failover",
}


class _Branch(NamedTuple):
    """A transaction branch, with the names that an operator needs to find it in its database."""

    gtid: bytes
    bqual: bytes
    resource: str = ""  # the name of its database or service, or "" if unknown
    node: str = ""  # the process that prepared it, or "" if unknown


class _PendingBranch(NamedTuple):
    age_ms: int  # of its transaction
    branch: _Branch


class _State(NamedTuple):
    """The state of one transaction as recorded in the cluster, including its outcome and unfinished branches."""

    gtid: bytes
    status: TxStatus  # NONE means undecided
    reason: str  # why it was aborted or its outcome is unknown, and otherwise ""
    revision: int  # the log index of the decision, or 0 if there is no record of one
    is_initiator_alive: bool
    pending: tuple[_Branch, ...]
    heuristics: tuple[HeuristicRow, ...]

    @property
    def in_doubt(self) -> list[_Branch]:
        """The branches that are still prepared after a failover, and wait for an operator's decision."""
        return [_Branch(self.gtid, note.bqual) for note in self.heuristics if note.outcome == IN_DOUBT]


class _TxClient(Client):
    """
    A client with the transaction queries that `coordlib tx` needs.

    Any shard may have decided a transaction. The destinations `ALL_OUTCOMES`, `ALL_LISTED` and `ALL_HIGHEST` therefore
    send a request to every shard, and merge the replies into one.
    """

    who = f"{system.user_name()} by coordlib tx"  # the author of the heuristic notes that this command writes

    def tag(self) -> bytes:
        """Return the tag that identifies this cluster's branches in a database."""
        return cluster_tag(self.cluster._node.cluster_uuid)

    def state(self, gtid: bytes, bqual: bytes | None) -> _State:
        """Return the state of a transaction. `bqual` is a branch that it has prepared, if the operator knows one."""
        report = TxReport.from_fields(self.query(Transactions.state.encode(gtid), to=ALL_OUTCOMES))
        # The log reports an old transaction without a record as aborted. That is only certain if it has prepared a
        # branch, because a transaction that commits in one phase, without preparing, leaves no record either.
        if bqual is None and is_presumed_abort(report.status, report.revision):
            report = report._replace(status=TxStatus.UNKNOWN, reason=_NO_RECORD)
        return _State(
            gtid=gtid,
            status=TxStatus(report.status),
            reason=report.reason,
            revision=report.revision,
            is_initiator_alive=report.is_initiator_alive,
            pending=tuple(_Branch(gtid, branch.bqual, branch.resource, branch.node) for branch in report.pending),
            heuristics=tuple(HeuristicRow(gtid, *note) for note in report.notes),
        )

    def decisions(self, *, is_only_pending: bool = False, after: bytes | None = None) -> Iterator[TxRow]:
        """Yield the transaction decisions that the cluster still retains, oldest first."""
        rows = self.rows(
            lambda after: Transactions.listing.encode(after, PAGE, is_only_pending), after=after, to=ALL_LISTED
        )
        return (TxRow.from_fields(row) for row in rows)

    def heuristics(self) -> Iterator[HeuristicRow]:
        """Yield the records of branches that an operator has finished manually, or needs to check."""

        def key_of(row: Any) -> tuple[bytes, bytes]:
            note = HeuristicRow(*row)
            return note.gtid, note.bqual

        rows = self.rows(lambda after: Transactions.heuristics_listing.encode(after, PAGE), key=key_of)
        return (HeuristicRow(*row) for row in rows)

    def clock(self) -> TxClock:
        return TxClock(*self.query(Transactions.clock.encode(), to=ALL_HIGHEST))

    def now_ms(self) -> int:
        """Return the current transaction time."""
        return self.clock().now_ms

    @fork.cached_property
    def date_offset_ms(self) -> int:
        """The offset to add to a transaction timestamp to convert it to wall-clock time."""
        return wall_ms() - self.now_ms()

    def parse_name(self, text: str) -> tuple[bytes, bytes | None]:
        """
        Parse a transaction id (32 hexadecimal digits) or a database's name for a branch, and return `(gtid, bqual)`.

        `bqual` is None for a transaction id.

        Raises:
            UsageError: The text has neither form, or names a branch of another cluster.
            KeyMissing: The id belongs to a transaction that is known only to its own process.
        """
        if text.startswith(f"{FORMAT_ID}_"):  # a name from PostgreSQL's pg_prepared_xacts
            names = parse_postgresql_gid(self.tag(), text)
        elif len(text) > GTRID_LENGTH:  # a name from XA RECOVER in MySQL or MariaDB
            names = parse_xa_data(self.tag(), text)
        else:
            gtid = _parse_hex(text, "a transaction", GTID_SIZE)
            if is_local_id(gtid):
                raise KeyMissing(
                    f"transaction {text} used no database or service, so the cluster has no record of it. Search the "
                    "log of its application for this id"
                )
            return gtid, None
        if names is None:
            raise UsageError(f"{text} is not a branch of a transaction of this cluster")
        return names

    def statements(self, branch: _Branch, *, is_commit: bool) -> list[str]:
        """Return the SQL statements that commit or roll back `branch` in PostgreSQL, and in MySQL or MariaDB."""
        verb = "COMMIT" if is_commit else "ROLLBACK"
        tag = self.tag()
        gid = postgresql_gid(tag, branch.gtid, branch.bqual)
        return [
            f"    PostgreSQL: {verb} PREPARED '{gid}';",
            f"    MySQL, MariaDB: XA {verb} '{gtrid_of(tag, branch.gtid)}','{bqual_text(branch.bqual)}',{FORMAT_ID};",
        ]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    listing = action("list", "list the most recently decided transactions")
    listing.add_argument(
        "-n", dest="count", metavar="N", type=int, default=50, help="maximum number of rows; default: 50"
    )
    listing.add_argument("--pending", action="store_true", help="only transactions with unfinished branches")
    showing = action("show", "show one transaction, and the statements that would finish its branches")
    doubt = action("in-doubt", "list unfinished and manually finished branches; exit code 1 if any need attention")
    for sub in (listing, showing, doubt):
        sub.add_argument("--json", action="store_true", help="print JSON")
    resolve = action("resolve", "abort an undecided transaction, or record that a branch was finished manually")
    decision = resolve.add_mutually_exclusive_group(required=True)
    decision.add_argument("--commit", dest="is_commit", action="store_true")
    decision.add_argument("--abort", dest="is_commit", action="store_false")
    resolve.add_argument(
        "--force", action="store_true", help="make the change instead of only showing its consequences"
    )
    forget = action("forget", "remove the record of manually finished branches, once the data is repaired")
    skip = action("skip", "after restoring a backup, report transactions that it lacks as unknown rather than aborted")
    add_restore_options(
        skip,
        "time at which the original cluster stopped, by its own clocks, if that may be ahead of this "
        "cluster's clocks; in ms since 1970, or like 2026-01-31T23:59:59Z",
    )
    for sub in (resolve, forget):
        sub.add_argument("--branch", metavar="HEX", help="default: all affected branches")
    for sub in (showing, resolve, forget):
        sub.add_argument(
            "transaction", metavar="ID", help="32 hexadecimal digits, or a name from pg_prepared_xacts or XA RECOVER"
        )


def run(arguments: argparse.Namespace) -> int:
    actions: dict[str, Callable[[argparse.Namespace, _TxClient], int]] = {
        "list": _list,
        "show": _show,
        "in-doubt": _in_doubt,
        "resolve": _resolve,
        "forget": _forget,
        "skip": _skip,
    }
    if arguments.action == "skip" and not arguments.original_is_stopped:
        raise UsageError(
            "after a restore from a backup, the original cluster may have committed transactions that "
            "this cluster has no record of. This command makes their outcome unknown instead of aborted. "
            "If the original is still running, it will decide more transactions. Stop its members and "
            "applications, then repeat this with --original-is-stopped"
        )
    with _TxClient(arguments) as client:
        return actions[arguments.action](arguments, client)


# --- showing ------------------------------------------------------------------------------------------------


def _list(arguments: argparse.Namespace, client: _TxClient) -> int:
    if arguments.count < 1:
        raise UsageError("-n must be 1 or more")
    rows = _newest(client, arguments.count, is_only_pending=arguments.pending)
    table: list[dict[str, Any]] = [
        {
            "transaction": text_of(row.gtid),
            "begun": _format_time(mint_ms_of(row.gtid) + client.date_offset_ms),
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
            if reason in _REASONS:
                show(f"{reason}: {_REASONS[reason]}")
        if reasons:
            show("For the cause of an abort, search the application's log for its id. Most aborts are not listed here.")
    return 0


def _newest(client: _TxClient, count: int, *, is_only_pending: bool) -> list[TxRow]:
    """
    Return the `count` most recent decisions, newest first, plus one extra row if there are more.

    There may be millions of decisions. The cluster lists them in order of their ids, which begin with a timestamp, so
    this function requests the last second and then widens the time span until it has enough. If a span contains far too
    many rows, it narrows the span again.
    """
    now_ms = client.now_ms()
    rows_max = max(SPAN_ROWS_MAX, 2 * count)
    too_short_ms = 0  # the longest span so far that had too few rows
    too_long_ms = 0  # the shortest span so far that had too many, or 0 if none had
    span_ms = FIRST_SPAN_MS
    while True:
        since_ms = max(0, now_ms - span_ms)
        # Once the bisection has narrowed to 1 ms, no span has a suitable number of rows. `_next_span_ms` then repeats
        # the shortest one that had too many, which has to be read in full.
        is_last_resort = span_ms == too_long_ms
        newest: deque[TxRow] = deque(maxlen=count + 1)
        # Start after the lowest possible gtid with the timestamp `since_ms`.
        rows = client.decisions(is_only_pending=is_only_pending, after=join_gtid(since_ms, session=0, counter=0))
        is_too_long = False
        for number, row in enumerate(rows, start=1):
            newest.append(row)
            if number > rows_max and not is_last_resort:
                is_too_long = True
                break

        if is_too_long:
            too_long_ms = span_ms
        elif len(newest) > count or since_ms == 0 or is_last_resort:
            return list(reversed(newest))
        else:
            too_short_ms = span_ms
        span_ms = _next_span_ms(too_short_ms, too_long_ms)


def _next_span_ms(too_short_ms: int, too_long_ms: int) -> int:
    """Return the next span for `_newest` to try. It grows until one is too long, and is then found by bisection."""
    if too_long_ms == 0:
        return 8 * too_short_ms
    if too_long_ms - too_short_ms > 1:
        return (too_short_ms + too_long_ms) // 2
    return too_long_ms


def _show(arguments: argparse.Namespace, client: _TxClient) -> int:
    gtid, bqual = client.parse_name(arguments.transaction)
    state = client.state(gtid, bqual)
    begun_ms = mint_ms_of(gtid) + client.date_offset_ms
    age_ms = max(0, wall_ms() - begun_ms)
    if arguments.json:
        show(json.dumps({"begun_ms": begun_ms, "age_ms": age_ms, **_state_json(state)}))
        return 0
    show(f"transaction {text_of(gtid)}, begun {_format_time(begun_ms)}, {format_duration(age_ms)} ago")
    show(f"outcome: {_describe_outcome(state)}")
    for branch in state.pending:
        show(f"unfinished: {_describe_branch(branch)}", *client.statements(branch, is_commit=True))
    for note in state.heuristics:
        show(f"{_label_of(note)}: {_describe_heuristic(note)}")
    for branch in state.in_doubt:
        show(
            f"{postgresql_gid(client.tag(), gtid, branch.bqual)} in pg_prepared_xacts waits for your decision. If the "
            "transaction has committed and its database lacks this work, run the following command. Otherwise, as for "
            "a duplicate request, run it with --abort instead of --commit:",
            f"    coordlib tx resolve {text_of(gtid)} --commit --branch {branch.bqual.hex()} --force",
        )
    if len(state.in_doubt) > 1:
        show("branches in the same database may be duplicates of one request: commit at most one of those")
    if bqual is not None and _Branch(gtid, bqual) not in state.in_doubt:
        show(_advice(bqual, state))
    return 0


def _in_doubt(arguments: argparse.Namespace, client: _TxClient) -> int:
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
            pending.append(_PendingBranch(age_ms, _Branch(row.gtid, listed.bqual, listed.resource, listed.node)))
    pending.sort(key=lambda entry: (-entry.age_ms, entry.branch))  # oldest first
    notes = list(client.heuristics())
    oldest_ms = max((entry.age_ms for entry in pending), default=0)
    if arguments.json:
        answer = {
            "pending": [{"age_s": round(age_ms / 1000, 1), **_branch_json(branch)} for age_ms, branch in pending],
            "heuristics": [_heuristic_json(note) for note in notes],
            "oldest_s": round(oldest_ms / 1000, 1),
        }
        show(json.dumps(answer))
    else:
        for age_ms, branch in pending:
            age = format_duration(age_ms)
            show(f"{text_of(branch.gtid)}  committed, unfinished for {age}: {_describe_branch(branch)}")
        for note in notes:
            show(f"{text_of(note.gtid)}  {_label_of(note)}: {_describe_heuristic(note)}")
        if not pending and not notes:
            show("the log has no unfinished branches")
        show(
            "Prepared branches of undecided transactions are known only to their databases: see pg_prepared_xacts or "
            "XA RECOVER, then `coordlib tx show NAME`"
        )
    needs_attention = bool(notes) or oldest_ms > IN_DOUBT_MS_MAX
    return 1 if needs_attention else 0


# --- manual decisions ---------------------------------------------------------------------------------------

_NOT_FORCED: Final = """nothing was changed. With --force this will:

{what}

A manual decision can contradict the other branches, which leaves the transaction half done until you repair the data.
Use it only for a branch that can never finish, because its database is lost or the outcome is no longer known.
Recovery finishes all other branches within seconds, once the cluster has a quorum and the databases can be reached.
If you are sure, repeat this with --force"""


def _resolve(arguments: argparse.Namespace, client: _TxClient) -> int:
    """Abort the transaction if it is undecided, and otherwise record that its branches are finished manually."""
    gtid, bqual = client.parse_name(arguments.transaction)
    if arguments.branch is not None:
        bqual = _parse_hex(arguments.branch, "a branch")
    state = client.state(gtid, bqual)
    if bqual is not None and BranchName.unpack(bqual) is None:
        raise UsageError(f"{bqual.hex()} is not the name of a branch: see `coordlib tx show` or `tx in-doubt`")
    if state.status is TxStatus.NONE:  # undecided
        return _abort(arguments, client, state, bqual)
    return _record_manual_finish(arguments, client, state, bqual)


def _abort(arguments: argparse.Namespace, client: _TxClient, state: _State, bqual: bytes | None) -> int:
    """Record an abort decision for an undecided transaction, provided that `--force` was given."""
    name = text_of(state.gtid)
    if arguments.is_commit:
        raise ConditionFailed(
            f"transaction {name} is undecided and cannot be committed by hand: only its initiator knows "
            "whether all branches are prepared, and has the replicated changes. Wait for the initiator "
            "to commit it, or abort it with --abort"
        )
    if bqual is None:
        raise UsageError(
            f"the log has no record of transaction {name}, which may commit or have committed in one phase. Nothing "
            "was changed. To abort it, name a branch that it has prepared: give a name from pg_prepared_xacts or "
            "XA RECOVER as ID, or --branch with the digits from the application's warning that the branch is in doubt"
        )
    alive = " (its initiator is alive and will be told)" if state.is_initiator_alive else ""
    if not arguments.force:
        raise UsageError(_NOT_FORCED.format(what=f"    abort the undecided transaction {name}{alive}"))
    verdict = TxVerdict(*client.command(Transactions.resolve.encode(state.gtid), to=ALL_OUTCOMES))
    if verdict.status != TxStatus.ABORTED:
        outcome = TxStatus(verdict.status).name.lower()
        raise ConditionFailed(f"transaction {name} was decided in the meantime: {outcome}. Nothing was changed")
    show(f"transaction {name} is aborted ({verdict.reason}){alive}; recovery rolls back its prepared branches")
    return 0


def _record_manual_finish(arguments: argparse.Namespace, client: _TxClient, state: _State, bqual: bytes | None) -> int:
    """Record that branches are being finished manually, and print the SQL statements that finish them."""
    name = text_of(state.gtid)
    branches = _branches_to_resolve(state, bqual)
    if not branches:
        show(
            f"nothing to do: the log has no unfinished branches of transaction {name}",
            f"outcome: {_describe_outcome(state)}",
        )
        return 0
    verb = "committed" if arguments.is_commit else "rolled back"
    if not arguments.force:
        what = "\n".join(
            f"    record that branch {branch.bqual.hex()} of {name} was {verb} by hand, and no longer wait for it"
            for branch in branches
        )
        # A branch in doubt is always resolved alone. The decision does not say what should happen to it, so neither
        # choice is a contradiction.
        is_in_doubt = branches[0] in state.in_doubt
        if _contradicts_decision(state, bqual, is_commit=arguments.is_commit) and not is_in_doubt:
            what += f"\n\nThis CONTRADICTS the decision: the transaction is {_describe_outcome(state)}."
        raise UsageError(_NOT_FORCED.format(what=what))
    outcome = Finish.HEURISTIC_COMMIT if arguments.is_commit else Finish.HEURISTIC_ROLLBACK
    for branch in branches:
        client.command(
            Transactions.heuristic.encode(state.gtid, branch.bqual, outcome.value, client.who), to=ALL_HIGHEST
        )
        if branch in state.in_doubt:
            show(
                f"recorded: branch {branch.bqual.hex()} will be {verb} by any process that has registered its database"
            )
        else:
            show(
                f"recorded: {_describe_branch(branch)} was {verb} by hand. If its database still has it prepared, "
                "end it there (if the outcome is unknown, recovery does it):",
                *client.statements(branch, is_commit=arguments.is_commit),
            )
    show(f"after the repair, run: coordlib tx forget {name}")
    return 0


def _branches_to_resolve(state: _State, bqual: bytes | None) -> list[_Branch]:
    """Return the branch `bqual`, even if the log does not list it, or all unfinished branches if `bqual` is None."""
    branches = [*state.pending, *state.in_doubt]
    if bqual is not None:
        branches = [branch for branch in branches if branch.bqual == bqual]
        if not branches:
            return [_Branch(state.gtid, bqual)]
    if state.in_doubt and len(branches) > 1:
        raise UsageError(
            f"transaction {text_of(state.gtid)} has several unfinished branches after a failover, and one may be a "
            "duplicate of another. Nothing was changed. Resolve each with --branch: see `coordlib tx show`"
        )
    return branches


def _contradicts_decision(state: _State, bqual: bytes | None, *, is_commit: bool) -> bool:
    """Return True if the operator wants the opposite of what recovery would do."""
    if bqual is not None and _is_unlisted(bqual, state):
        return is_commit  # recovery rolls such a branch back, although its transaction has committed
    if state.status is TxStatus.COMMITTED:
        return not is_commit
    if state.status is TxStatus.ABORTED:
        return is_commit
    return False


def _forget(arguments: argparse.Namespace, client: _TxClient) -> int:
    """Remove the heuristic notes of one branch, or of all the transaction's branches if none is named."""
    gtid, bqual = client.parse_name(arguments.transaction)
    if arguments.branch is not None:
        bqual = _parse_hex(arguments.branch, "a branch")
    state = client.state(gtid, bqual)
    notes = [note for note in state.heuristics if bqual in (None, note.bqual)]
    if not notes:
        advice = ". Unfinished branches cannot be forgotten: see `coordlib tx resolve`" if state.pending else ""
        raise KeyMissing(f"transaction {text_of(gtid)} has no branch that was ended by hand{advice}")
    for note in notes:
        # An empty outcome removes the record.
        client.command(Transactions.heuristic.encode(gtid, note.bqual, outcome="", person=client.who), to=ALL_HIGHEST)
        show(f"forgotten: {_describe_heuristic(note)}")
    return 0


def _skip(arguments: argparse.Namespace, client: _TxClient) -> int:
    """
    Make the outcome of transactions that a restored backup may lack unknown, by raising the cluster's horizon.

    The *horizon* is a transaction time. A transaction from before it that has no record counts as unknown instead of
    aborted, so recovery does not roll back its branches. It has to be later than every gtid that the original cluster
    may have committed after the backup was taken.
    """
    clock = client.clock()
    not_before_ms = 0 if arguments.not_before is None else time_ms(arguments.not_before)
    now_ms = max(clock.now_ms, wall_ms())  # the original kept running after the backup was taken
    # A cluster can commit a gtid whose timestamp is up to `lifetime_ms` ahead of its own transaction time.
    wanted_ms = max(now_ms, not_before_ms) + clock.lifetime_ms
    # Advance transaction time first, because `skip` refuses a horizon that is too far ahead of it.
    client.command(Transactions.catch_up.encode(now_ms), to=ALL_HIGHEST)
    replies = [client.command(Transactions.skip.encode(wanted_ms), shard) for shard in client.shards]
    horizon = _format_time(max(horizon_ms for horizon_ms, _is_raised in replies))
    if not any(is_raised for _horizon_ms, is_raised in replies):
        show(f"nothing to do: the outcome of unknown transactions from before {horizon} is already unknown")
        return 0
    show(
        f"transactions from before {horizon} that are not in this log now have an unknown outcome, and recovery leaves "
        "their prepared branches alone. Applications may run now. Compare the databases for each such branch, then use "
        "`coordlib tx show` and `coordlib tx resolve`"
    )
    return 0


# --- texts --------------------------------------------------------------------------------------------------


def _is_unlisted(bqual: bytes, state: _State) -> bool:
    """
    Return True if `bqual` is a callee's branch that the commit decision omits, or no longer lists.

    The decision omits a callee's branch if the initiator never received that callee's vote, and stops listing a branch
    once it has finished.
    """
    name = BranchName.unpack(bqual)
    is_of_callee = name is not None and name.execution != 0  # 0 in the initiator's own branches
    is_pending = any(branch.bqual == bqual for branch in state.pending)
    return state.status is TxStatus.COMMITTED and is_of_callee and not is_pending


def _advice(bqual: bytes, state: _State) -> str:
    """Return advice for the operator on a branch that is still prepared in its database."""
    if state.status is TxStatus.NONE and state.is_initiator_alive:
        return "this branch waits for its initiator, which is alive"
    if state.status is TxStatus.UNKNOWN:
        return "compare this branch with the other databases of the transaction, then use `coordlib tx resolve`"
    if _is_unlisted(bqual, state):
        return (
            "the decision does not list this branch of a callee: if it is still prepared, recovery rolls it back, "
            "unless PostgreSQL has failed over or an operator has decided otherwise"
        )
    return "any process that has registered this database ends the branch within half a minute"


def _describe_branch(branch: _Branch) -> str:
    where = f"{branch.resource} on {branch.node}" if branch.resource else "of an unknown resource"
    return f"branch {branch.bqual.hex()} ({where})"


def _label_of(note: HeuristicRow) -> str:
    return _FAILOVER_LABELS.get(note.outcome, "ended by hand")


def _describe_heuristic(note: HeuristicRow) -> str:
    return f"branch {note.bqual.hex()}: {note.outcome}, {_format_time(note.date_ms)}, {note.person}"


def _describe_outcome(state: _State) -> str:
    """Describe the outcome of a transaction for the operator."""
    if state.status is TxStatus.NONE:
        initiator = "is alive" if state.is_initiator_alive else "has ended, so recovery rolls back any prepared branch"
        return (
            "undecided, or finished in one phase or aborted by its initiator, which leaves no record; its initiator "
            f"{initiator}"
        )
    if state.reason == _NO_RECORD:
        return (
            "unknown: the log has no record of it. If it prepared a branch, it did not commit. Otherwise check its "
            "data, because a commit in one phase leaves no record"
        )
    if state.status is TxStatus.UNKNOWN:
        return "unknown: it is too old to be remembered, or from before a restore from a backup"
    if state.status is TxStatus.COMMITTED:
        unfinished = len(state.pending) + len(state.in_doubt)
        progress = f"unfinished branches: {unfinished}" if unfinished else "all branches are finished"
        return f"committed at log index {state.revision}; {progress}"
    where = f" at log index {state.revision}" if state.revision else ""
    why = f": {_REASONS[state.reason]}" if state.reason in _REASONS else ""
    return f"aborted{where} ({state.reason}){why}"


def _state_json(state: _State) -> dict[str, Any]:
    return {
        "transaction": text_of(state.gtid),
        "outcome": state.status.name.lower(),
        "reason": state.reason,
        "index": state.revision,
        "is_initiator_alive": state.is_initiator_alive,
        "pending": [_branch_json(branch) for branch in state.pending],
        "heuristics": [_heuristic_json(note) for note in state.heuristics],
    }


def _branch_json(branch: _Branch) -> dict[str, Any]:
    return {
        "transaction": text_of(branch.gtid),
        "branch": branch.bqual.hex(),
        "resource": branch.resource,
        "node": branch.node,
    }


def _heuristic_json(note: HeuristicRow) -> dict[str, Any]:
    return {
        "transaction": text_of(note.gtid),
        "branch": note.bqual.hex(),
        "outcome": note.outcome,
        "who": note.person,
        "time_ms": note.date_ms,
    }


def _parse_hex(text: str, thing: str, size: int = 0) -> bytes:
    """Parse the hexadecimal name of `thing`. `size` is the number of bytes in a gtid, or 0 for a bqual of any size."""
    try:
        data = bytes.fromhex(text)
    except ValueError:
        data = b""
    if not data or (size and len(data) != size):
        digits = f"{2 * size} hexadecimal digits" if size else "hexadecimal digits"
        source = "an error or `coordlib tx list`" if size else "`coordlib tx show` or `tx in-doubt`"
        raise UsageError(f"{text!r} is not the name of {thing}: give the {digits} from {source}")
    return data


def _format_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")
