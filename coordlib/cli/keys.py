"""
`coordlib keys`: create a secret, derive client keys from it, and rotate it without downtime.

All members share the cluster's *secret*. A *client key* is derived from it, and lets a client connect with fewer
rights. The secret file lists one secret, or two during a rotation, with the newest first. A rotation has two steps (see
also docs/operate/maintenance.md)::

    [old] ──rotate──▶ [new, old] ──rotate --finish──▶ [new]

Each step changes a file, which the operator distributes to all processes before restarting them one host at a time. The
new secret is never sent through the cluster, where an attacker who has the old one could intercept it.

Invariant: any two processes share a secret. This holds as long as they are at most one step apart, so a step is refused
until every member reports exactly the secrets in the file, and every connected client uses the newest one. The
reasons for such a refusal are called *obstacles* here. They are found in *surveys*, one for each shard, which hold the
status of every member that answered. A status names secrets only by their ids, which do not reveal them.
"""

from __future__ import annotations

import argparse
import os
import stat
import tempfile
from collections.abc import Sequence
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path

from coordlib import system
from coordlib.cli.options import ENVIRONMENT_HELP, add_actions, add_setting_options
from coordlib.cli.output import format_table, show
from coordlib.cli.settings import client_settings, local_member
from coordlib.config.durations import parse_with_units
from coordlib.config.model import ClientSettings, check_name, check_secrets
from coordlib.config.sources import load_secret, secret_in
from coordlib.errors import ConfigError, UsageError
from coordlib.machine.commands import KeyRole
from coordlib.monitoring.health import Survey, by_shard
from coordlib.monitoring.observer import MonitoringClient
from coordlib.wire.keys import Claims, ClusterKeys, generate_secret

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    action("new", "print a new secret for all members of a cluster to share", connection_options=False)
    client = action(
        "client", "print a client key, which replaces the secret but has fewer rights", connection_options=False
    )
    client.epilog = (
        "The key is derived from the newest secret. Each member checks the expiry against its own clock, about once a "
        "second. A member logs a refused operation as wire.permission-denied, at most once a minute for each key. A "
        f"read-only client has no session, and so does not count towards the limit on sessions. {ENVIRONMENT_HELP}"
    )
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
    if arguments.action == "status":
        return _run_status(arguments)
    return _run_rotate(arguments)


def _run_status(arguments: argparse.Namespace) -> int:
    settings = client_settings(arguments, f"keys-{os.getpid()}")
    our_ids = _secret_ids(settings, is_client=True)
    surveys = _take_surveys(arguments, settings)
    obstacles = _obstacles(surveys, our_ids, ignore_clients=False)
    _show_ids(surveys, our_ids)
    if obstacles:
        show("Not done yet:", *(f"  - {text}" for text in obstacles))
        return 1
    if len(our_ids) > 1:  # a rotation is in progress
        show("All connected processes have the new secret. Next: `coordlib keys rotate --finish`.")
    else:
        show("All members accept only this secret.")
    return 0


def _run_rotate(arguments: argparse.Namespace) -> int:
    arguments.secret_file = arguments.secret_file or os.environ.get("COORDLIB_SECRET_FILE")
    if not arguments.secret_file:
        raise ConfigError("this command changes the file that holds the current secret: give --secret-file FILE")
    settings = client_settings(arguments, f"keys-{os.getpid()}")
    our_ids = _secret_ids(settings, is_client=False)  # a client key is not enough to rotate the secret
    surveys = _take_surveys(arguments, settings)
    obstacles = _obstacles(surveys, our_ids, ignore_clients=arguments.ignore_clients)
    if obstacles:
        _show_ids(surveys, our_ids)
        show("Nothing was changed:", *(f"  - {text}" for text in obstacles))
        return 1
    if arguments.finish:
        _finish_rotation(arguments.secret_file, settings.secrets)
    else:
        _begin_rotation(arguments.secret_file, settings.secrets)
    return 0


def _client_key(arguments: argparse.Namespace) -> str:
    """Derive a client key from the newest secret. The cluster does not have to be running."""
    name = check_name(arguments.key_name, "the name of a key")
    role = KeyRole.READ_ONLY if arguments.read_only else KeyRole.CLIENT
    expiry_ms = 0 if arguments.expires is None else _expiry_ms(arguments.expires)  # 0 means never
    claims = Claims(name, role, expiry_ms)
    values = load_secret(vars(arguments), arguments.config)
    cluster = check_name(values["cluster"], "cluster")
    keys = ClusterKeys.from_secrets(check_secrets(values.get("secret")), cluster, is_client=True)
    return keys.epochs[0].make_client_key(claims)  # an epoch has the keys of one secret, and the newest comes first


