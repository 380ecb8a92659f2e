"""
The table of all settings, and the code that reads them from arguments, a TOML file and the environment.

The sources take precedence in that order, and command-line options count as arguments. This module only converts
values, which the classes in `coordlib.config.model` then validate.

The cluster classes and the command line call `load_member` for a process that runs a member of the cluster. For a
process that only connects to members, they call `load_client` and then `make_client_settings`.

Two settings are shorthands, which are expanded after the sources have been merged. `secret_file` becomes `secret`, and
`local_dir` becomes all the settings of a single-member cluster for development.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple

from coordlib.config.model import CLIENT_MODE_ADVICE, ClientSettings, Timing, check_secrets
from coordlib.errors import ConfigError
from coordlib.system import fork, ownership
from coordlib.wire.keys import generate_secret

log = logging.getLogger("coordlib")


class SettingType(NamedTuple):
    """The type of a setting, which determines how its value is parsed and how it is shown in help texts."""

    form: str
    """The format of the value, as shown in help texts and error messages."""
    parse: Callable[[str], Any]
    """Parses the text of an environment variable, an option or a TOML string. Raises `ValueError` if it is invalid."""
    toml_types: tuple[type, ...] = ()
    """The TOML types that are accepted in addition to strings."""


def _split(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def _parse_flag(text: str) -> bool:
    if text not in ("0", "1", "true", "false"):
        raise ValueError(f"got {text!r}")
    return text in ("1", "true")


def _parse_mode(text: str) -> str:
    if text not in ("member", "client"):
        raise ValueError(f"got {text!r}")
    return text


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
MODE: Final = SettingType("member or client", _parse_mode)
INTEGER: Final = SettingType("INTEGER", int, (int,))
NUMBER: Final = SettingType("NUMBER", float, (int, float))
RANGE: Final = SettingType("LOW,HIGH", lambda text: tuple(map(float, _split(text))), (list,))
TEXTS: Final = SettingType("TEXT,...", _split, (list,))
MEMBERS: Final = SettingType("NAME=ENDPOINT,...", _parse_members, (dict,))

# The values of `Setting.roles`.
MEMBER: Final = frozenset({"member"})
CLIENT: Final = frozenset({"client"})
BOTH: Final = MEMBER | CLIENT


class Setting(NamedTuple):
    """
    The definition of one setting.

    Its key in `SETTINGS` is also its argument name and its TOML key. `option_of` and `variable_of` derive its other
    names.
    """

    kind: SettingType
    roles: frozenset[str]
    """The roles to which the setting applies: members, clients or both. Empty for `mode`, which selects the role."""
    help: str | None
    """The help text of the command-line option, or None if the setting has no option."""
    default: object = None
    """The default value, or None if there is none or it depends on the context."""


# The columns are the type, the roles, the help text and the default. See `Setting`.
SETTINGS: Final = {
    "mode": Setting(MODE, frozenset(), None),
    "cluster": Setting(TEXT, BOTH, "name of the cluster"),
    "node": Setting(TEXT, MEMBER, "name of this member"),
    "members": Setting(MEMBERS, BOTH, "all members, including this one"),
    "endpoints": Setting(TEXTS, CLIENT, "endpoints of one or more members, for example tcp://10.0.0.1:7400"),
    "log": Setting(TEXT, BOTH, "keep the log in etcd instead of a directory: etcd://HOST:PORT,..."),
    "etcd_events_limit": Setting(INTEGER, MEMBER, "bytes of events to allow with the log in etcd", 64 << 20),
    "secret": Setting(TEXTS, BOTH, None),
    "secret_file": Setting(PATH, BOTH, "a file with the secret, or with several secrets, newest first"),
    "data_dir": Setting(PATH, MEMBER, "this member's data directory, which no other node may use"),
    "local_dir": Setting(PATH, BOTH, "for development and tests: keep a whole cluster in this directory"),
    "bind": Setting(TEXT, MEMBER, "listen on this address instead of this member's endpoint"),
    "transport": Setting(TEXT, BOTH, "name of the transport", "zmq"),
    "isolation": Setting(TEXT, MEMBER, "run the member in its own 'process', or on a 'thread'"),
    "shards": Setting(INTEGER, MEMBER, "number of shards, which is permanent and the same on all members", 1),
    "bootstrap": Setting(FLAG, MEMBER, "form a new cluster without waiting for more than a quorum"),
    "reads": Setting(TEXT, MEMBER, "confirm linearizable reads by 'lease' or by 'quorum'", "lease"),
    "priority": Setting(INTEGER, MEMBER, "0 to 100; the healthy member with the highest priority leads", 1),
    "heartbeat": Setting(NUMBER, BOTH, "seconds between the leader's heartbeats", 0.05),
    "election_timeout": Setting(RANGE, BOTH, "seconds without a leader before an election", (0.3, 0.6)),
    "session_ttl": Setting(NUMBER, BOTH, "seconds until a lost process's locks are released", 10.0),
    "drift_bound": Setting(NUMBER, BOTH, "maximum difference between clock rates, as a fraction", 0.01),
    "request_timeout": Setting(NUMBER, BOTH, "seconds that a call waits for the cluster", 10.0),
    "start_timeout": Setting(NUMBER, BOTH, "seconds to wait for a leader at start-up; default: one day"),
    "transaction_timeout": Setting(NUMBER, BOTH, "default number of seconds until a transaction is aborted", 5.0),
}

# Each of these two groups lists alternative ways to say the same thing. If a source has any setting of a group, the
# whole group is ignored in sources with lower precedence. For example, --secret-file overrides COORDLIB_SECRET.
# `_ADDRESSES` is such a group only for a client, because a member can have both `members` and `log`.
_SECRET: Final = ("secret", "secret_file")
_ADDRESSES: Final = ("endpoints", "members", "log")

# The settings whose values `check_data_path` checks.
_DIRECTORIES: Final = ("data_dir", "local_dir")

# The settings that describe a real cluster, and therefore cannot be combined with `local_dir`.
NOT_WITH_LOCAL_DIR: Final = ("cluster", "node", "data_dir", "bind", *_SECRET, *_ADDRESSES)

# The arguments of `Timing.from_seconds`.
_TIMES: Final = (
    "heartbeat",
    "election_timeout",
    "session_ttl",
    "drift_bound",
    "request_timeout",
    "start_timeout",
    "transaction_timeout",
)
# `SETTINGS` has no default for `start_timeout`, because that differs between clients, members and commands.
_CLIENT_DEFAULTS: Final = {name: row.default for name, row in SETTINGS.items()} | {"start_timeout": 10.0}

# The variables that Kubernetes sets for a Service. See `_is_service_link`.
_SERVICE_LINK: Final = re.compile(
    r"COORDLIB(_.+)?_(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)\Z"
)

# Syntax that a shell would have expanded or removed, by its description in the error message. Quotes and ~ are also
# found in the middle of a path, as in /app/~/data, in case the application has put a directory in front.
_SHELL_SYNTAX: Final = {
    "literal quotes": re.compile(r"""^["']|"$|/(["']).*\1(/|$)"""),
    "an unexpanded ~": re.compile(r"^~|/~(/|$)"),
    "an unexpanded variable": re.compile(r"^\$"),
}

# The .gitignore of a `local_dir`. It lists coordlib's own files instead of `*`, in case the directory also contains
# files of the application.
_GITIGNORE: Final = "# Created by coordlib.\n/.gitignore\n/data/\n/endpoint*\n/secret\n"

FilePath = str | os.PathLike[str]


def option_of(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def variable_of(name: str) -> str:
    return f"COORDLIB_{name.upper()}"


def is_client_mode(path: FilePath | None = None, environment: Mapping[str, str] | None = None) -> bool:
    """Return True if `mode` is "client" in the TOML file `path`, or in the environment if the file does not set it."""
    values = _merge(["mode"], groups=[], arguments={}, path=path, environment=environment)
    return values.get("mode") == "client"


def load_member(
    arguments: Mapping[str, object], path: FilePath | None = None, environment: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """
    Return a member's settings as keyword arguments for `Cluster`.

    The settings come from `arguments`, the TOML file `path` and the environment, in that order of precedence. Arguments
    that are None are ignored.

    Raises:
        ConfigError: A setting is missing, unknown or malformed, or a file cannot be read.
    """
    values = _load(MEMBER, [_SECRET], arguments, path, environment)
    required = ["cluster"] if "log" in values else ["cluster", "node", "members"]
    _require(values, required)
    # Warn if the data directory is relative and came from the environment, which processes with different working
    # directories may share.
    variables = os.environ if environment is None else environment
    directory = variables.get(variable_of("data_dir"))
    if directory and directory == values.get("data_dir") and not os.path.isabs(directory):
        _warn_of_relative_directory(directory, os.path.abspath(directory))
    return values


@cache  # warn only once, although a command loads its settings several times
def _warn_of_relative_directory(directory: str, resolved: str) -> None:
    log.warning(
        "COORDLIB_DATA_DIR is the relative path %r, so the data is in %s. A process with another working directory "
        "would start without that data, and could repeat ids and fencing tokens. Set it to an absolute path",
        directory,
        resolved,
        extra={"event": "config.relative-data-dir"},
    )


def check_data_path(directory: FilePath, setting: str, base: str = "") -> None:
    """
    Refuse a directory that was written for a shell but has not passed through one, as with `docker run --env-file`.

    Args:
        setting: The name of the setting, for the error message.
        base: The directory against which a relative path is resolved, if that is not the working directory.

    Raises:
        ConfigError: The path has literal quotes, or an unexpanded `~` or variable.
    """
    text = os.fsdecode(directory)
    for mistake, pattern in _SHELL_SYNTAX.items():
        if pattern.search(text.strip()):
            used = os.path.join(base, text)
            elsewhere = "" if os.path.isabs(used) else ", or under the working directory of an earlier run"
            raise ConfigError(
                f"{setting} has {mistake}: {text}. Give a plain absolute path. Any data that was stored with this "
                f"setting is in {os.path.abspath(used)}{elsewhere}. Stop the processes that use it, and move it to the "
                "new path before you start them again"
            )


def load_client(
    arguments: Mapping[str, object], path: FilePath | None = None, environment: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Collect a client's settings from the arguments, a TOML file and the environment, for `make_client_settings`."""
    values = _load(CLIENT, [_SECRET, _ADDRESSES], arguments, path, environment)
    has_address = any(name in values for name in _ADDRESSES)
    required = ["cluster"] if has_address else ["cluster", "endpoints"]
    _require(values, required)
    return values


def load_secret(arguments: Mapping[str, object], path: FilePath | None = None) -> dict[str, Any]:
    """Collect settings as `load_client` does, for a command that needs only the cluster's name and secret."""
    values = _load(CLIENT, [_SECRET], arguments, path, environment=None)
    _require(values, ["cluster"])
    return values


def make_client_settings(given: Mapping[str, Any], name: str) -> ClientSettings:
    """
    Build `ClientSettings` from the result of `load_client`, filling in defaults and validating all values.

    Raises:
        ConfigError: A setting is invalid or conflicts with another setting.
    """
    values: dict[str, Any] = {**_CLIENT_DEFAULTS, **given}
    # Without `endpoints`, a client connects to the endpoints in `members`.
    endpoints = given.get("endpoints", given.get("members", {}).values())
    if not endpoints and "log" in given:
        raise ConfigError(
            "a client does not look for members in etcd, so COORDLIB_LOG is not enough. Give the members a fixed port "
            "with `bind`, and set COORDLIB_ENDPOINTS=tcp://HOST:PORT here"
        )
    if isinstance(endpoints, str):
        endpoints = _split(endpoints)
    return ClientSettings(
        cluster=values["cluster"],
        endpoints=tuple(endpoints),
        secrets=check_secrets(values["secret"]),
        transport=values["transport"],
        name=name,
        timing=timing_of(values),
    )


def timing_of(values: Mapping[str, Any]) -> Timing:
    """Build a `Timing` from the times in `values`, with a client's defaults for any that are missing."""
    return Timing.from_seconds(**{name: values.get(name, _CLIENT_DEFAULTS[name]) for name in _TIMES})


def local_timing(transaction_timeout: float | None) -> Timing:
    """Return the timing of `Cluster.local`, which ignores all variables except COORDLIB_TRANSACTION_TIMEOUT."""
    name = "transaction_timeout"
    values = dict(_CLIENT_DEFAULTS)
    if transaction_timeout is not None:
        values[name] = transaction_timeout
    elif text := os.environ.get(variable_of(name)):
        values[name] = convert(name, text, variable_of(name))
    return timing_of(values)


def convert(name: str, value: object, where: str) -> Any:
    """
    Convert `value`, which is either text or a TOML value, to the type of the setting `name`.

    Raises:
        ConfigError: The value is malformed. The message begins with `where`, which names the value's origin,
            such as an environment variable.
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


def _merge(
    names: list[str],
    groups: Iterable[tuple[str, ...]],
    arguments: Mapping[str, object],
    path: FilePath | None,
    environment: Mapping[str, str] | None,
) -> dict[str, Any]:
    """
    Merge the settings in `names` from the arguments, the file and the environment.

    A source that has one setting of a group in `groups` overrides all the settings of that group.
    """
    if environment is None:
        environment = os.environ
    values = _read_environment(environment, names)
    from_file = {} if path is None else _read_file(os.fspath(path), names)
    from_arguments = {name: arguments[name] for name in names if arguments.get(name) is not None}
    for source in (from_file, from_arguments):  # in order of increasing precedence
        for group in groups:
            if any(name in source for name in group):
                values = {name: value for name, value in values.items() if name not in group}
        values |= source
    return values


def _load(
    role: frozenset[str],
    groups: Iterable[tuple[str, ...]],
    arguments: Mapping[str, object],
    path: FilePath | None,
    environment: Mapping[str, str] | None,
) -> dict[str, Any]:
    """Merge the settings of `role` from all sources, then expand `local_dir` and `secret_file`."""
    names = [name for name, setting in SETTINGS.items() if role <= setting.roles]  # a test for a subset
    values = _merge(names, groups, arguments, path, environment)
    for name in values.keys() & _DIRECTORIES:
        check_data_path(values[name], f"{name} ({variable_of(name)})")
    if "local_dir" in values:
        # A stray `local_dir` in production would give each host its own locks, so it cannot be combined with the
        # settings of a real cluster.
        if others := [name for name in NOT_WITH_LOCAL_DIR if name in values]:
            raise ConfigError(
                "local_dir (COORDLIB_LOCAL_DIR) creates a cluster for development, but these settings "
                f"name another one: {', '.join(others)}. Remove either these settings or local_dir"
            )
        values |= _local_cluster(os.path.abspath(values.pop("local_dir")))
    if "secret_file" in values:
        if "secret" in values:
            raise ConfigError("give either secret (COORDLIB_SECRET) or secret_file (COORDLIB_SECRET_FILE), not both")
        values["secret"] = _read_secrets(values.pop("secret_file"))
    return values


def _local_cluster(directory: str) -> dict[str, Any]:
    """
    Return the settings of a single-member development cluster in `directory`.

    The directory and the cluster's secret are created if they do not exist, and are hidden from Git.
    """
    with fork.importing:
        import tempfile  # only for development

    secret_file = f"{directory}/secret"
    try:
        if not os.path.exists(secret_file):
            ownership.check_directory(directory)
            os.makedirs(directory, 0o700, exist_ok=True)
            with suppress(FileExistsError), open(f"{directory}/.gitignore", "x", encoding="utf-8") as file:
                file.write(_GITIGNORE)
            with tempfile.NamedTemporaryFile(dir=directory, buffering=0) as draft, suppress(FileExistsError):
                draft.write(generate_secret(os.urandom).encode())
                # The link appears with its full content, and fails if another process was first. All processes
                # therefore read the same secret.
                os.link(draft.name, secret_file)
        if not ownership.is_root():  # root may access any user's cluster
            ownership.check_not_planted(secret_file)  # in a place like /tmp, another user may have put it there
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
        advice = f"{CLIENT_MODE_ADVICE}. " if "node" in missing else ""
        raise ConfigError(
            f"missing settings: {', '.join(missing)}. Set {', '.join(map(variable_of, missing))}, or give them as "
            f"arguments, in the settings file, or as the options {', '.join(map(option_of, missing))}. "
            f"{advice}For development, COORDLIB_LOCAL_DIR=.coordlib is enough; for tests, pytest --coordlib-local"
        )


def _read_environment(environment: Mapping[str, str], names: Container[str]) -> dict[str, Any]:
    """Read the settings in `names` from COORDLIB_* variables. Empty variables are treated as unset."""
    # Two variables are not settings, but must not be rejected as misspelt ones. `Cluster.asgi` reads
    # COORDLIB_HTTP_TOKEN, and `coordlib locks run` sets COORDLIB_LOCK_TOKEN.
    known = ["http_token", "lock_token", *SETTINGS]
    values = {}
    for variable, text in environment.items():
        if variable.startswith("COORDLIB_") and text != "" and not _is_service_link(variable, text):
            name = variable.removeprefix("COORDLIB_").lower()
            if name not in known:
                hint = _did_you_mean(name, known, variable_of)
                raise ConfigError(f"unknown environment variable {variable}: {hint}")
            if name in names:
                values[name] = convert(name, text, variable)
    return values


def _is_service_link(variable: str, value: str) -> bool:
    """
    Return True if Kubernetes set this variable for a Service with a name such as "coordlib" or "coordlib-demo".

    Every container gets such variables, for example COORDLIB_PORT=tcp://10.96.0.12:7400.
    """
    is_port = variable.endswith("_PORT") and re.match("(tcp|udp|sctp)://", value) is not None
    return is_port or _SERVICE_LINK.match(variable) is not None


def _read_file(path: str, names: Container[str]) -> dict[str, Any]:
    """Read the settings in `names` from a TOML file. Relative paths are resolved against the directory of the file."""
    with fork.importing:
        import tomllib  # only for settings in a file

    try:
        with open(path, "rb") as file:
            table = tomllib.load(file)
    except OSError as exc:
        raise ConfigError(f"cannot read {path}: {exc.strerror or exc}") from exc
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as exc:
        raise ConfigError(f"{path} is not valid TOML: {exc}") from exc
    base = os.path.dirname(os.path.abspath(path))
    values = {}
    for name, value in table.items():
        if name not in SETTINGS:
            raise ConfigError(f"{path}: unknown key {name!r}: {_did_you_mean(name, SETTINGS, str)}")
        if name in names:
            values[name] = convert(name, value, f"{path}: {name}")
            if name in _DIRECTORIES:
                check_data_path(value, f"{path}: {name}", base)
            if SETTINGS[name].kind is PATH:
                values[name] = os.path.join(base, value)
    return values


def _read_secrets(path: str) -> list[str]:
    """Read a secret file, which has one secret per line. Blank lines and lines that begin with # are skipped."""
    try:
        with open(path, encoding="utf-8") as file:
            return [line.strip() for line in file if line.strip() and not line.startswith("#")]
    except (OSError, UnicodeDecodeError) as exc:
        advice = ownership.chown_advice(exc, path) if isinstance(exc, OSError) else ""
        raise ConfigError(f"cannot read secret_file {path}: {exc}{advice}") from exc


def _did_you_mean(unknown: str, known: Iterable[str], spell: Callable[[str], str]) -> str:
    """
    Return a hint that suggests the closest match for `unknown`, or lists all known names if none is close.

    `spell` converts a name to the form that the user writes, such as that of an environment variable.
    """
    with fork.importing:
        import difflib  # only for an error

    similar = difflib.get_close_matches(unknown, known, n=1, cutoff=0.7)
    if similar:
        return f"did you mean {spell(similar[0])}?"
    return f"the known names are {', '.join(map(spell, sorted(known)))}"
