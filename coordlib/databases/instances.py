"""
The SQL expressions that show which *instance* a connection has reached, and whether that is writable.

An instance is one running server, as opposed to its replicas and copies. None of the expressions needs a privilege.
"""

from typing import Final

__all__ = ["MYSQL_INSTANCE", "MYSQL_IS_READ_ONLY", "POSTGRESQL_INSTANCE", "POSTGRESQL_SHARD"]

POSTGRESQL_INSTANCE: Final = "extract(epoch FROM pg_postmaster_start_time())"
"""The time of the server's start, in seconds, to the microsecond."""

POSTGRESQL_SHARD: Final = f"concat_ws(' ', {POSTGRESQL_INSTANCE}, current_schema())"
"""The instance and the default schema, because shards may be schemas of one database."""

MYSQL_INSTANCE: Final = "CONCAT_WS(' ', @@hostname, @@port, @@datadir, @@server_id /*!80000 , @@server_uuid */)"
"""MariaDB has no `server_uuid`, and skips that comment."""

MYSQL_IS_READ_ONLY: Final = "(CONCAT(@@read_only) NOT IN ('0', 'OFF') OR @@innodb_read_only)"
"""`read_only` is a number, except that MariaDB 12 makes it a word. A reader of Aurora has only `innodb_read_only`."""
