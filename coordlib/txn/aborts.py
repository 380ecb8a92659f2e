"""
The wording of aborts.

An abort's message opens with its cause, and ends with the transaction's id and the reason::

    payments.charge did not answer in time. Transaction 01a3... was aborted (deadline) after 2.00 s, with a timeout
    of 2 s

It gives facts and no advice. It never contains stored values or the parameters of a statement. A map's key appears only
in the exception, and not in what other processes, logs and traces receive. Logs and traces also lack the message of an
exception that a callee's own code has raised, because that may quote anything.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from coordlib import errors
from coordlib.errors import AbortReason, KeyExists, KeyMissing, TransactionAborted, TransactionConflict, ValueUnreadable
from coordlib.timeouts import timeout_note_of
from coordlib.txn.gtid import text_of

__all__ = [
    "TransactionFault",
    "abort_error",
    "causes_of",
    "describe_abort",
    "fault_of",
    "loggable",
    "quote_error",
    "text_of_error",
]

_ERROR_SIZE_MAX: Final = 4000
_CAUSES_MAX: Final = 8

# PEP 249 prescribes the names of a driver's exceptions, but no common base class. The last two are the bases of
# asyncpg's and SQLAlchemy's.
_DATABASE_ERRORS: Final = frozenset(("DatabaseError", "InterfaceError", "PostgresError", "StatementError"))

# In the first line of a message, MySQL puts values in single quotes. PostgreSQL and SQLite use double quotes, but
# mostly for names. They quote a value only in a DataError, after a colon, or to show where parsing has stopped.
_QUOTED_VALUES: Final = re.compile(r"(?<!\w)'.*|(?<=near )\".*|(?<=: )\".*")

# The application's own SQL chooses the messages of these errors.
_RAISED_IN_SQL: Final = ("RaiseException", "RaiseError")
_MYSQL_SIGNAL: Final = 1644

# These errors of MySQL and MariaDB quote only the names of users, hosts, databases, tables and columns: access is
# denied, a column needs a value, a name is unknown, or the server is unreachable.
_MYSQL_ERRORS_WITHOUT_VALUES: Final = frozenset((1044, 1045, 1142, 1143, 1048, 1364, 1049, 1054, 1146, 2002, 2003))

# The end of MySQL's "Duplicate entry 'value' for key 'name'".
_VIOLATED_KEY: Final = re.compile(r" for key '[\w.$]+'$")
_MYSQL_DUPLICATE_ENTRY: Final = 1062

# Matches the "raised KeyError: " with which a cause introduces the message of an exception.
_QUOTED_EXCEPTION: Final = re.compile(r"\braised (?P<class_name>\w+): ")


class TransactionFault(NamedTuple):
    """
    Why a transaction cannot commit.

    Attributes:
        summary: The cause, without any keys.
        cause_with_key: The cause with the key of a map, if it has one.
    """

    reason: AbortReason
    summary: str
    cause_with_key: str = ""

    @property
    def for_log(self) -> str:
        return loggable(self.summary)


def loggable(cause: str) -> str:
    """Return the first line of a cause, up to where it quotes the message of an exception that is not coordlib's."""
    line = cause.partition("\n")[0]
    for quotation in _QUOTED_EXCEPTION.finditer(line):
        if quotation["class_name"] not in errors.__all__:
            return line[: quotation.end("class_name")]
    return line


def describe_abort(gtid: bytes, reason: AbortReason) -> str:
    return f"Transaction {text_of(gtid)} was aborted ({reason})"


def abort_error(
    gtid: bytes, fault: TransactionFault, times: str = "", kind: type[TransactionAborted] | None = None
) -> TransactionAborted:
    """
    Return the error to raise for an abort.

    Args:
        times: The time spent and the limit, for a timeout.
        kind: The class of the error. By default, it follows from the reason.
    """
    if kind is None:
        kind = TransactionConflict if fault.reason == "conflict" else TransactionAborted
    message = f"{fault.cause_with_key or fault.summary}. {describe_abort(gtid, fault.reason)} {times}"
    return kind(message.rstrip(), gtid=gtid, **fault._asdict())


def fault_of(error: TransactionAborted) -> TransactionFault:
    """Return the cause of an abort, even if the application has created the error itself."""
    details = error.details
    default: AbortReason = "conflict" if isinstance(error, TransactionConflict) else "doomed"
    return TransactionFault(
        details.get("reason", default), details.get("summary", str(error)), details.get("cause_with_key", "")
    )


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and the errors that it was raised from, up to a limit, because such a chain can be circular."""
    for _ in range(_CAUSES_MAX):
        yield error
        if error.__cause__ is None:
            return
        error = error.__cause__


def quote_error(error: BaseException) -> str:
    """Return the class and the message of `error`, for use in another message. See `text_of_error`."""
    return f"{type(error).__name__}: {text_of_error(error)}"


def text_of_error(error: BaseException) -> str:
    """
    Return the message of `error` for a log or for another process, as valid Unicode of a limited length.

    The keys and values that coordlib or a database has put in the message are left out.
    """
    try:
        text = _without_data(error) + timeout_note_of(error)
    except Exception as failure:
        return f"(no message: its __str__ raised {type(failure).__name__})"
    if len(text) > _ERROR_SIZE_MAX:
        text = f"{text[:_ERROR_SIZE_MAX]}... ({len(text)} characters)"
    return text.encode(errors="backslashreplace").decode()


def _without_data(error: BaseException) -> str:
    if isinstance(error, TransactionAborted):
        return fault_of(error).summary
    if isinstance(error, KeyMissing | KeyExists | ValueUnreadable):
        return "(the message is omitted, because it quotes a key or a value)"
    if not _is_from_database(error):
        return str(error)
    # An ORM's error wraps that of the driver, and adds the statement and its parameters.
    database_errors = [cause for cause in causes_of(error) if _is_from_database(cause)]
    return _driver_message_without_data(database_errors[-1])


def _driver_message_without_data(error: BaseException) -> str:
    if "DataError" in _class_names(error):
        return f"the database rejected a value ({type(error).__name__})"
    is_numbered = len(error.args) == 2 and isinstance(error.args[0], int)  # MySQL's drivers give a code and a text
    code = error.args[0] if is_numbered else None
    if type(error).__name__ in _RAISED_IN_SQL or code == _MYSQL_SIGNAL:
        return "a trigger or a function in the database reported an error"
    message = f"error {code}, {error.args[1]}" if is_numbered else str(error)
    first_line = message.strip().partition("\n")[0]  # the other lines quote rows and statements
    if code in _MYSQL_ERRORS_WITHOUT_VALUES:
        return first_line
    masked = _QUOTED_VALUES.sub("...", first_line) or type(error).__name__
    if code == _MYSQL_DUPLICATE_ENTRY and (key := _VIOLATED_KEY.search(message)):
        return masked + key[0]
    return masked


def _is_from_database(error: BaseException) -> bool:
    return not _DATABASE_ERRORS.isdisjoint(_class_names(error))


def _class_names(error: BaseException) -> set[str]:
    return {kind.__name__ for kind in type(error).__mro__}
