"""
The table of all settings, and the code that reads them from arguments, a TOML file and the environment.

Of these three sources, the first one that has a setting wins. Options of the command line count as arguments. This module
only converts values: the classes of `coordlib.config` check them. `local_dir` stands for all settings that name a cluster.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from coordlib import ownership
from coordlib.config import ClientSettings, Timing, check_secrets
from coordlib.errors import ConfigError
from coordlib.wire.keys import generate_secret


class SettingType(NamedTuple):
    """A type of value."""

    form: str
    """How it looks as text, for help and errors."""
    parse: Callable[[str], Any]
    """Converts the text of a variable, of an option, or of a string in TOML. Raises ValueError."""
    toml_types: tuple[type, ...] = ()
    """The other types that it may have in TOML."""


def _split(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def _parse_flag(text: str) -> bool:
    if text not in ("0", "1", "true", "false"):
        raise ValueError(f"got {text!r}")
    return text in ("1", "true")


def _parse_members(text: str) -> dict[str, str]:
    members: dict[str, str] = {}
    for item in _split(text):
        name, equals, endpoint = item.partition("=")
        if not equals or name in members:
            raise ValueError(f"{item!r} needs a name of its own")
        members[name] = endpoint
    return members


TEXT: Final = SettingType("TEXT", str)
PATH: Final = SettingType("PATH", str)
FLAG: Final = SettingType("1 or 0", _parse_flag, (bool,))
INTEGER: Final = SettingType("INTEGER", int, (int,))
NUMBER: Final = SettingType("NUMBER", float, (int, float))
RANGE: Final = SettingType("LOW,HIGH", lambda text: tuple(map(float, _split(text))), (list,))
TEXTS: Final = SettingType("TEXT,...", _split, (list,))
MEMBERS: Final = SettingType("NAME=ENDPOINT,...", _parse_members, (dict,))

MEMBER: Final = frozenset({"member"})
CLIENT: Final = frozenset({"client"})
BOTH: Final = MEMBER | CLIENT


class Setting(NamedTuple):
    """A row of the table. Its name is also the argument and the key in TOML: see `option_of` and `variable_of`."""

    kind: SettingType
    roles: frozenset[str]
    """Whether members, clients or both obey it."""
    help: str | None
    """None: it is no option, because other users of the machine can read the command line."""
    default: object = None
    """None: it has none, or not the same one everywhere."""


SETTINGS: Final = {
    "cluster": Setting(TEXT, BOTH, "name of the cluster"),
    "node": Setting(TEXT, MEMBER, "name of this member"),
    "members": Setting(MEMBERS, BOTH, "all members, including this one"),
    "endpoints": Setting(TEXTS, CLIENT, "some members, for example tcp://10.0.0.1:7400"),
    "log": Setting(TEXT, BOTH, "keep the log in etcd, not in a directory: etcd://HOST:PORT,..."),
    "secret": Setting(TEXTS, BOTH, None),
    "secret_file": Setting(PATH, BOTH, "a file with the secret, or several, newest first"),
    "data_dir": Setting(PATH, MEMBER, "the directory of this member; no other node uses it"),
    "local_dir": Setting(PATH, BOTH, "for development and tests: a whole cluster in this directory"),
    "bind": Setting(TEXT, MEMBER, "listen here instead of at this member's endpoint"),
    "transport": Setting(TEXT, BOTH, "name of the transport", "zmq"),
    "isolation": Setting(TEXT, MEMBER, "run the member in a 'process' of its own, or on a 'thread'"),
    "shards": Setting(INTEGER, MEMBER, "the same on all members, for ever", 1),
    "bootstrap": Setting(FLAG, MEMBER, "form a new cluster with a quorum of members"),
    "reads": Setting(TEXT, MEMBER, "confirm linearizable reads by 'lease' or by 'quorum'", "lease"),
    "priority": Setting(INTEGER, MEMBER, "0 to 100; the healthy member with the highest one leads", 1),
    "heartbeat": Setting(NUMBER, BOTH, "seconds between the leader's heartbeats", 0.05),
    "election_timeout": Setting(RANGE, BOTH, "seconds without a leader until an election", (0.3, 0.6)),
    "session_ttl": Setting(NUMBER, BOTH, "seconds until the locks of a lost process are free", 10.0),
    "drift_bound": Setting(NUMBER, BOTH, "the rates of clocks differ by less than this fraction", 0.01),
    "request_timeout": Setting(NUMBER, BOTH, "seconds that a call waits for the cluster", 10.0),
    "start_timeout": Setting(NUMBER, BOTH, "seconds that the start waits for a leader; default: one day"),
}

# A source that has one setting of such a group hides the whole group in the weaker sources.
_SECRET: Final = ("secret", "secret_file")
_ADDRESSES: Final = ("endpoints", "members", "log")

NOT_WITH_LOCAL_DIR: Final = ("cluster", "node", "data_dir", "bind", *_SECRET, *_ADDRESSES)

_TIMES: Final = (
    "heartbeat",
    "election_timeout",
    "session_ttl",
    "drift_bound",
    "request_timeout",
    "start_timeout",
)
_CLIENT_DEFAULTS: Final = {name: row.default for name, row in SETTINGS.items()} | {"start_timeout": 10.0}
_SERVICE_LINK: Final = re.compile(
    r"COORDLIB(_.+)?_(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)\Z"
)

FilePath = str | os.PathLike[str]


def option_of(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def variable_of(name: str) -> str:
    return f"COORDLIB_{name.upper()}"


def load_member(
    arguments: Mapping[str, object],
    path: FilePath | None = None,
    environment: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """
    Return the keyword arguments of `Cluster`. An argument that is None counts as not given.

    Raises:
        ConfigError: A setting is missing, unknown or malformed, or a file cannot be read.
    """
    values = _load(MEMBER, [_SECRET], arguments, path, environment)
    _require(values, ["cluster"] if "log" in values else ["cluster", "node", "members"])
    values["name"] = values.pop("cluster")
    return values


def load_client(arguments: Mapping[str, object], path: FilePath | None = None) -> dict[str, Any]:
    """Like `load_member`, but return the values for `make_client_settings`."""
    values = _load(CLIENT, [_SECRET, _ADDRESSES], arguments, path, None)
    _require(values, ["cluster"] if values.keys() & _ADDRESSES else ["cluster", "endpoints"])
    return values


def load_secret(arguments: Mapping[str, object], path: FilePath | None = None) -> dict[str, Any]:
    """Like `load_client`, but for a command that needs only the name of the cluster and its secret."""
    values = _load(CLIENT, [_SECRET], arguments, path, None)
    _require(values, ["cluster"])
    return values


def make_client_settings(given: Mapping[str, Any], name: str) -> ClientSettings:
    """
    Add the defaults to the result of `load_client`, and check all values.

    Raises:
        ConfigError: A setting is wrong or contradicts another.
    """
    values: dict[str, Any] = {**_CLIENT_DEFAULTS, **given}
    endpoints = given.get("endpoints", given.get("members", {}).values())
    if not endpoints and "log" in given:
        raise ConfigError(
            "a client does not look for members in etcd, so COORDLIB_LOG is not enough. Give the members a fixed port "
            "with `bind`, and set COORDLIB_ENDPOINTS=tcp://HOST:PORT here"
        )
    return ClientSettings(
        cluster=values["cluster"],
        endpoints=tuple(_split(endpoints) if isinstance(endpoints, str) else endpoints),
        secrets=check_secrets(values["secret"]),
        transport=values["transport"],
        name=name,
        timing=timing_of(values),
    )


def timing_of(values: Mapping[str, Any]) -> Timing:
    return Timing.from_seconds(**{name: values[name] for name in _TIMES})


def convert(name: str, value: object, where: str) -> Any:
    """
    Return the value of a setting that was given as text or in TOML.

    Raises:
        ConfigError: It is malformed. The message begins with `where`.
    """
    kind = SETTINGS[name].kind
    if type(value) in kind.toml_types:
        return value
    if not isinstance(value, str):
        raise ConfigError(f"{where} cannot be of type {type(value).__name__}")
    try:
        return kind.parse(value)
    except ValueError as exc:
        raise ConfigError(f"{where} must look like {kind.form}: {exc}") from None


def _load(
    role: frozenset[str],
    groups: Iterable[tuple[str, ...]],
    arguments: Mapping[str, object],
    path: FilePath | None,
    environment: Mapping[str, str] | None,
) -> dict[str, Any]:
    """Merge the sources, and replace `local_dir` and `secret_file` by what they stand for."""
    names = [name for name, setting in SETTINGS.items() if role <= setting.roles]
    values = _read_environment(os.environ if environment is None else environment, names)
    in_file = {} if path is None else _read_file(os.fspath(path), names)
    given = {name: arguments[name] for name in names if arguments.get(name) is not None}
    for stronger in (in_file, given):
        hidden = {name for group in groups if stronger.keys() & group for name in group}
        values = {name: value for name, value in values.items() if name not in hidden} | stronger
    if "local_dir" in values:
        # A stray `local_dir` in production would give each host its own locks.
        # So it is refused beside the settings of a real cluster.
        if others := [name for name in NOT_WITH_LOCAL_DIR if name in values]:
            raise ConfigError(
                f"local_dir (COORDLIB_LOCAL_DIR) makes a cluster for development, but these settings name another one: "
                f"{', '.join(others)}. Remove either them or local_dir"
            )
        values |= _local_cluster(os.path.abspath(values.pop("local_dir")))
    if "secret_file" in values:
        if "secret" in values:
            raise ConfigError("give secret or secret_file, not both")
        values["secret"] = _read_secrets(values.pop("secret_file"))
    return values


def _local_cluster(directory: str) -> dict[str, Any]:
    """The settings of a cluster with one member and no port. The first process makes its directory and its secret."""
    import tempfile  # only for development

    secret_file = f"{directory}/secret"
    try:
        if not os.path.exists(secret_file):
            ownership.check_directory(directory)
            os.makedirs(directory, 0o700, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=directory, buffering=0) as draft, suppress(FileExistsError):
                draft.write(generate_secret(os.urandom).encode())
                os.link(draft.name, secret_file)  # atomic, so all processes read the same
        if not ownership.is_root():  # root may visit the cluster of any user
            ownership.check_not_planted(secret_file)
    except OSError as exc:
        advice = ownership.chown_advice(exc, directory)
        raise ConfigError(f"cannot write to local_dir {directory}: {exc.strerror or exc}{advice}") from exc
    return {
        "cluster": "local",
        "node": "local",
        "members": {"local": f"ipc://{directory}/endpoint"},
        "secret_file": secret_file,
        "data_dir": f"{directory}/data",
    }


def _require(values: Mapping[str, object], names: Iterable[str]) -> None:
    if missing := [name for name in names if name not in values]:
        raise ConfigError(
            f"missing settings: {', '.join(missing)}. Set {', '.join(map(variable_of, missing))}, or give them as "
            f"arguments, in the file of settings, or as the options {', '.join(map(option_of, missing))}. "
            "For development, COORDLIB_LOCAL_DIR=.coordlib is enough; for tests, pytest --coordlib-local"
        )


def _read_environment(environment: Mapping[str, str], names: Container[str]) -> dict[str, Any]:
    """Read these settings. An empty variable counts as not set."""
    # `Cluster.asgi` reads the first of these, and `coordlib locks run` sets the second.
    known = ["http_token", "lock_token", *SETTINGS]
    found = {}
    for variable, text in environment.items():
        if variable.startswith("COORDLIB_") and text != "" and not _is_service_link(variable, text):
            name = variable.removeprefix("COORDLIB_").lower()
            if name not in known:
                hint = _did_you_mean(name, known, variable_of)
                raise ConfigError(f"unknown environment variable {variable}: {hint}")
            if name in names:
                found[name] = convert(name, text, variable)
    return found


def _is_service_link(variable: str, value: str) -> bool:
    """
    Whether Kubernetes has set this variable, for a Service with a name like "coordlib" or "coordlib-demo".

    Every container gets such variables, for example COORDLIB_PORT=tcp://10.96.0.12:7400.
    """
    is_port = variable.endswith("_PORT") and re.match("(tcp|udp|sctp)://", value) is not None
    return is_port or _SERVICE_LINK.match(variable) is not None


def _read_file(path: str, names: Container[str]) -> dict[str, Any]:
    """Read these settings. Paths are relative to the file."""
    import tomllib  # only for settings in a file

    try:
        with open(path, "rb") as file:
            table = tomllib.load(file)
    except OSError as exc:
        raise ConfigError(f"cannot read {path}: {exc.strerror or exc}") from exc
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as exc:
        raise ConfigError(f"{path} is not valid TOML: {exc}") from exc
    found = {}
    for name, value in table.items():
        if name not in SETTINGS:
            raise ConfigError(f"{path}: unknown key {name!r}: {_did_you_mean(name, SETTINGS, str)}")
        if name in names:
            found[name] = convert(name, value, f"{path}: {name}")
            if SETTINGS[name].kind is PATH:
                found[name] = os.path.join(os.path.dirname(os.path.abspath(path)), value)
    return found


def _read_secrets(path: str) -> list[str]:
    try:
        with open(path, encoding="utf-8") as file:
            return [line.strip() for line in file if line.strip() and not line.startswith("#")]
    except (OSError, UnicodeDecodeError) as exc:
        advice = ownership.chown_advice(exc, path) if isinstance(exc, OSError) else ""
        raise ConfigError(f"cannot read secret_file {path}: {exc}{advice}") from exc


def _did_you_mean(unknown: str, known: Iterable[str], form: Callable[[str], str]) -> str:
    """The known names for people, or only the one that is nearly the same as `unknown`."""
    import difflib  # only for an error

    similar = difflib.get_close_matches(unknown, known, 1, 0.7)
    return (
        f"did you mean {form(similar[0])}?" if similar else f"known are {', '.join(map(form, sorted(known)))}"
    )
