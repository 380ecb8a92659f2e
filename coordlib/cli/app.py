"""
The `coordlib` command, which parses the arguments and runs a subcommand.

Each subcommand has its own module, which defines `add_arguments` and `run`, and is imported only when it is needed.

The exit code is 0 on success or if the cluster is healthy, and 1 if a problem was found, such as a missing leader or a
failed check. It is 2 if the command could not run, with the reason on standard error, and 130 if it was interrupted.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import logging
import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Final, NoReturn

import coordlib
from coordlib.cli.output import show_error
from coordlib.credentials import redact
from coordlib.errors import CoordError

__all__ = ["main", "run_as_process"]

EXIT_ERROR: Final = 2
EXIT_INTERRUPTED: Final = 130

_SUMMARIES: Final = {
    "serve": "run a member without an application, until SIGTERM or SIGINT",
    "status": "show the status of the members, even if there is no leader",
    "locks": "list, show or break locks, or run a command while holding one",
    "members": "list, add, remove, replace or promote members",
    "ids": "inspect or generate ids, or skip ids after restoring a backup",
    "maps": "list, read and change replicated maps",
    "streams": "list, read and follow event streams, or append an event",
    "consumers": "list consumers with their lag, and deal with parked events",
    "tx": "list transactions, show unfinished ones, and record manual decisions",
    "keys": "create or change the secret of a cluster, and derive client keys",
    "transfer": "transfer leadership to another member",
    "backup": "back up all data of a running cluster to a file",
    "restore": "create the first member of a new cluster from a backup",
    "repair": "after losing a majority, create a new cluster from a stopped survivor",
    "move": "move a stopped cluster from its members' directories to etcd, or back",
    "doctor": "check this machine, the settings of a member, and its running cluster",
}
"""The summary of each command. The module of the same name implements it."""

_GROUPS: Final = {
    "common commands": ("status", "doctor", "serve", "keys"),
    "data": ("locks", "maps", "tx", "streams", "consumers", "ids"),
    "members": ("members", "transfer", "move"),
    "backup and recovery": ("backup", "restore", "repair"),
}
"""The commands, grouped as they appear in `--help`."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one subcommand and return its exit code. Errors are printed as one message, without a traceback."""
    if argv is None:
        argv = sys.argv[1:]
    return _run(list(argv), after_imports=lambda: None)


def run_as_process() -> int:
    """
    Run the command like `main`, in a process that does nothing else and exits afterwards.

    Imports create many objects and almost no garbage, so the collector is paused for them, and then told to ignore what
    they have created. That affects the whole process, which is why only the entry points may call this function.
    """

    def resume_collecting() -> None:
        gc.freeze()
        gc.enable()

    gc.disable()
    try:
        return _run(sys.argv[1:], after_imports=resume_collecting)
    finally:
        # A command imports more as it runs, and Python would search all of that for garbage when it exits.
        gc.freeze()


def _run(argv: list[str], after_imports: Callable[[], None]) -> int:
    """Run a subcommand and return its exit code. Call `after_imports` between importing its module and running it."""
    command = _command_of(argv)
    if command != "serve":
        # All other commands print their problems themselves. Without a handler, Python would print the log too.
        logging.getLogger("coordlib").addHandler(logging.NullHandler())
    try:
        arguments = _parse(argv)  # this imports the subcommand's module
        after_imports()
        code: int = arguments.run(arguments)
        sys.stdout.flush()
        return code
    except CoordError as error:
        message = error.args[0] if error.args else error
        show_error(f"coordlib {command}: {message}")
        return EXIT_ERROR
    except KeyboardInterrupt:
        show_error(f"coordlib {command}: interrupted")
        return EXIT_INTERRUPTED
    except BrokenPipeError:
        # The reader of our output (such as `head`) has exited. Stop Python from flushing to the pipe at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_ERROR


class _Parser(argparse.ArgumentParser):
    """A parser that lists its subcommands if none was given, and whose errors do not repeat credentials."""

    def error(self, message: str) -> NoReturn:
        # argparse only reports this case as text: "the following arguments are required: COMMAND".
        if message.endswith(("required: COMMAND", "required: ACTION")):
            self.exit(EXIT_ERROR, self.format_help())
        # A password or token has no recognisable form. Hide the value of an unknown option such as --password, which
        # argparse takes for the subcommand if it comes first.
        message = re.sub(r"(--[\w-]*(?:secret|key|password|token)[ =]).+?(?= --| \(choose|$)", r"\1***", message)
        message = re.sub(r"(invalid choice: )(?!'[a-z]+').*(?= \(choose)", r"\1***", message)
        super().error(redact(message))


def _command_of(argv: list[str]) -> str:
    """Return the first word in `argv` that names a subcommand, or "" if there is none."""
    return next((word for word in argv if word in _SUMMARIES), "")


def _parse(argv: list[str]) -> argparse.Namespace:
    """Parse the command line. `coordlib locks run` takes everything after "--" as the command to execute."""
    parser = _parser(only=_command_of(argv))
    match argv:
        case ["locks", "run", *rest] if "--" in rest:
            # Pass the command on unchanged. Some versions of argparse would remove a second "--" from it.
            end = argv.index("--")
            return parser.parse_args(argv[:end], argparse.Namespace(argv=argv[end + 1 :]))
    return parser.parse_args(argv)


def _parser(only: str | None = None) -> argparse.ArgumentParser:
    """Build the parser. If `only` is given, omit the arguments of all other commands, to avoid importing them."""
    parser = _Parser(
        prog="coordlib",
        usage="coordlib [-h] [--version] COMMAND ...",
        description="Inspect and operate a cluster. `coordlib COMMAND --help` explains a command.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"coordlib {coordlib.__version__}")
    commands = parser.add_subparsers(
        prog="coordlib", dest="command", required=True, metavar="COMMAND", help=argparse.SUPPRESS
    )
    for name, text in _SUMMARIES.items():
        command = commands.add_parser(name, description=text[0].upper() + text[1:] + ".")
        if only in (None, name):
            module = importlib.import_module(f"coordlib.cli.{name}")
            command.set_defaults(run=module.run)
            module.add_arguments(command)

    parser.epilog = _grouped_commands()
    return parser


def _grouped_commands() -> str:
    """Return the list of commands for `--help`. It is written by hand, because argparse cannot group commands."""
    sections = []
    for title, names in _GROUPS.items():
        lines = [f"  {name:<11}{_SUMMARIES[name]}" for name in names]
        sections.append("\n".join([f"{title}:", *lines]))
    return "\n\n".join(sections)
