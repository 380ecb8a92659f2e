"""
SQLAlchemy. Start with `resource`, which defines the public classes and describes the other modules.

Inside a transaction, the sessions and connections of an engine share one connection, and each of them is a *borrower*.
A borrower's commit is *provisional*: it only moves a savepoint forward, and a rollback returns to that savepoint. The
*impact* of its statements is a set of flags for what they do or may do, such as `WRITES`.

An engine is *registered* once its resource has been passed to `Cluster.resource`. The *enlisted session* is the one
that `Transaction.enlist` returns. The *adapter* is the PostgreSQL or MariaDB resource for the engine's driver.
"""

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
