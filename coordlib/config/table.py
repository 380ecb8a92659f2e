"""
The table of all settings, with their types, help texts and defaults.

A setting has three names. For example, the argument and TOML key `data_dir` is also the option `--data-dir` and the
environment variable COORDLIB_DATA_DIR.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from coordlib.config.durations import parse_seconds
from coordlib.config.model import plain_choice
from coordlib.errors import ConfigError


class SettingType(NamedTuple):
    """The type of a setting, which determines how its value is parsed and how it is shown in help texts."""

    form: str
    """The format of the value, as shown in help texts and error messages."""
    parse: Callable[[str], Any]
    """Parses the text of an environment variable, an option or a TOML string. Raises `ValueError` if it is invalid."""
    toml_types: tuple[type, ...] = ()
    """The TOML types that are accepted in addition to strings."""


def split_list(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def _parse_flag(text: str) -> bool:
    word = plain_choice(text)
    if word not in ("0", "1", "true", "false"):
        raise ValueError(f"got {text!r}")
    return word in ("1", "true")


def _parse_mode(text: str) -> str:
    word = plain_choice(text)
    if word not in ("member", "client"):
        raise ValueError(f"got {text!r}")
    return word


def _parse_members(text: str) -> dict[str, str]:
    members: dict[str, str] = {}
    for item in split_list(text):
        name, equals, endpoint = map(str.strip, item.partition("="))
        if not equals or name in members:
            raise ValueError(f"{item!r} needs a name of its own")
        members[name] = endpoint
    return members


TEXT: Final = SettingType("TEXT", str)
PATH: Final = SettingType("PATH", str)
FLAG: Final = SettingType("1 or 0", _parse_flag, (bool,))
MODE: Final = SettingType("member or client", _parse_mode)
CHOICE: Final = SettingType("TEXT", plain_choice)
INTEGER: Final = SettingType("INTEGER", int, (int,))
NUMBER: Final = SettingType("NUMBER", float, (int, float))
DURATION: Final = SettingType("SECONDS", parse_seconds, (int, float))
RANGE: Final = SettingType("LOW,HIGH", lambda text: tuple(map(parse_seconds, split_list(text))))
TEXTS: Final = SettingType("TEXT,...", split_list, (list,))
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
    "isolation": Setting(CHOICE, MEMBER, "run the member in its own 'process', or on a 'thread'"),
    "shards": Setting(INTEGER, MEMBER, "number of shards, which is permanent and the same on all members", 1),
    "bootstrap": Setting(FLAG, MEMBER, "form a new cluster without waiting for more than a quorum"),
    "reads": Setting(CHOICE, MEMBER, "confirm linearizable reads by 'lease' or by 'quorum'", "lease"),
    "priority": Setting(INTEGER, MEMBER, "0 to 100; the healthy member with the highest priority leads", 1),
    "heartbeat": Setting(DURATION, BOTH, "seconds between the leader's heartbeats", 0.05),
    "election_timeout": Setting(RANGE, BOTH, "seconds without a leader before an election", (0.3, 0.6)),
    "session_ttl": Setting(DURATION, BOTH, "seconds until a lost process's locks are released", 10.0),
    "drift_bound": Setting(NUMBER, BOTH, "maximum difference between clock rates, as a fraction", 0.01),
    "request_timeout": Setting(DURATION, BOTH, "seconds that a call waits for the cluster", 10.0),
    "start_timeout": Setting(DURATION, BOTH, "seconds to wait for a leader at start-up; default: one day"),
    "transaction_timeout": Setting(DURATION, BOTH, "default number of seconds until a transaction is aborted", 5.0),
}


def option_of(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def variable_of(name: str) -> str:
    return f"COORDLIB_{name.upper()}"


def convert(name: str, value: object, where: str) -> Any:
    """
    Convert `value`, which is either text or a TOML value, to the type of the setting `name`.

    Raises:
        ConfigError: The value is malformed. The message begins with `where`, which names the value's origin,
            such as an environment variable.
    """
    kind = SETTINGS[name].kind
    if kind is RANGE and isinstance(value, list):  # each of its items is a number or a text
        value = ",".join(map(str, value))
    if type(value) in kind.toml_types:
        return value
    if not isinstance(value, str):
        raise ConfigError(f"{where} cannot be of type {type(value).__name__}")
    try:
        return kind.parse(value)
    except ValueError as exc:
        raise ConfigError(f"{where} must look like {kind.form}: {exc}") from None
