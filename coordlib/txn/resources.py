"""The deprecated name of `coordlib.databases`."""

from coordlib import deprecated

__all__ = ["AsyncSQLAlchemy", "Django", "MariaDB", "PostgreSQL", "SQLAlchemy", "SQLite"]  # noqa: F822

__getattr__ = deprecated.module_getattr(__name__)
