"""The settings of a command, from its arguments, a file and the environment."""

from __future__ import annotations

import argparse
import os
from contextlib import closing
from typing import TYPE_CHECKING, Any

from coordlib import fork
from coordlib.config import (
    ClientSettings,
    Timing,
    check_secrets,
    load_environment,
    load_file,
    milliseconds,
)
from coordlib.errors import ConfigError, StartError

if TYPE_CHECKING:
    from coordlib.node.etcd.move import StoredCluster

__all__ = ["client_settings", "member_arguments", "stored_cluster"]


def member_arguments(arguments: argparse.Namespace) -> dict[str, Any]:
    """
    Return the keyword arguments of `Cluster`: from --config, or from the environment. Other arguments override both.

    Raises:
        ConfigError: A setting is missing, unknown or wrong.
    """
    given = {
        name: value
        for name in (
            "cluster",
            "node",
            "members",
            "data_dir",
            "log",
            "bind",
            "secret_file",
            "start_timeout",
            "shards",
        )
        if (value := getattr(arguments, name, None)) is not None
    }
    if getattr(arguments, "bootstrap", False):
        given["bootstrap"] = "1"
    if arguments.config is not None:
        for name in ("cluster", "node", "members", "secret_file"):
            if name in given:
                raise ConfigError(f"give --config or --{name.replace('_', '-')}, not both")
        values = load_file(arguments.config)
        values.update(given)
        if "bootstrap" in given:
            values["bootstrap"] = True
        return values
    environment = dict(os.environ)
    environment.pop("COORDLIB_ENDPOINTS", None)  # only for clients
    if "secret_file" in given:
        environment.pop("COORDLIB_SECRET", None)
    environment.update({f"COORDLIB_{name.upper()}": str(value) for name, value in given.items()})
    return load_environment(environment)


def client_settings(arguments: argparse.Namespace, name: str) -> ClientSettings:
    """
    Return the settings of a client. It attaches to --endpoint (or COORDLIB_ENDPOINTS) with --cluster, or to
    the members in a member's settings.

    Raises:
        ConfigError: A setting is missing or wrong.
    """
    endpoints = arguments.endpoint
    if endpoints is None and arguments.config is None:
        endpoints = os.environ.get("COORDLIB_ENDPOINTS")
    if endpoints is None:
        if arguments.config is None and not os.environ.keys() & {"COORDLIB_MEMBERS", "COORDLIB_LOG"}:
            raise ConfigError(
                "no members to connect to: give --endpoint tcp://HOST:PORT and --cluster NAME, or --config FILE, or set the "
                "COORDLIB_* variables of a member"
            )
        values = load_file(arguments.config) if arguments.config is not None else _environment()
        members = values.get("members", {})
        if not isinstance(members, dict):
            raise ConfigError("members must be a table with the name and endpoint of every member")
        endpoints = ",".join(str(endpoint) for endpoint in members.values())
        cluster, secret, transport = values["name"], values.get("secret"), values.get("transport", "zmq")
        if arguments.secret_file is not None:
            secret = _secret(arguments.secret_file)
        if values.get("log"):
            with stored_cluster(values["log"], cluster, secret) as stored:
                endpoints = ",".join(stored.endpoints())
            if not endpoints:
                raise StartError(f"no member of cluster {cluster!r} runs, says {stored.address}: start one")
    else:
        cluster = arguments.cluster or os.environ.get("COORDLIB_CLUSTER")
        if not cluster:
            raise ConfigError("the cluster's name is missing: give --cluster, or set COORDLIB_CLUSTER")
        secret, transport = _secret(arguments.secret_file), os.environ.get("COORDLIB_TRANSPORT", "zmq")
    timeout_ms = milliseconds(arguments.timeout, "--timeout", low=100, high=600_000)
    return ClientSettings(
        cluster=cluster,
        endpoints=tuple(text.strip() for text in endpoints.split(",") if text.strip()),
        secrets=check_secrets(secret),
        transport=transport,
        name=name,
        timing=Timing(start_timeout_ms=timeout_ms, request_timeout_ms=timeout_ms),
    )


def stored_cluster(url: str, cluster: str, secret: object) -> closing[StoredCluster]:
    with fork.importing_extra("etcd"):
        from coordlib.node.etcd.move import StoredCluster

    return closing(StoredCluster(url, cluster, secret))


def _environment() -> dict[str, Any]:
    environment = dict(os.environ)
    environment.setdefault("COORDLIB_NODE", "observer")  # required, but a client does not use it
    return load_environment(environment)


def _secret(path: str | None) -> list[str] | None:
    if path is None and not os.environ.get("COORDLIB_SECRET"):
        path = os.environ.get("COORDLIB_SECRET_FILE")
    if path is None:
        return [text.strip() for text in os.environ.get("COORDLIB_SECRET", "").split(",") if text.strip()]
    try:
        with open(path, encoding="utf-8") as file:
            return [line.strip() for line in file if line.strip() and not line.startswith("#")]
    except (OSError, UnicodeDecodeError) as exc:
        raise ConfigError(f"cannot read secret file {path}: {exc}") from exc
