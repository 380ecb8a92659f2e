"""
Reading the settings from arguments, a TOML file and the environment.

The sources take precedence in that order, and command-line options count as arguments. This module only converts
values, which the classes in `coordlib.config.model` then validate.

The cluster classes and the command line call `load_member` for a process that runs a member of the cluster. For a
process that only connects to members, they call `load_client` and then `make_client_settings`.

Two settings are shorthands, which are expanded after the sources have been merged. `secret_file` becomes `secret`, and
`local_dir` becomes all the settings of a single-member cluster for development.

A client takes its addresses from the first source that sets any of `endpoints`, `members` and `log`.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Container, Iterable, Mapping
from functools import cache
from typing import Any, Final

from coordlib.config.directories import CheckedPath, FilePath, check_data_path, prepare_local_dir
from coordlib.config.model import CLIENT_MODE_ADVICE, ClientSettings, Timing, check_secrets, with_scheme
from coordlib.config.table import CLIENT, MEMBER, PATH, SETTINGS, convert, option_of, split_list, variable_of
from coordlib.credentials import redact
from coordlib.errors import ConfigError
from coordlib.system import fork, ownership

log = logging.getLogger("coordlib")

# Each of these two groups lists alternative ways to say the same thing. If a source has any setting of a group, the
# whole group is ignored in sources with lower precedence. For example, --secret-file overrides COORDLIB_SECRET.
# `_ADDRESS_ALTERNATIVES` is such a group only for a client, because a member can have both `members` and `log`.
_SECRET_ALTERNATIVES: Final = ("secret", "secret_file")
_ADDRESS_ALTERNATIVES: Final = ("endpoints", "members", "log")

# The settings whose values `check_data_path` checks.
_DIRECTORIES: Final = ("data_dir", "local_dir")

# The settings that describe a real cluster, and therefore cannot be combined with `local_dir`.
NOT_WITH_LOCAL_DIR: Final = ("cluster", "node", "data_dir", "bind", *_SECRET_ALTERNATIVES, *_ADDRESS_ALTERNATIVES)

# The arguments of `Timing.from_seconds`.
_TIMING_ARGUMENTS: Final = (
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

# --- members and clients ------------------------------------------------------------------------------------


def is_client_mode(path: FilePath | None = None, environment: Mapping[str, str] | None = None) -> bool:
    """Return True if `mode` is "client" in the TOML file `path`, or in the environment if the file does not set it."""
    values = _merge(["mode"], alternatives=[], arguments={}, path=path, environment=environment)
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
    values = _merge_and_expand(MEMBER, [_SECRET_ALTERNATIVES], arguments, path, environment)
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
        redact(directory),
        redact(resolved),
        extra={"event": "config.relative-data-dir"},
    )


def load_client(
    arguments: Mapping[str, object], path: FilePath | None = None, environment: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Collect a client's settings from the arguments, a TOML file and the environment, for `make_client_settings`."""
    values = _merge_and_expand(CLIENT, [_SECRET_ALTERNATIVES, _ADDRESS_ALTERNATIVES], arguments, path, environment)
    has_address = any(name in values for name in _ADDRESS_ALTERNATIVES)
    required = ["cluster"] if has_address else ["cluster", "endpoints"]
    _require(values, required)
    return values


def load_secret(arguments: Mapping[str, object], path: FilePath | None = None) -> dict[str, Any]:
    """Collect settings as `load_client` does, for a command that needs only the cluster's name and secret."""
    values = _merge_and_expand(CLIENT, [_SECRET_ALTERNATIVES], arguments, path, environment=None)
    _require(values, ["cluster"])
    return values


def make_client_settings(given: Mapping[str, Any], name: str) -> ClientSettings:
    """
    Build `ClientSettings` from the result of `load_client`, filling in defaults and validating all values.

    Raises:
        ConfigError: A setting is invalid or conflicts with another setting.
    """
    values: dict[str, Any] = {**_CLIENT_DEFAULTS, **given}
    member_endpoints = given.get("members", {}).values()
    endpoints = given.get("endpoints", member_endpoints)
    if not endpoints and "log" in given:
        raise ConfigError(
            "a client does not look for members in etcd, so COORDLIB_LOG is not enough. Give the members a fixed port "
            "with `bind`, and set COORDLIB_ENDPOINTS=tcp://HOST:PORT here"
        )
    if isinstance(endpoints, str):
        endpoints = split_list(endpoints)
    return ClientSettings(
        cluster=values["cluster"],
        endpoints=tuple(map(with_scheme, endpoints)),
        secrets=check_secrets(values["secret"]),
        transport=values["transport"],
        name=name,
        timing=timing_of(values),
    )


def timing_of(values: Mapping[str, Any]) -> Timing:
    """Build a `Timing` from the times in `values`, with a client's defaults for any that are missing."""
    return Timing.from_seconds(**{name: values.get(name, _CLIENT_DEFAULTS[name]) for name in _TIMING_ARGUMENTS})


def local_timing(transaction_timeout: float | None) -> Timing:
    """Return the timing of `Cluster.local`, which ignores all variables except COORDLIB_TRANSACTION_TIMEOUT."""
    name = "transaction_timeout"
    values = dict(_CLIENT_DEFAULTS)
    if transaction_timeout is not None:
        values[name] = transaction_timeout
    elif text := os.environ.get(variable_of(name)):
        values[name] = convert(name, text, variable_of(name))
    return timing_of(values)


