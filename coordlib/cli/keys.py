"""
`coordlib keys`: create a secret, derive client keys from it, and rotate it without downtime.

See docs/operate/maintenance.md. A rotation has two steps::

    [old] ──rotate──▶ [new, old] ──rotate --finish──▶ [new]

Each step changes a file, which the operator distributes to all processes before restarting them one host at a time. The
new secret is never sent through the cluster, where an attacker who has the old one could intercept it.

Invariant: any two processes share a secret. This holds as long as they are at most one step apart, so a step is refused
until every member reports exactly the secrets in the file, and every connected client uses the newest one.
"""

from __future__ import annotations

import argparse
import os
import re
import stat
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from coordlib import system
from coordlib.cli.client import format_table, local_member
from coordlib.cli.options import ENVIRONMENT_HELP, add_actions, add_setting_options
from coordlib.cli.output import show
from coordlib.cli.settings import client_settings
from coordlib.config.model import check_name, check_secrets
from coordlib.config.sources import load_secret
from coordlib.errors import ConfigError, UsageError
from coordlib.machine.commands import KeyRole
from coordlib.monitoring.health import Survey, by_shard
from coordlib.monitoring.observer import MonitoringClient
from coordlib.wire.keys import Claims, ClusterKeys, generate_secret

__all__ = ["add_arguments", "run"]

_UNITS: Final = {"d": "days", "h": "hours", "m": "minutes", "s": "seconds"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    action("new", "print a new secret for all members of a cluster to share", attaches=False)
    client = action("client", "print a client key, which replaces the secret but has fewer rights", attaches=False)
    client.epilog = ENVIRONMENT_HELP
    client.add_argument("key_name", metavar="NAME", help="identifies the key in errors and logs")
    client.add_argument(
        "--read-only", action="store_true", help="allow the key to read and watch, but not to make changes"
    )
    client.add_argument(
        "--expires",
        metavar="WHEN",
        help="a duration like 90d, 12h or 30m, or a time like 2030-01-31T12:00Z; default: never",
    )
    add_setting_options(client, "cluster", "secret_file")
    action("status", "show the ids of each member's secrets; exit code 1 if a process does not have yours")
    rotate = action("rotate", "add a new secret to --secret-file (or COORDLIB_SECRET_FILE), and print the next steps")
    rotate.add_argument("--finish", action="store_true", help="remove the old secret, if no process still needs it")
    rotate.add_argument("--ignore-clients", action="store_true", help="finish even if clients still use the old secret")


def run(arguments: argparse.Namespace) -> int:
    """
    Run `coordlib keys`.

    Return exit code 1 if a member or client does not have the current secrets yet, and 0 otherwise.
    """
    if arguments.action == "new":
        show(generate_secret(os.urandom))
        return 0
    if arguments.action == "client":
        show(_client_key(arguments))
        return 0
    is_rotating = arguments.action == "rotate"
    if is_rotating:
        arguments.secret_file = arguments.secret_file or os.environ.get("COORDLIB_SECRET_FILE")
        if not arguments.secret_file:
            raise ConfigError("this command changes the file that holds the current secret: give --secret-file FILE")
    settings = client_settings(arguments, f"keys-{os.getpid()}")
    keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster, is_client=not is_rotating)
    ids = [id.hex() for id in keys.epoch_ids]
    with local_member(arguments), MonitoringClient(settings) as observer:
        surveys = observer.surveys()
    obstacles = by_shard([_member_obstacles(survey, ids) for survey in surveys])
    if not (is_rotating and arguments.ignore_clients):
        obstacles += by_shard([_client_obstacles(survey) for survey in surveys])
    if obstacles or not is_rotating:
        rows = sorted(
            {(name, " ".join(_reported(survey, name, "ids")) or "-") for survey in surveys for name in survey.endpoints}
        )
        show(*format_table([("member", "ids of its secrets"), *rows, ("(yours)", " ".join(ids))]), "")
    if obstacles:
        show("Nothing was changed:" if is_rotating else "Not done yet:", *(f"  - {text}" for text in obstacles))
        return 1
    if is_rotating:
        _rotate(arguments.secret_file, settings.secrets, is_finishing=arguments.finish)
    elif len(ids) > 1:
        show("All connected processes have the new secret. Next: `coordlib keys rotate --finish`.")
    else:
        show("All members accept only this secret.")
    return 0


