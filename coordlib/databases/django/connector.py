"""
Opening the connections on which a `Django` resource lists and finishes prepared branches.

They must not come from the application's pool, because requests that are waiting for such a branch may have exhausted
it. A third-party backend can hide a pool in `get_new_connection()`, so they are normally opened with the driver.
But other backends supply a rotated password or a token there. That method is therefore used if the server rejects the
driver's login.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from coordlib.databases.orm import connect_within
from coordlib.errors import ConfigError

# isort: split
from django import db

__all__ = ["AliasConnector"]

_REJECTED_LOGIN: Final = re.compile(
    r'\bpassw|authentication failed|pg_hba\.conf|role ".*" (does not exist|is not permitted)|no such user'
    r"|^\((1044|1045|1698|1862|3118),",
    re.IGNORECASE,
)
"""The messages of PostgreSQL and PgBouncer for a rejected login, which has no SQLSTATE, and the codes of MySQL."""


class AliasConnector:
    """
    Opens connections to the database `alias`, with the `changes` that `finish_via` makes to its parameters.

    Attributes:
        database_name: The `dbname` of the latest connection. It is None before the first one, and on MySQL.
    """

    def __init__(self, alias: str, driver: str, changes: Mapping[str, Any]) -> None:
        self._alias = alias
        self._driver = driver
        self._changes = changes
        self._needs_backend = False
        self.database_name: str | None = None

    def connect(self) -> Any:
        """Return a new connection of the driver, or raise the driver's error."""
        wrapper = db.connections.create_connection(self._alias)
        options = wrapper.settings_dict["OPTIONS"]
        # The settings are shared with Django's own connections, so turn its pool off in a copy.
        without_pool = {name: value for name, value in options.items() if name != "pool"}
        wrapper.settings_dict = wrapper.settings_dict | {"OPTIONS": without_pool}
        connection = self._log_in(wrapper)
        if wrapper.vendor == "postgresql":
            self.database_name = connection.info.dbname
        # Use the same role as Django's own connections, because only the owner of a prepared transaction may finish it.
        if role := options.get("assume_role"):
            with connection.cursor() as cursor:
                cursor.execute("SELECT set_config('role', %s, false)", [role])
        return connection

    def _log_in(self, wrapper: Any) -> Any:
        parameters = {**wrapper.get_connection_params(), **self._changes}
        if not self._needs_backend:
            try:
                return connect_within(None, self._driver, wrapper.Database.connect, **parameters)
            except wrapper.Database.Error as error:
                if not _REJECTED_LOGIN.search(str(error)):
                    raise
        connection = connect_within(None, self._driver, lambda **given: wrapper.get_new_connection(given), **parameters)
        self._needs_backend = True
        self._check_route(connection)
        return connection

    def _check_route(self, connection: Any) -> None:
        """Close `connection` and raise `ConfigError` if the backend has replaced an address in `finish_via`."""
        for name in ("host", "port", "dbname"):
            if name in self._changes and str(getattr(connection.info, name)) not in str(self._changes[name]).split(","):
                connection.close()
                raise ConfigError(
                    f"finish_via of {self._alias!r} has no effect, because the backend's get_new_connection() replaces "
                    f"its {name}. Let that method supply only the user and the password"
                )