def _expiry_ms(text: str) -> int:
    now = datetime.now(UTC)
    seconds = parse_with_units(text)  # a bare number is refused, because it is more likely to mean days than seconds
    try:
        expiry = datetime.fromisoformat(text) if seconds is None else now + timedelta(seconds=seconds)
    except ValueError, OverflowError:
        expiry = None
    if expiry is None or expiry.tzinfo is None:
        raise UsageError(
            "--expires must be a duration like 90d, 12h or 30m, or a time with a zone like 2030-01-31T12:00Z, "
            f"not {text!r}"
        )
    if expiry <= now:
        raise UsageError(f"--expires {text} is not in the future, so the key would never work")
    return round(expiry.timestamp() * 1000)


def _secret_ids(settings: ClientSettings, *, is_client: bool) -> list[str]:
    """
    Return the ids of the secrets in `settings`, newest first.

    If `is_client` is True, the settings may have client keys in place of secrets. Otherwise, those raise `ConfigError`.
    """
    keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster, is_client=is_client)
    return [epoch_id.hex() for epoch_id in keys.epoch_ids]


def _take_surveys(arguments: argparse.Namespace, settings: ClientSettings) -> list[Survey]:
    with local_member(arguments) or nullcontext(), MonitoringClient(settings) as observer:
        return observer.surveys()


def _reported(survey: Survey, name: str, field: str) -> list[str]:
    """Return a list from the "keys" section of a member's status. It is empty if the member has not reported it."""
    return list(survey.statuses.get(name, {}).get("keys", {}).get(field, ()))


def _show_ids(surveys: list[Survey], our_ids: list[str]) -> None:
    rows = set()  # a member normally reports the same ids in every shard
    for survey in surveys:
        for name in survey.endpoints:
            their_ids = _reported(survey, name, "ids")
            rows.add((name, " ".join(their_ids) or "-"))
    table = format_table([("member", "ids of its secrets"), *sorted(rows), ("(yours)", " ".join(our_ids))])
    show(*table, "")


def _obstacles(surveys: list[Survey], our_ids: list[str], *, ignore_clients: bool) -> list[str]:
    """Return the reasons why the next step of a rotation would not be safe yet."""
    texts = by_shard([_member_obstacles(survey, our_ids) for survey in surveys])
    if not ignore_clients:
        texts += by_shard([_client_obstacles(survey) for survey in surveys])
    return texts


def _member_obstacles(survey: Survey, our_ids: list[str]) -> list[str]:
    # Without a leader, the list of members may be out of date.
    texts = [] if survey.leader else ["the cluster has no leader: see `coordlib status`"]
    for name in survey.endpoints:
        their_ids = _reported(survey, name, "ids")
        if name in survey.silent:
            texts.append(f"member {name!r} does not answer: start it, or remove it from the cluster")
        elif not their_ids:
            texts.append(f"member {name!r} does not report its secrets: see `coordlib status`")
        elif their_ids[0] not in our_ids:  # we do not have its newest secret
            texts.append(f"member {name!r} has a newer secret than you: continue with its secret file")
        elif their_ids != our_ids:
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


def _begin_rotation(path: str, secrets: Sequence[str]) -> None:
    if len(secrets) > 1:
        raise UsageError(f"{path} has a new secret already. Next: `coordlib keys rotate --finish`")
    _save_secrets(path, [generate_secret(os.urandom), *secrets])
    _show_next_steps(f"{path} now has a new secret and the old one", last_step="`coordlib keys rotate --finish`")


def _finish_rotation(path: str, secrets: Sequence[str]) -> None:
    if len(secrets) == 1:
        raise UsageError(f"{path} has only one secret, so there is nothing to finish")
    _save_secrets(path, secrets[:1])
    _show_next_steps(
        f"{path} now has only the new secret", last_step="`coordlib keys status`. The old secret works until then"
    )


def _show_next_steps(result: str, last_step: str) -> None:
    show(
        f"{result}. Next:",
        "  1. Copy it to all members and clients. Client keys must be derived from the new secret.",
        "  2. Restart them, one host at a time. After each host, wait until `coordlib status` shows no problem.",
        f"  3. Run {last_step}.",
    )


def _save_secrets(path: str, secrets: Sequence[str]) -> None:
    try:
        _replace_secret_file(Path(path).resolve(), secrets)
    except OSError as error:
        raise ConfigError(f"cannot replace {path}: {error.strerror}. Use a copy in a directory of your own") from error


def _replace_secret_file(path: Path, secrets: Sequence[str]) -> None:
    """Write `secrets` to the secret file atomically and durably, preserving its comments, owner and mode."""
    before = path.stat()
    lines = path.read_text(encoding="utf-8-sig").split("\n")
    comments = [line for line in lines if line.strip() and not secret_in(line)]
    old_lines = {secret_in(line): line for line in lines}  # a secret that stays keeps the comment after it
    secret_lines = [old_lines.get(secret, secret) for secret in secrets]
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".coordlib-") as private:
        with open(f"{private}/secret", "w", encoding="utf-8") as file:
            print(*comments, *secret_lines, sep="\n", file=file, flush=True)
            os.fchown(file.fileno(), before.st_uid, before.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode))
            system.sync(file.fileno())
        os.replace(file.name, path)
    system.sync_directory(str(path.parent))
