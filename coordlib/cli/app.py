"""
The `coordlib` command, which parses the arguments and runs a subcommand.

Each subcommand has its own module, which is imported only when it runs.

The exit code is 0 on success or if the cluster is healthy, and 1 if a problem was found, such as a missing leader, a
failed check or a failed proof. It is 2 if the command could not run, with the reason on standard error, and 130 if it
was interrupted.
"""

from __future__ import annotations

import argparse
import importlib
import logging
import os
import sys
from collections.abc import Callable, Sequence
from typing import Final

import coordlib
from coordlib.cli.output import show_error
from coordlib.config.sources import FLAG, MEMBER, SETTINGS, option_of
from coordlib.errors import CoordError
from coordlib.ids import LAYOUTS

__all__ = ["main"]

EXIT_ERROR: Final = 2
EXIT_INTERRUPTED: Final = 130

_ENVIRONMENT: Final = (
    "Settings that are not given as options or in --config are read from the environment: "
    "COORDLIB_CLUSTER, COORDLIB_MEMBERS, COORDLIB_SECRET or COORDLIB_SECRET_FILE, COORDLIB_DATA_DIR, and "
    "so on. The secret cannot be an argument, because other users of the machine can read the command line."
)


_GROUPS: Final = {
    "common commands": ("status", "doctor", "serve", "keys"),
    "data": ("locks", "map", "tx", "stream", "ids"),
    "members": ("members", "transfer", "move"),
    "backup and recovery": ("backup", "restore", "repair"),
}
"""The commands, grouped as they appear in `--help`."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one subcommand and return its exit code. Errors are printed as one message, without a traceback."""
    arguments = _parse(list(sys.argv[1:] if argv is None else argv))
    if arguments.command != "serve":
        # These commands print all problems themselves.
        logging.getLogger("coordlib").addHandler(logging.NullHandler())
    try:
        run = importlib.import_module(arguments.module).run
        code: int = run(arguments)
        sys.stdout.flush()
        return code
    except CoordError as error:
        show_error(f"coordlib {arguments.command}: {error.args[0] if error.args else error}")
        return EXIT_ERROR
    except KeyboardInterrupt:
        show_error(f"coordlib {arguments.command}: interrupted")
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # The reader of our output (such as `head`) has exited. Stop Python from flushing to the pipe at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_ERROR


def _parse(argv: list[str]) -> argparse.Namespace:
    """
    Parse the command line.

    Two rules for `coordlib locks` are applied by hand, because argparse cannot express them: the default action is
    `list`, and `run` takes everything after "--" as the command to execute.
    """
    parser = _parser()
    match argv:
        case ["locks", "run", *rest] if "--" in rest:
            # Pass the command on unchanged. Some versions of argparse would remove a second "--" from it.
            end = argv.index("--")
            return parser.parse_args(argv[:end], argparse.Namespace(argv=argv[end + 1 :]))
        case ["locks"]:
            argv.append("list")
        case ["locks", option, *_] if option.startswith("-") and option not in ("-h", "--help"):
            argv.insert(1, "list")
    return parser.parse_args(argv)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="coordlib",
        usage="coordlib [-h] [--version] COMMAND ...",
        description="Inspect and operate a cluster. `coordlib COMMAND --help` explains a command.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"coordlib {coordlib.__version__}")
    commands = parser.add_subparsers(
        prog="coordlib", dest="command", required=True, metavar="COMMAND", help=argparse.SUPPRESS
    )
    summaries: dict[str, str] = {}

    def command(name: str, text: str, *, epilog: str = "") -> argparse.ArgumentParser:
        summaries[name] = text
        sub = commands.add_parser(name, description=text[0].upper() + text[1:] + ".", epilog=epilog)
        sub.set_defaults(module=f"coordlib.cli.{name}")
        return sub

    serve = command("serve", "run a member without an application, until SIGTERM or SIGINT", epilog=_ENVIRONMENT)
    _setting_arguments(serve, *(name for name, row in SETTINGS.items() if row.help and row.roles >= MEMBER))
    serve.add_argument(
        "--http",
        metavar="[HOST]:PORT",
        help="serve /livez and /readyz at this address, plus /metrics and the status page if "
        "COORDLIB_HTTP_TOKEN is set",
    )
    serve.add_argument("--http-writable", action="store_true", help="let users of the status page break locks")
    serve.add_argument("--verbose", action="store_true", help="also log informational messages")

    status = command(
        "status",
        "show the status of the members, even if there is no leader",
        epilog=(
            "The exit code is 0 if there is a leader and every member named by --endpoints or the settings responds. "
        )
        + _ENVIRONMENT,
    )
    _attach_arguments(status)
    form = status.add_mutually_exclusive_group()
    form.add_argument("--watch", action="store_true", help="show a live view of members, locks and more until Ctrl-C")
    form.add_argument("--json", action="store_true", help="print the members' complete status as a JSON object")

    _locks_arguments(
        command("locks", "list, show or break locks, or run a command while holding one", epilog=_ENVIRONMENT)
    )
    _members_arguments(command("members", "list, add, remove, replace or promote members"))

    ids = command("ids", "inspect or generate ids, or skip ids after restoring a backup")
    _ids_arguments(ids)

    _map_arguments(command("map", "list, read and change replicated maps"))
    _stream_arguments(command("stream", "list, read and follow event streams, or append an event"))

    tx = command("tx", "list transactions, show unfinished ones, and record manual decisions")
    _tx_arguments(tx)

    _keys_arguments(command("keys", "create or change the secret of a cluster, and derive client keys"))
    _operating_commands(command)

    doctor = command(
        "doctor",
        "check this machine, the settings of a member, and its running cluster",
        epilog=f"The exit code is 1 if anything needs attention. Warnings do not change it. {_ENVIRONMENT}",
    )
    _setting_arguments(doctor)
    doctor.add_argument(
        "--events",
        action="store_true",
        help="make all members verify their stored events and repair damaged files, and wait until they finish",
    )

    # argparse cannot group commands.
    parser.epilog = "\n\n".join(
        "\n".join([f"{title}:", *(f"  {name:<10}{summaries[name]}" for name in names)])
        for title, names in _GROUPS.items()
    )
    return parser


