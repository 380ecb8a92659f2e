"""SQLAlchemy. Start with `resource`, which defines the public classes and describes the other modules."""

from typing import Any

__all__ = ["detach"]


def detach(connection: Any) -> Any:
    """Return the underlying driver connection. A SQLAlchemy connection is detached from its pool."""
    if not hasattr(connection, "driver_connection"):
        return connection
    driver_connection = connection.driver_connection
    connection.detach()
    return driver_connection
