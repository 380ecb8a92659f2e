"""Temporary database servers. This module imports no database driver, because every test run loads it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any, TypeVar

import pytest

from coordlib.testing.databases import DatabaseServer, ServerMissing

ServerT = TypeVar("ServerT", bound=DatabaseServer)
IS_REQUIRED = os.environ.get("REQUIRE_DATABASES") == "1"
WITHOUT_FSYNC = ("--innodb-flush-log-at-trx-commit=2", "--sync-binlog=0")
"""The options that make MariaDB and MySQL faster. Their resources then need `is_durable=False`."""


@contextlib.contextmanager
def running(make_server: Callable[[], ServerT]) -> Iterator[ServerT]:
    """
    Run a database server for the duration of the `with` block.

    If the server is not installed, the test is skipped. With REQUIRE_DATABASES=1, the test fails instead.
    """
    try:
        server = make_server()
    except ServerMissing as exc:
        if IS_REQUIRED:
            pytest.fail(f"REQUIRE_DATABASES=1, but {exc}")
        pytest.skip(str(exc))
    with server:
        yield server


def import_driver(name: str) -> Any:
    """
    Import a database driver.

    No dependency group has mysqlclient, which needs MySQL's headers. If it is missing, the test is skipped, or fails
    with REQUIRE_MYSQLCLIENT=1.
    """
    if name != "MySQLdb" or os.environ.get("REQUIRE_MYSQLCLIENT") == "1":
        return import_module(name)
    return pytest.importorskip(name, reason="mysqlclient is not installed: make .venv/.extra-mysqlclient")
