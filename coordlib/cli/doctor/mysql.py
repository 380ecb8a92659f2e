"""The check of `--database`: whether a MySQL or MariaDB database can take part in transactions."""

from __future__ import annotations

import os
from contextlib import closing
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from coordlib import databases
from coordlib.cli.doctor.findings import FAIL, NOTE, OK, Finding
from coordlib.errors import ConfigError, CoordError
from coordlib.txn.gtid import TAG_SIZE

DATABASES_NOTE: Final = (
    "databases: not checked. PostgreSQL needs max_prepared_transactions above 0, unless each transaction uses only "
    "one database and locks. To check MySQL or MariaDB, pass --database"
)


def check_databases(urls: list[str]) -> list[Finding]:
    if not urls:
        return [Finding(NOTE, DATABASES_NOTE)]
    return [_check_database(url) for url in urls]


def _check_database(url: str) -> Finding:
    try:
        parameters = _connection_parameters(url)
        with closing(databases.MySQL(parameters["database"], **parameters)) as resource:
            # `open` takes the tag that marks a cluster's transactions in the database. No transaction is begun here, so
            # zeros will do.
            resource.open(bytes(TAG_SIZE))
            resource.prepared()  # checks that prepared transactions can be listed, which recovery needs
    except CoordError as error:
        return Finding(FAIL, f"database: {error.message}")
    except Exception as error:  # the driver is missing, or has raised one of its own errors
        return Finding(FAIL, f"database: {error}")
    text = f"database: {resource.name!r} can take part in transactions (the table coordlib_tx is created if missing)"
    return Finding(OK, text)


def _connection_parameters(url: str) -> dict[str, Any]:
    parts = urlsplit(url)
    dialect, _, _driver = parts.scheme.partition("+")  # as in mysql+pymysql://
    database = parts.path[1:]  # without the slash
    if dialect not in ("mysql", "mariadb") or not database:
        raise ConfigError("--database takes a URL like mysql://user@host/name or mariadb://user@/name?unix_socket=PATH")
    try:
        port = parts.port or 3306
    except ValueError:
        # The error quotes the port, which may be the beginning of a password.
        raise ConfigError("--database has an invalid port, or a password that belongs in MYSQL_PWD") from None
    return {
        "host": parts.hostname or "localhost",
        "port": port,
        "user": unquote(parts.username or ""),
        "password": unquote(parts.password or "") or os.environ.get("MYSQL_PWD", ""),
        "database": unquote(database),
        **dict(parse_qsl(parts.query)),
    }
