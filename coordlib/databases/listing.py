"""
Listing prepared branches on the application's own connection, for example before a migration that they could block.

A prepared branch keeps its locks until it is committed or rolled back. Its name in the database encodes a short *tag*
of its cluster, its gtid and its bqual. Prepared transactions with any other kind of name belong to other programs, and
are left out.

`Resource.prepared` lists branches too. Unlike that method, this module needs no cluster, creates no table, and accepts
a server whose settings are unfit for distributed transactions.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from coordlib.txn.branches import PreparedBranch
from coordlib.txn.gtid import FORMAT_ID, cluster_tag_in, parse_postgresql_gid, parse_xa_data

__all__ = ["CANNOT_RECOVER", "ListedBranch", "list_branches"]

log = logging.getLogger("coordlib")

CANNOT_RECOVER: Final = (1227, 1401)
"""
MySQL's error codes for a user who may not run XA RECOVER, the statement that lists prepared transactions.

1227 is "access denied". 1401 is the general error XAER_RMERR, which MySQL also uses for the missing privilege.
"""

Query = Callable[[str], Sequence[Sequence[Any]]]


class ListedBranch(NamedTuple):
    """A prepared branch, and the tag of the cluster that it belongs to."""

    cluster: bytes
    branch: PreparedBranch


def list_branches(vendor: str, query: Query) -> list[ListedBranch]:
    """
    Return the branches of all clusters in a PostgreSQL database, or on a whole MySQL or MariaDB server.

    Args:
        vendor: Django's or SQLAlchemy's name for the kind of database. Other kinds have no branches.
        query: Runs a statement, and returns its rows.
    """
    if vendor == "postgresql":
        names = [gid for (gid,) in query("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")]
    elif vendor in ("mysql", "mariadb"):
        names = _xa_names(query)
    else:
        return []
    branches = []
    for name in names:
        cluster = cluster_tag_in(name)
        ids = parse_postgresql_gid(cluster, name) or parse_xa_data(cluster, name)
        if ids is not None:
            gtid, bqual = ids
            branches.append(ListedBranch(cluster, PreparedBranch(gtid, bqual, name)))
    return branches


def _xa_names(query: Query) -> list[str]:
    """Return the names of the prepared XA transactions in coordlib's format, or none if the user may not list them."""
    ((version,),) = query("SELECT VERSION()")
    is_mariadb = "MariaDB" in version
    # With CONVERT XID, MySQL returns each name in hexadecimal, which is decoded below.
    recover_sql = "XA RECOVER" if is_mariadb else "XA RECOVER CONVERT XID"
    try:
        rows = query(recover_sql)
    except Exception as error:
        cause = error.__cause__ or error  # an ORM wraps the driver's error
        if not cause.args or cause.args[0] not in CANNOT_RECOVER:
            raise
        log.warning(
            "this database user may not list prepared branches, so an abandoned one could block the migration. "
            "Grant it XA_RECOVER_ADMIN",
            extra={"event": "transaction.search"},
        )
        return []
    names = []
    for format_id, _gtrid_size, _bqual_size, name in rows:
        if format_id != FORMAT_ID:
            continue
        if not is_mariadb:
            name = bytes.fromhex(name.removeprefix("0x"))
        if not isinstance(name, str):
            name = name.decode("latin-1")
        names.append(name)
    return names
