"""
Loading of a command's settings from its options, a configuration file and the environment.

A command that runs a member or works on its data calls `member_arguments`. A command that talks to a running cluster
calls `client_settings`. Two settings need special treatment:

* `log` is the URL of etcd, for a cluster that keeps its Raft log there. A client can look up the members in etcd.
* `local_dir` stands for all the settings of a cluster with one member, for development. A client command starts that
  member itself, with `local_member`.
"""

from __future__ import annotations

import argparse
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final

from coordlib.config.model import ClientSettings, milliseconds
from coordlib.config.sources import is_client_mode, load_client, load_member, make_client_settings
from coordlib.config.table import SETTINGS, convert, option_of
from coordlib.errors import ConfigError, StartError
from coordlib.system import fork

if TYPE_CHECKING:
    from coordlib.api.cluster.cluster import Cluster
    from coordlib.node.process.stored_cluster import StoredCluster

__all__ = ["START_SECONDS", "client_settings", "has_local_dir", "local_member", "member_arguments", "stored_cluster"]

START_SECONDS: Final = 86_400.0
"""
The default start timeout of a command that runs a member, which is long enough to be effectively unlimited.

If members gave up waiting for each other and exited, their service managers would restart them at increasing intervals,
and a quorum might never be running at the same time.
"""


def member_arguments(arguments: argparse.Namespace) -> dict[str, Any]:
    """
    Return the keyword arguments for `Cluster`, from the command's options, its `--config` file and the environment.

    Raises:
        ConfigError: A setting is missing, unknown or invalid, or the settings make this host a client.
    """
    if is_client_mode(arguments.config):
        raise ConfigError(
            "this command needs a member, but the setting mode (COORDLIB_MODE) makes this host a client. Run it on a "
            "member's host, or set the mode to 'member'"
        )
    return load_member(_options(arguments), arguments.config)


def client_settings(arguments: argparse.Namespace, name: str) -> ClientSettings:
    """
    Return the client settings for a command.

    This works like `coordlib.connect`, except that `--timeout` sets both `start_timeout` and `request_timeout`, and
    that members can be discovered through etcd. `name` is the name of the client.

    Raises:
        ConfigError: A setting is missing, unknown or invalid.
        StartError: The log is in etcd, and no member is running.
    """
    values = load_client(_client_options(arguments), arguments.config)
    if values.get("log") and "endpoints" not in values:
        with stored_cluster(values["log"], values["cluster"], values.get("secret")) as stored:
            values["endpoints"] = stored.endpoints()
        if not values["endpoints"]:
            raise StartError(
                f"no member of cluster {values['cluster']!r} is running, according to {stored.address}: start one"
            )
    return make_client_settings(values, name)


def has_local_dir(arguments: argparse.Namespace) -> bool:
    # `load_client` replaces `local_dir` with the settings that it stands for. A client has no `data_dir` otherwise.
    return "data_dir" in load_client(_client_options(arguments), arguments.config)


def local_member(arguments: argparse.Namespace) -> Cluster | None:
    """Return a cluster object that runs the member of the settings' `local_dir`, or None if they have none."""
    if not has_local_dir(arguments):
        return None
    with fork.importing:
        from coordlib.api.cluster.cluster import Cluster

    return Cluster(**load_member(_client_options(arguments), arguments.config))


def stored_cluster(url: str, cluster: str, secret: object) -> closing[StoredCluster]:
    """Return a context manager that gives access to the data of `cluster` in the etcd at `url`."""
    with fork.importing_extra("etcd"):
        from coordlib.node.process.stored_cluster import StoredCluster

    return closing(StoredCluster(url, cluster, secret))


def _client_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the settings that were given as options, plus the two timeouts if the command has `--timeout`."""
    if "timeout" not in arguments:
        return _options(arguments)
    seconds = milliseconds(arguments.timeout, "--timeout", low=100, high=600_000) / 1000
    return _options(arguments) | {"start_timeout": seconds, "request_timeout": seconds}


def _options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the settings that were given as options, converted to their types."""
    return {
        name: convert(name, text, option_of(name))
        for name, text in vars(arguments).items()
        if name in SETTINGS and text is not None
    }