def _actions(parser: argparse.ArgumentParser) -> Callable[..., argparse.ArgumentParser]:
    """Return a function that adds a subcommand to `parser`, by default with the options for connecting to a cluster."""
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")

    def action(name: str, text: str, *, attaches: bool = True) -> argparse.ArgumentParser:
        description = text[0].upper() + text[1:] + "."
        sub = actions.add_parser(name, help=text, description=description)
        if attaches:
            sub.epilog = _ENVIRONMENT
            _attach_arguments(sub)
        return sub

    return action


def _locks_arguments(parser: argparse.ArgumentParser) -> None:
    action = _actions(parser)
    listing = action("list", "list the locks with their holders and waiters; this is the default")
    listing.set_defaults(lock=None)
    show = action("show", "show all holders and waiters of a lock")
    break_ = action("break", "revoke a lock from its holders, and wait until they confirm")
    break_.add_argument(
        "--force", action="store_true", help="break the lock immediately, even if a holder still relies on it"
    )
    for sub in (listing, show, break_):
        sub.add_argument("--json", action="store_true", help="print JSON")

    run = action("run", "run a command while holding a lock, and stop the command if the lock is lost", attaches=False)
    run.set_defaults(module="coordlib.cli.run")
    run.usage = "coordlib locks run [OPTIONS] NAME -- COMMAND [ARGUMENT ...]"
    run.epilog = (
        "The command receives the fencing token in COORDLIB_LOCK_TOKEN. The exit status is that of the "
        "command, or 0 if it was skipped, 123 if the lock was lost, 124 after --timeout, 125 after any "
        f"other coordlib error, and 126 or 127 if the command could not be started. {_ENVIRONMENT}"
    )
    for sub in (show, break_, run):
        sub.add_argument("lock", metavar="NAME", help="the name of the lock")
    run.add_argument(
        "--timeout", dest="wait", metavar="SECONDS", type=float, help="how long to wait for the lock; default: no limit"
    )
    run.add_argument(
        "--skip",
        action="store_true",
        help="if the lock is busy (after --timeout, if given), exit quietly with status 0",
    )
    run.add_argument(
        "--kill-after",
        metavar="SECONDS",
        type=float,
        default=5.0,
        help="the time between SIGTERM and SIGKILL when the lock is lost; default: 5",
    )
    _setting_arguments(run, "endpoints", "cluster", "secret_file", "request_timeout", "session_ttl")


def _members_arguments(parser: argparse.ArgumentParser) -> None:
    action = _actions(parser)
    listing = action("list", "list the members and any changes in progress")
    add = action("add", "add members, which become voters once they have caught up")
    add.add_argument("added", nargs="+", metavar="NAME=ENDPOINT")
    add.add_argument("--learner", action="store_true", help="keep them as non-voters until `promote`")
    add.add_argument("--remove", nargs="+", default=(), metavar="NAME", help="remove these members in the same step")
    remove = action("remove", "remove members, whether or not they are running")
    remove.add_argument("names", nargs="+", metavar="NAME")
    replace = action("replace", "abandon a member's disk, so that it can rejoin with an empty directory")
    replace.add_argument("member", metavar="NAME[=ENDPOINT]", help="include the endpoint if it changes")
    promote = action("promote", "make a learner a voter, or cancel a pending removal")
    promote.add_argument("member", metavar="NAME")
    changes = (add, remove, replace, promote, action("wait", "wait until all changes are complete"))
    for sub in changes:
        text = "how long to wait before exiting with code 1, which does not cancel the change; default: 60"
        sub.add_argument("--wait", metavar="SECONDS", type=float, default=60.0, help=text)
    for sub in (listing, *changes):
        sub.add_argument("--json", action="store_true", help="print the members as a JSON list")


