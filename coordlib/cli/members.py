"""
`coordlib members`: list, add, remove, replace and promote members.

Replacing a member tells the cluster to accept it again with an empty disk. Every action ends by printing the members.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from dataclasses import asdict

from coordlib.api.admin.member_lists import MemberInfo
from coordlib.api.admin.members import Members
from coordlib.cli.client import Client
from coordlib.cli.options import add_actions, duration
from coordlib.cli.output import format_table, show, show_error
from coordlib.config.model import host_of, is_loopback
from coordlib.errors import CommitTimeout, UsageError

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    listing = action("list", "list the members and any changes in progress")
    add = action("add", "add members, which become voters once they have caught up")
    add.add_argument("added", nargs="+", metavar="NAME=ENDPOINT")
    add.add_argument("--learner", action="store_true", help="keep them as non-voters until `promote`")
    add.add_argument("--remove", nargs="+", default=(), metavar="NAME", help="remove these members in the same step")
    remove = action("remove", "remove members, whether or not they are running")
    remove.add_argument("names", nargs="+", metavar="NAME")
    replace = action("replace", "abandon a member's disk, so that it can rejoin with an empty directory")
    replace.add_argument(
        "member", metavar="NAME[=ENDPOINT]", help="include the endpoint if the new disk is in another machine"
    )
    promote = action("promote", "make a learner a voter, or cancel a pending removal")
    promote.add_argument("member", metavar="NAME")
    wait = action("wait", "wait until all changes are complete")
    changes = (add, remove, replace, promote, wait)
    for sub in changes:
        text = "how long to wait before exiting with code 1, which does not cancel the change; default: 60"
        sub.add_argument("--wait", metavar="SECONDS", type=duration, default=60.0, help=text)
    for sub in (listing, *changes):
        sub.add_argument("--json", action="store_true", help="print the members as a JSON list")


def run(arguments: argparse.Namespace) -> int:
    """
    Apply the requested membership change, then print the members.

    Return 1 if the change does not complete in time.
    """
    code = 0
    with Client(arguments) as client:
        try:
            _change(Members(client.node), arguments)
        except CommitTimeout as error:
            show_error(f"coordlib members: {error}")
            code = 1
        members = Members(client.node).list()
    if arguments.json:
        show(json.dumps([asdict(member) for member in members]))
        return code
    rows = [("member", "state", "answers", "endpoint")]
    for member in members:
        answers = "yes" if member.is_up else "no"
        rows.append((member.name, member.state, answers, member.endpoint))
    show(*format_table(rows))
    for line in _advice(members):
        show(line)
    return code


def _advice(members: list[MemberInfo]) -> Iterator[str]:
    """Yield what the operator must do before the new members can join."""
    # The members that have been added or replaced, but are not running yet.
    awaited = [member for member in members if member.state in ("joining", "replaced") and not member.is_up]
    for member in awaited:
        yield f"Start {member.name} at {member.endpoint}. A new member needs an empty data_dir."
    # A new member on another machine cannot reach an existing member that is listed with a loopback address.
    awaited_hosts = [host_of(member.endpoint) for member in awaited]
    if any(host and not is_loopback(host) for host in awaited_hosts):
        for member in members:
            if member.is_up and is_loopback(host_of(member.endpoint)):
                yield (
                    f"Other hosts cannot reach {member.name} at {member.endpoint}. "
                    "Restart it with the address of its machine in COORDLIB_MEMBERS."
                )


def _change(members: Members, arguments: argparse.Namespace) -> None:
    """Perform the action. There is nothing to do for "list"."""
    if arguments.action == "add":
        added = _parse_new_members(arguments.added)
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


def _parse_new_members(texts: list[str]) -> dict[str, str]:
    endpoints = {}
    for text in texts:
        name, _, endpoint = text.partition("=")
        if not endpoint or name in endpoints:
            raise UsageError("name each new member once, as NAME=ENDPOINT: n4=tcp://10.0.0.4:7400")
        endpoints[name] = endpoint
    return endpoints
