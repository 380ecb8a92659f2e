"""
`coordlib tx`: list transactions, show unfinished ones, and record an operator's manual decisions.

Transactions use two-phase commit, and the cluster's log records their decisions. A prepared branch keeps its locks
until it is committed or rolled back. The initiator normally does that, and otherwise recovery does it in the
background.

The command asks the leader for the state in the log. A prepared branch in a database that no process is watching does
not appear in the log. Look up its name in the database, and pass that to `tx show`.

`reports` has the actions that only read, and `manual` those that write. Both use `client` and `texts`.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable

from coordlib.cli.options import add_actions, add_restore_options
from coordlib.cli.tx.client import TxClient
from coordlib.cli.tx.manual import run_forget, run_resolve, run_skip
from coordlib.cli.tx.reports import run_in_doubt, run_list, run_show
from coordlib.errors import UsageError

__all__ = ["add_arguments", "run"]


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
    actions: dict[str, Callable[[argparse.Namespace, TxClient], int]] = {
        "list": run_list,
        "show": run_show,
        "in-doubt": run_in_doubt,
        "resolve": run_resolve,
        "forget": run_forget,
        "skip": run_skip,
    }
    if arguments.action == "skip" and not arguments.original_is_stopped:
        raise UsageError(
            "after a restore from a backup, the original cluster may have committed transactions that "
            "this cluster has no record of. This command makes their outcome unknown instead of aborted. "
            "If the original is still running, it will decide more transactions. Stop its members and "
            "applications, then repeat this with --original-is-stopped"
        )
    with TxClient(arguments) as client:
        return actions[arguments.action](arguments, client)