def _operating_commands(command: Callable[..., argparse.ArgumentParser]) -> None:
    def add(name: str, text: str) -> argparse.ArgumentParser:
        sub = command(name, text, epilog=_ENVIRONMENT)
        sub.set_defaults(module="coordlib.cli.operating")
        return sub

    transfer = add("transfer", "transfer leadership to another member")
    transfer.add_argument("member", nargs="?", metavar="MEMBER", help="default: the most suitable member")
    _attach_arguments(transfer)
    backup = add("backup", "back up all data of a running cluster to a file")
    backup.add_argument("file", metavar="FILE", help="a file, a pipe, or - for standard output")
    _attach_arguments(backup)

    not_before = "time of the original cluster's newest id, if that may be ahead of this machine's clock"
    restore = add("restore", "create the first member of a new cluster from a backup")
    restore.add_argument("file", metavar="FILE", help="a file, a pipe, or - for standard input")
    _restore_arguments(restore, not_before)
    repair = add("repair", "after losing a majority, create a new cluster from a stopped survivor")
    repair.add_argument(
        "--majority-is-lost", action="store_true", help="perform the repair instead of only showing its consequences"
    )
    repair.add_argument("--not-before", metavar="TIME", help=not_before)
    move = add("move", "move a stopped cluster from its members' directories to etcd, or back")
    way = move.add_mutually_exclusive_group(required=True)
    way.add_argument("--to", metavar="etcd://...", help="run this on each member; it retires the directory permanently")
    way.add_argument(
        "--from", dest="source", metavar="etcd://...", help="run this on one member, with an empty directory"
    )
    move.add_argument("--not-before", metavar="TIME", help=not_before)
    for sub in (restore, repair, move):
        _setting_arguments(sub, "node", "data_dir")
        sub.add_argument(
            "--timeout",
            metavar="SECONDS",
            type=float,
            default=3.0,
            help="how long to wait for other members; default: 3",
        )


def _ids_arguments(parser: argparse.ArgumentParser) -> None:
    action = _actions(parser)
    inspect = action(
        "inspect", "show the time, worker and sequence of an id; with --name, also the node that generated it"
    )
    inspect.add_argument("id", metavar="ID")
    mint = action("mint", "generate and print ids")
    mint.add_argument("-n", dest="count", metavar="N", type=int, default=1, help="number of ids; default: 1")
    mint.add_argument(
        "--worker",
        metavar="N",
        type=int,
        help="deprecated: generate ids without a cluster, using a worker number that no other process uses",
    )
    for sub in (inspect, mint):
        sub.add_argument("--name", help="name of an id generator in the cluster")
        sub.add_argument(
            "--layout", choices=LAYOUTS, help="default: the generator's layout, or else the default layout"
        )
        sub.add_argument(
            "--form",
            choices=("decimal", "base32", "base62", "hex"),
            default="decimal",
            help="format of the ids; default: decimal",
        )
    skip = action("skip", "after restoring a backup, skip all ids that the original cluster may have generated")
    _restore_arguments(
        skip,
        "time of the original cluster's newest id, if that may be ahead of this cluster's clocks; in ms "
        "since 1970, or as printed by `coordlib ids inspect`",
    )


def _keys_arguments(parser: argparse.ArgumentParser) -> None:
    action = _actions(parser)
    action("new", "print a new secret for all members of a cluster to share", attaches=False)
    client = action("client", "print a client key, which replaces the secret but has fewer rights", attaches=False)
    client.epilog = _ENVIRONMENT
    client.add_argument("key_name", metavar="NAME", help="identifies the key in errors and logs")
    client.add_argument(
        "--read-only", action="store_true", help="allow the key to read and watch, but not to make changes"
    )
    client.add_argument(
        "--expires",
        metavar="WHEN",
        help="a duration like 90d, 12h or 30m, or a time like 2030-01-31T12:00Z; default: never",
    )
    _setting_arguments(client, "cluster", "secret_file")
    action("status", "show the ids of each member's secrets; exit code 1 if a process does not have yours")
    rotate = action("rotate", "add a new secret to --secret-file (or COORDLIB_SECRET_FILE), and print the next steps")
    rotate.add_argument("--finish", action="store_true", help="remove the old secret, if no process still needs it")
    rotate.add_argument("--ignore-clients", action="store_true", help="finish even if clients still use the old secret")