# --- merging the sources ------------------------------------------------------------------------------------


def _merge_and_expand(
    role: frozenset[str],
    alternatives: Iterable[tuple[str, ...]],
    arguments: Mapping[str, object],
    path: FilePath | None,
    environment: Mapping[str, str] | None,
) -> dict[str, Any]:
    """
    Merge the settings of `role` from all sources, then expand `local_dir` and `secret_file`.

    `role` is `MEMBER` or `CLIENT`. Each is a set of one role, and `Setting.roles` is a union of such sets.
    """
    names = [name for name, setting in SETTINGS.items() if role.issubset(setting.roles)]
    values = _merge(names, alternatives, arguments, path, environment)
    for name in values.keys() & _DIRECTORIES:
        check_data_path(values[name], f"{name} ({variable_of(name)})")
    if "members" in values:
        values["members"] = {name: with_scheme(endpoint) for name, endpoint in values["members"].items()}
    if "bind" in values:
        values["bind"] = with_scheme(values["bind"])
    if "local_dir" in values:
        # A stray `local_dir` in production would give each host its own locks, so it cannot be combined with the
        # settings of a real cluster.
        if others := [name for name in NOT_WITH_LOCAL_DIR if name in values]:
            raise ConfigError(
                "local_dir (COORDLIB_LOCAL_DIR) creates a cluster for development, but these settings "
                f"name another one: {', '.join(others)}. Remove either these settings or local_dir"
            )
        values |= prepare_local_dir(os.path.abspath(values.pop("local_dir")))
    if "secret_file" in values:
        if "secret" in values:
            raise ConfigError("give either secret (COORDLIB_SECRET) or secret_file (COORDLIB_SECRET_FILE), not both")
        values["secret"] = _read_secrets(values.pop("secret_file"))
    return values


def _merge(
    names: list[str],
    alternatives: Iterable[tuple[str, ...]],
    arguments: Mapping[str, object],
    path: FilePath | None,
    environment: Mapping[str, str] | None,
) -> dict[str, Any]:
    """
    Merge the settings in `names` from the arguments, the file and the environment.

    A source that has one setting of a group in `alternatives` overrides all the settings of that group.
    """
    if environment is None:
        environment = os.environ
    values = _read_environment(environment, names)
    from_file = {} if path is None else _read_file(os.fspath(path), names)
    from_arguments = {name: arguments[name] for name in names if arguments.get(name) is not None}
    for source in (from_file, from_arguments):  # in order of increasing precedence
        for group in alternatives:
            if any(name in source for name in group):
                values = {name: value for name, value in values.items() if name not in group}
        values |= source
    return values


def _require(values: Mapping[str, object], names: Iterable[str]) -> None:
    if missing := [name for name in names if name not in values]:
        advice = f"{CLIENT_MODE_ADVICE}. " if "node" in missing else ""
        raise ConfigError(
            f"missing settings: {', '.join(missing)}. Set {', '.join(map(variable_of, missing))}, or give them as "
            f"arguments, in the settings file, or as the options {', '.join(map(option_of, missing))}. "
            f"{advice}For development, COORDLIB_LOCAL_DIR=.coordlib is enough; for tests, pytest --coordlib-local"
        )


# --- reading one source -------------------------------------------------------------------------------------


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
        with open(path, encoding="utf-8-sig") as file:
            table = tomllib.loads(file.read())
    except OSError as exc:
        raise ConfigError(f"cannot read {path}: {exc.strerror or exc}") from None
    except UnicodeDecodeError as exc:
        raise ConfigError(f"{path} is not valid TOML: {exc}. Save it as UTF-8") from None
    except tomllib.TOMLDecodeError as exc:
        character = exc.doc[exc.pos : exc.pos + 1]  # a no-break space or a curly quote looks right in an editor
        found = "" if character.isascii() else f". The character there is {character!r}"
        raise ConfigError(f"{path} is not valid TOML: {exc}{found}") from None
    base = os.path.dirname(os.path.abspath(path))
    values = {}
    for name, value in table.items():
        if name not in SETTINGS:
            raise ConfigError(f"{path}: unknown key {name!r}: {_did_you_mean(name, SETTINGS, str)}")
        if name in names:
            values[name] = convert(name, value, f"{path}: {name}")
            if name in _DIRECTORIES:
                check_data_path(value, f"{path}: {name}", base)
                values[name] = CheckedPath(os.path.join(base, value))
            elif SETTINGS[name].kind is PATH:
                values[name] = os.path.join(base, value)
    return values


def secret_in(line: str) -> str:
    """Return the secret in a line of a secret file, or "" if it has none. A comment begins with #."""
    return line.partition("#")[0].strip()


def _read_secrets(path: str) -> list[str]:
    """Read a secret file, which has at most one secret per line."""
    try:
        with open(path, encoding="utf-8-sig") as file:
            return [secret for secret in map(secret_in, file) if secret]
    except (OSError, UnicodeDecodeError) as exc:
        if redact(str(path)) != str(path):
            raise ConfigError(
                f"cannot read secret_file {path}, which looks like a secret instead of a path. Give the path of a "
                "file that contains the secret, or set COORDLIB_SECRET"
            ) from None
        advice = ownership.chown_advice(exc, path) if isinstance(exc, OSError) else ". Save it as UTF-8"
        raise ConfigError(f"cannot read secret_file {path}: {exc}{advice}") from None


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
