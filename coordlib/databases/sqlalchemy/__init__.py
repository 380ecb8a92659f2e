"""SQLAlchemy. Start with `resource`, which defines the public classes and describes the other modules."""

from typing import Any

__all__ = ["detach"]


def detach(connection: Any) -> Any:
    """
    Take a connection from `Engine.raw_connection()` out of its pool, and return the driver's connection inside it.

    Any other connection is returned as it is. Projections call this on the result of the application's `connect`
    function. It is defined here because the package's main modules cannot be imported without SQLAlchemy.
    """
    if not hasattr(connection, "driver_connection"):
        return connection
    driver_connection = connection.driver_connection
    connection.detach()
    return driver_connection