def _map_arguments(parser: argparse.ArgumentParser) -> None:
    action = _actions(parser)
    listing = action("ls", "list the maps, or the items of one map")
    listing.add_argument("map", metavar="MAP", nargs="?")
    listing.add_argument("--prefix", help="only names or keys that begin with this text")
    _list_arguments(listing)
    get = action("get", "print a value as JSON; exit code 1 if the key is missing")
    put = action("put", "store a value")
    remove = action("rm", "delete a key; exit code 1 if it is missing")
    for sub in (get, put, remove):
        sub.add_argument("map", metavar="MAP")
        sub.add_argument("key", metavar="KEY")
        sub.add_argument("--key-type", choices=("str", "int", "hex"), default="str", help="default: str")
    put.add_argument("value", metavar="VALUE", help="JSON, or - to read it from standard input")
    put.add_argument("--text", action="store_true", help="treat the value as plain text, not JSON")
    put.add_argument("--ttl", metavar="SECONDS", type=float, help="delete the key after this time")


def _stream_arguments(parser: argparse.ArgumentParser) -> None:
    action = _actions(parser)
    listing = action("ls", "list the streams")
    listing.add_argument("--prefix", help="only names that begin with this text")
    read = action("read", "print the events of a stream")
    append = action("append", "append one event, and print the new version of the stream")
    for sub in (read, append):
        sub.add_argument("stream", metavar="STREAM")
    read.add_argument("--after", metavar="VERSION", type=int, default=0, help="show only events after this version")
    read.add_argument("--backward", action="store_true", help="show the newest event first")
    for sub in (listing, read):
        _list_arguments(sub)
    append.add_argument("type", metavar="TYPE")
    append.add_argument("data", metavar="DATA", help="a JSON object, or - to read it from standard input")
    append.add_argument("--expected", metavar="VERSION", type=int, help="append only if the stream is at this version")
    follow = action("follow", "print the new events of all streams as JSON lines, until Ctrl-C")
    follow.add_argument(
        "--after", metavar="POSITION", type=int, help="start after this position; 0 starts at the oldest event"
    )
    follow.add_argument("--category", help="follow only this category; 'order' matches streams like order-17")


def _list_arguments(parser: argparse.ArgumentParser) -> None:
    def count(text: str) -> int:
        if not 1 <= int(text) < 1 << 62:
            raise argparse.ArgumentTypeError("must be a positive number")
        return int(text)

    parser.add_argument(
        "-n", dest="count", metavar="N", type=count, default=100, help="maximum number of rows; default: 100"
    )
    parser.add_argument("--json", action="store_true", help="print a JSON list")


def _tx_arguments(parser: argparse.ArgumentParser) -> None:
    action = _actions(parser)
    listing = action("list", "list the most recently decided transactions")
    listing.add_argument(
        "-n", dest="count", metavar="N", type=int, default=50, help="maximum number of rows; default: 50"
    )
    listing.add_argument("--pending", action="store_true", help="only transactions with unfinished branches")
    show = action("show", "show one transaction, and the statements that would finish its branches")
    doubt = action("in-doubt", "list unfinished and manually finished branches; exit code 1 if any need attention")
    for sub in (listing, show, doubt):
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
    _restore_arguments(
        skip,
        "time at which the original cluster stopped, by its own clocks, if that may be ahead of this "
        "cluster's clocks; in ms since 1970, or like 2026-01-31T23:59:59Z",
    )
    for sub in (resolve, forget):
        sub.add_argument("--branch", metavar="HEX", help="default: all affected branches")
    for sub in (show, resolve, forget):
        sub.add_argument("transaction", metavar="ID", help="32 hexadecimal digits, or a name from pg_prepared_xacts")


def _restore_arguments(parser: argparse.ArgumentParser, not_before: str) -> None:
    parser.add_argument(
        "--original-is-stopped",
        action="store_true",
        help="confirm that all members and applications of the original cluster have stopped",
    )
    parser.add_argument("--not-before", metavar="TIME", help=not_before)


def _setting_arguments(parser: argparse.ArgumentParser, *names: str) -> None:
    """Add `--config` and an option for each setting in `names` to `parser`. `cli.settings` converts the values."""
    parser.add_argument("--config", metavar="FILE", help="read settings from this TOML file, such as a member's")
    for name in names:
        kind, _, text, default = SETTINGS[name]
        if kind is FLAG:
            parser.add_argument(option_of(name), action="store_const", const="1", help=text)
        else:
            text = text if default is None else f"{text}; default: {default}"
            parser.add_argument(option_of(name), metavar=kind.form, help=text)


def _attach_arguments(parser: argparse.ArgumentParser) -> None:
    _setting_arguments(parser, "endpoints", "cluster", "secret_file")
    parser.add_argument("--timeout", metavar="SECONDS", type=float, default=3.0, help="default: 3")
