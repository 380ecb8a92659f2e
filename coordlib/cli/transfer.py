"""The command `coordlib transfer`, which transfers leadership to another member."""

from __future__ import annotations

import argparse

from coordlib.api.admin.admin import Admin
from coordlib.cli.client import Client
from coordlib.cli.files import reporting_file_errors
from coordlib.cli.options import ENVIRONMENT_HELP, add_connection_options
from coordlib.cli.output import show

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = ENVIRONMENT_HELP
    parser.add_argument("member", nargs="?", metavar="MEMBER", help="default: the most suitable member")
    add_connection_options(parser)


@reporting_file_errors()
def run(arguments: argparse.Namespace) -> int:
    with Client(arguments) as client:
        show(f"{Admin(client.node).transfer_leadership(arguments.member)} leads")
    return 0
