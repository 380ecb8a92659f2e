"""
The declarations of the patches for PyMySQL and mysqlclient.

These servers continue a transaction after a failed statement, so coordlib has to see every error to know whether it may
commit. The patches are applied to a single connection while it runs a branch.

`needs` lists other private attributes that a replacement relies on. Declaring a patch changes nothing: the modules
`pymysql_internals` and `mysqlclient_internals` apply them, and docs/reference/patches.md is generated from them.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from coordlib.patches import Library, Patch, When

MYSQLCLIENT: Final = Library("mysqlclient", "2.2 to 2.3")
PYMYSQL: Final = Library("PyMySQL", "1.1 to 1.2")

_on_pymysql: Final = partial(Patch, PYMYSQL, "pymysql.connections", when=When.BRANCH)
PYMYSQL_QUERY: Final = _on_pymysql(
    "Connection.query",
    reason="Notices failed statements, the use of tables, and the release of a named lock.",
    needs=("_sock", "_read_timeout", "_force_close"),
)
PYMYSQL_NEXT_RESULT: Final = _on_pymysql("Connection.next_result", reason="Notices a failure in a later result set.")
PYMYSQL_READ_PACKET: Final = _on_pymysql(
    "Connection._read_packet", reason="Notices a failure while an unbuffered cursor fetches rows."
)
PYMYSQL_CONNECT: Final = _on_pymysql(
    "Connection.connect", reason="Refuses to reconnect, because later statements would commit immediately."
)

_on_mysqlclient: Final = partial(Patch, MYSQLCLIENT, "MySQLdb.connections", when=When.BRANCH)
MYSQLCLIENT_QUERY: Final = _on_mysqlclient("Connection.query", reason=PYMYSQL_QUERY.reason)
MYSQLCLIENT_STORE_RESULT: Final = _on_mysqlclient(
    "Connection.store_result", reason="Notices a failure while rows are read."
)
MYSQLCLIENT_USE_RESULT: Final = _on_mysqlclient(
    "Connection.use_result", reason="Notices a failure while an unbuffered cursor fetches rows."
)
MYSQLCLIENT_NEXT_RESULT: Final = _on_mysqlclient(
    "Connection.next_result", reason="Notices a failure in a later result set."
)
MYSQLCLIENT_DISCARD_RESULT: Final = _on_mysqlclient(
    "Connection.discard_result", reason="Notices a failure in a result set that is skipped."
)
MYSQLCLIENT_COMMIT: Final = _on_mysqlclient(
    "Connection.commit", reason="Notices that the server has refused to commit."
)
MYSQLCLIENT_ROLLBACK: Final = _on_mysqlclient(
    "Connection.rollback", reason="Notices that the server has refused to roll back."
)
MYSQLCLIENT_PING: Final = _on_mysqlclient(
    "Connection.ping", reason="Does not reconnect, because later statements would commit immediately."
)
MYSQLCLIENT_CLOSE: Final = _on_mysqlclient(
    "Connection.close", reason="Keeps a callee's connection to MariaDB open until its prepared branch has finished."
)
