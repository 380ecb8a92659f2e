"""The error codes of MariaDB and MySQL to which the adapter reacts. `session` has those for a lost connection."""

from typing import Final

from coordlib.databases.mariadb.session import LOST

RECORD_CHANGED: Final = 1020  # from MariaDB with innodb_snapshot_isolation, which is the default since 11.6
NO_SUCH_SESSION: Final = 1094
NO_SUCH_TABLE: Final = 1146
INVALID_VALUE: Final = 1231  # for a system variable
NO_SUCH_SAVEPOINT: Final = 1305
XAER_OUTSIDE: Final = 1400  # an ordinary transaction is open
XAER_NOTA: Final = 1397  # there is no such XID, or it belongs to another connection
XAER_RMFAIL: Final = 1399  # the statement is not allowed in this state
READ_ONLY_SESSION: Final = 1792
LOCK_WAIT: Final = 1205
NOWAIT: Final = 3572  # MySQL's error when NOWAIT finds a row locked; MariaDB reports `LOCK_WAIT` instead
DEADLOCK: Final = 1213
ROLLED_BACK: Final = (DEADLOCK, 1402, 1613, 1614)  # the numbers are XA_RBROLLBACK, XA_RBTIMEOUT and XA_RBDEADLOCK
DENIED: Final = (1044, 1142)  # access denied to a database, and to a table
CONFLICTS: Final = (RECORD_CHANGED, LOCK_WAIT, NOWAIT, *ROLLED_BACK)
INTERRUPTED: Final = (1317, 1969, 3024)  # by KILL, and by the statement timeouts of MariaDB and MySQL
TIMEOUTS: Final = (LOCK_WAIT, *INTERRUPTED, *LOST)
