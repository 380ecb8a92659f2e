"""`coordlib locks`: list, show or break locks. The action `coordlib locks run` is implemented in `locks_run`."""

from __future__ import annotations

import argparse
import json
import re
import shlex

from coordlib.api.locks.lock import Lock
from coordlib.api.locks.spec import lock_spec
from coordlib.api.routing import shard_for
from coordlib.cli import locks_run
from coordlib.cli.client import Client
from coordlib.cli.options import ENVIRONMENT_HELP, add_actions
from coordlib.cli.output import format_records, show
from coordlib.monitoring.lock_listing import LockSummary
from coordlib.system import fork

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = ENVIRONMENT_HELP
    action = add_actions(parser)
    listing = action("list", "list the locks with their holders and waiters, the most contended first")
    listing.add_argument("--prefix", default="", help="only names that begin with this text")
    showing = action("show", "show all holders and waiters of a lock")
    break_ = action("break", "revoke a lock from its holders, and wait until they confirm")
    break_.add_argument(
        "--force", action="store_true", help="break the lock immediately, even if a holder still relies on it"
    )
    for sub in (listing, showing, break_):
        sub.add_argument("--json", action="store_true", help="print JSON")

    for sub in (showing, break_):
        sub.add_argument("lock", metavar="NAME", help="the name of the lock")
    running = action(
        "run", "run a command while holding a lock, and stop the command if the lock is lost", connection_options=False
    )
    locks_run.add_arguments(running)


def run(arguments: argparse.Namespace) -> int:
    """Run any action except "run", for which the parser calls `locks_run.run` instead."""
    actions = {"list": _list, "show": _show, "break": _break}
    with Client(arguments) as client:
        actions[arguments.action](arguments, client)
    return 0


def _list(arguments: argparse.Namespace, client: Client) -> None:
    rows = [
        {
            "lock": lock.name,
            "holder": lock.owner,
            "state": lock.state,
            "token": lock.token,
            "waiters": lock.waiters,
            "held_seconds": lock.held_seconds,
        }
        for lock in _held_locks(client, arguments.prefix)
    ]
    if arguments.json:
        show(json.dumps(rows))
    elif rows:
        show(*format_records(rows))
    else:
        show("no lock is held")


def _held_locks(client: Client, prefix: str) -> list[LockSummary]:
    with fork.importing:  # only now, because `locks run` shares this module and does not need it
        from coordlib.api.admin.admin import Admin

    return Admin(client.node).locks(prefix)


def _show(arguments: argparse.Namespace, client: Client) -> None:
    name = arguments.lock
    rows = [contender._asdict() for contender in _lock(client, name).contenders()]
    if arguments.json:
        show(json.dumps(rows))
    elif rows:
        show(*format_records(rows))
    else:
        show(_not_held(client, name))


def _break(arguments: argparse.Namespace, client: Client) -> None:
    name = arguments.lock
    was_held = _lock(client, name).break_(force=arguments.force)
    text = f"lock {name!r} was taken from its holders" if was_held else _not_held(client, name)
    if arguments.json:
        show(json.dumps({"lock": name, "was_held": was_held}))
    else:
        show(text)


def _not_held(client: Client, name: str) -> str:
    """
    Return the message for a lock that is not held, with a hint if an election or a lease has the same name.

    The user may have meant one of those. An election uses a lock whose name has a prefix, and a lease is a key in the
    map "coordlib.lease", so neither is found as the lock `name`.
    """
    with fork.importing:  # as in `_held_locks`
        from coordlib.api.recipes.leases import Lease

    text = f"lock {name!r} is not held"
    election = f"coordlib.election.{name}"
    if any(lock.name == election for lock in _held_locks(client, "")):
        text += f". To depose the leader of the election {name!r}, break {election!r}"
    if Lease(client.node, name).remaining() is not None:
        command = f"coordlib maps delete coordlib.lease {shlex.quote(name)}"
        text += f". A lease with this name is held: `{command}` releases it"
    return text


def _lock(client: Client, name: str) -> Lock:
    """
    Return the lock `name`, which may be the internal lock of an election or a projection.

    Such a lock is on the shard of its object. For example, the shard of "coordlib.election.cron" is chosen by "cron".
    """
    object_name = re.sub(r"^coordlib\.(election|projection)\.", "", name)
    shard = shard_for(client.node, object_name)
    return Lock(lock_spec(shard, name))