def _client_key(arguments: argparse.Namespace) -> str:
    """Derive a client key from the newest secret. The cluster does not have to be running."""
    claims = Claims(
        check_name(arguments.key_name, "the name of a key"),
        KeyRole.READ_ONLY if arguments.read_only else KeyRole.CLIENT,
        0 if arguments.expires is None else _expiry_ms(arguments.expires),
    )
    values = load_secret(vars(arguments), arguments.config)
    cluster = check_name(values["cluster"], "cluster")
    keys = ClusterKeys.from_secrets(check_secrets(values.get("secret")), cluster, is_client=True)
    return keys.epochs[0].make_client_key(claims)


def _expiry_ms(text: str) -> int:
    now = datetime.now(UTC)
    try:
        if duration := re.fullmatch(r"(\d+)([dhms])", text):
            expiry = now + timedelta(**{_UNITS[duration[2]]: int(duration[1])})
        else:
            expiry = datetime.fromisoformat(text)
    except (ValueError, OverflowError):
        expiry = None
    if expiry is None or expiry.tzinfo is None:
        raise UsageError(
            "--expires must be a duration like 90d, 12h or 30m, or a time with a zone like 2030-01-31T12:00Z, "
            f"not {text!r}"
        )
    if expiry <= now:
        raise UsageError(f"--expires {text} is not in the future, so the key would never work")
    return round(expiry.timestamp() * 1000)


def _reported(survey: Survey, name: str, what: str) -> list[str]:
    return list(survey.statuses.get(name, {}).get("keys", {}).get(what, ()))


def _member_obstacles(survey: Survey, ids: list[str]) -> list[str]:
    # Without a leader, the list of members may be out of date.
    texts = [] if survey.leader else ["the cluster has no leader: see `coordlib status`"]
    for name in survey.endpoints:
        theirs = _reported(survey, name, "ids")
        if name in survey.silent:
            texts.append(f"member {name!r} does not answer: start it, or remove it from the cluster")
        elif not theirs:
            texts.append(f"member {name!r} does not report its secrets: see `coordlib status`")
        elif theirs[0] not in ids:
            texts.append(f"member {name!r} has a newer secret than you: continue with its secret file")
        elif theirs != ids:
            texts.append(
                f"member {name!r} has other secrets than you: give all hosts the newest file, and restart them"
            )
    return texts


def _client_obstacles(survey: Survey) -> list[str]:
    clients = {client for name in survey.statuses for client in _reported(survey, name, "old_clients")}
    return [
        f"client {name!r} uses the old secret: restart it with the newest file, or with a key derived from it"
        for name in sorted(clients)
    ]


def _rotate(path: str, secrets: Sequence[str], *, is_finishing: bool) -> None:
    if is_finishing and len(secrets) == 1:
        raise UsageError(f"{path} has only one secret, so there is nothing to finish")
    if not is_finishing and len(secrets) > 1:
        raise UsageError(f"{path} has a new secret already. Next: `coordlib keys rotate --finish`")
    try:
        _replace(Path(path).resolve(), secrets[:1] if is_finishing else [generate_secret(os.urandom), *secrets])
    except OSError as error:
        raise ConfigError(f"cannot replace {path}: {error.strerror}. Use a copy in a directory of your own") from error
    last = (
        "`coordlib keys status`. The old secret works until then" if is_finishing else "`coordlib keys rotate --finish`"
    )
    show(
        f"{path} now has {'only the new secret' if is_finishing else 'a new secret and the old one'}. Next:",
        "  1. Copy it to all members and clients. Client keys must be derived from the new secret.",
        "  2. Restart them, one host at a time. After each host, wait until `coordlib status` shows no problem.",
        f"  3. Run {last}.",
    )


def _replace(path: Path, secrets: Sequence[str]) -> None:
    """Write `secrets` to the secret file atomically and durably, preserving its comments, owner and mode."""
    before = path.stat()
    comments = [line for line in path.read_text(encoding="utf-8").splitlines() if line.startswith("#")]
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".coordlib-") as private:
        with open(f"{private}/secret", "w", encoding="utf-8") as file:
            print(*comments, *secrets, sep="\n", file=file, flush=True)
            os.fchown(file.fileno(), before.st_uid, before.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode))
            system.sync(file.fileno())
        os.replace(file.name, path)
    system.sync_directory(str(path.parent))
