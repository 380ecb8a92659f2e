"""The settings of a command, from its options, a file and the environment."""

from __future__ import annotations

import argparse
from contextlib import closing
from typing import TYPE_CHECKING, Any

from coordlib import fork
from coordlib.config import ClientSettings, milliseconds
from coordlib.errors import StartError
from coordlib.settings import SETTINGS, convert, load_client, load_member, make_client_settings, option_of

if TYPE_CHECKING:
    from coordlib.node.process.move import StoredCluster

__all__ = ["client_settings", "member_arguments", "stored_cluster"]


def member_arguments(arguments: argparse.Namespace) -> dict[str, Any]:
    """
    Return the keyword arguments of `Cluster`.

    Raises:
        ConfigError: A setting is missing, unknown or wrong.
    """
    return load_member(_options(arguments), arguments.config)


def client_settings(arguments: argparse.Namespace, name: str) -> ClientSettings:
    """
    Return the settings of a client, as `connect` does. But --timeout sets both timeouts, and it can ask etcd for the members.

    Raises:
        ConfigError: A setting is missing, unknown or wrong.
        StartError: The log is in etcd, and no member runs.
    """
    given = _options(arguments)
    if "timeout" in arguments:
        seconds = milliseconds(arguments.timeout, "--timeout", low=100, high=600_000) / 1000
        given |= {"start_timeout": seconds, "request_timeout": seconds}
    values = load_client(given, arguments.config)
    if values.get("log") and "endpoints" not in values:
        with stored_cluster(values["log"], values["cluster"], values.get("secret")) as stored:
            values["endpoints"] = stored.endpoints()
        if not values["endpoints"]:
            raise StartError(
                f"no member of cluster {values['cluster']!r} runs, says {stored.address}: start one"
            )
    return make_client_settings(values, name)


def stored_cluster(url: str, cluster: str, secret: object) -> closing[StoredCluster]:
    with fork.importing_extra("etcd"):
        from coordlib.node.process.move import StoredCluster

    return closing(StoredCluster(url, cluster, secret))


def _options(arguments: argparse.Namespace) -> dict[str, Any]:
    return {
        name: convert(name, text, option_of(name))
        for name, text in vars(arguments).items()
        if name in SETTINGS and text is not None
    }
