"""`coordlib members`: list, add, remove, replace and promote members."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict

from coordlib.api.admin.members import Members
from coordlib.cli.client import Client, format_table
from coordlib.cli.output import show, show_error
from coordlib.errors import CommitTimeout, UsageError

__all__ = ["run"]


def run(arguments: argparse.Namespace) -> int:
    """
    Apply the requested membership change, then print the members.

    Return 1 if the change does not complete in time.
    """
    code = 0
    with Client(arguments) as client:
        try:
            _change(client.cluster.admin.members, arguments)
        except CommitTimeout as error:
            show_error(f"coordlib members: {error}")
            code = 1
        members = client.cluster.admin.members.list()
    if arguments.json:
        show(json.dumps([asdict(member) for member in members]))
        return code
    rows = [(m.name, m.state, "yes" if m.is_up else "no", m.endpoint) for m in members]
    show(*format_table([("member", "state", "answers", "endpoint"), *rows]))
    for member in members:
        if member.state == "joining" and not member.is_up:
            show(f"Start {member.name} at {member.endpoint}. A new member needs an empty data_dir.")
    return code


def _change(members: Members, arguments: argparse.Namespace) -> None:
    if arguments.action == "add":
        added = {name: endpoint for name, _, endpoint in (text.partition("=") for text in arguments.added)}
        if len(added) < len(arguments.added) or not all(added.values()):
            raise UsageError("name each new member once, as NAME=ENDPOINT: n4=tcp://10.0.0.4:7400")
        members.change(add=added, remove=arguments.remove, learner=arguments.learner, timeout=arguments.wait)
    elif arguments.action == "remove":
        members.change(remove=arguments.names, timeout=arguments.wait)
    elif arguments.action == "replace":
        name, equals, endpoint = arguments.member.partition("=")
        members.replace(name, endpoint=endpoint if equals else None, timeout=arguments.wait)
    elif arguments.action == "promote":
        members.promote(arguments.member, timeout=arguments.wait)
    elif arguments.action == "wait":
        members.wait(timeout=arguments.wait)
