"""
The messages that explain why a transaction was aborted, worded so that they do not leak the application's data.

The transaction code uses this module to build a `TransactionAborted` (`abort_error`), and to quote another exception in
a vote, a log or a trace (`text_of_error`). The *cause* of an abort is a sentence for people, and its *reason* is a
short code for programs, such as "deadline". A message opens with the cause, and ends with the transaction's gtid and
the reason::

    payments.charge did not answer in time. Transaction 01a3... was aborted (deadline) after 2.00 s, with a timeout
    of 2 s

A message gives facts and no advice. How much it may reveal depends on where it goes:

* Stored values and the parameters of a statement never appear.
* A map's key appears only in the exception, and not in what other processes, logs and traces receive.
* If the code of a called service raised an exception, logs and traces get only its class, because its message may quote
  anything. See `loggable`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from coordlib import errors
from coordlib.errors import AbortReason, KeyExists, KeyMissing, TransactionAborted, TransactionConflict, ValueUnreadable
from coordlib.txn.gtid import text_of
from coordlib.txn.timeouts import timeout_note_of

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

# A database's error is recognised by the names of its classes, because PEP 249 prescribes those names but no common
# base class. PostgresError is a base class in asyncpg, and StatementError is one in SQLAlchemy.
_DATABASE_ERRORS: Final = frozenset(("DatabaseError", "InterfaceError", "PostgresError", "StatementError"))

# Matches the first line of a database's message from the first quoted value onwards. MySQL puts values in single
# quotes. PostgreSQL and SQLite use double quotes, but mostly for names, which are worth keeping. They quote a value
# only after a colon, after "near" in a syntax error, or in a DataError, whose message is never shown at all.
_QUOTED_VALUES: Final = re.compile(
    r"""
      (?<!\w) '.*       # Duplicate entry 'alice' ..., but not the apostrophe in "doesn't"
    | (?<=near[ ]) ".*  # syntax error at or near "alice"
    | (?<=:[ ]) ".*     # unrecognized token: "alice"
    """,
    re.VERBOSE,
)

# The errors for RAISE in PostgreSQL and SIGNAL in MySQL. The application's SQL writes their messages, which may
# therefore contain any data.
_RAISED_IN_SQL: Final = ("RaiseException", "RaiseError")
_MYSQL_SIGNAL: Final = 1644
_RAISED_IN_SQL_TEXT: Final = "a trigger or a function in the database reported an error"

# These errors of MySQL and MariaDB quote only the names of users, hosts, databases, tables and columns: access is
# denied, a column needs a value, a name is unknown, or the server is unreachable.
_MYSQL_ERRORS_WITHOUT_VALUES: Final = frozenset((1044, 1045, 1142, 1143, 1048, 1364, 1049, 1054, 1146, 2002, 2003))

# Matches the end of MySQL's "Duplicate entry 'value' for key 'name'", which names the index and is safe to show.
_VIOLATED_KEY: Final = re.compile(r" for key '[\w.$]+'$")
_MYSQL_DUPLICATE_ENTRY: Final = 1062

# Matches the "raised KeyError: " that introduces the message of an exception. Every cause that quotes an exception has
# to use this wording, as in f"{operation} raised {quote_error(error)}", or `loggable` would let the message through.
_QUOTED_EXCEPTION: Final = re.compile(r"\braised (?P<class_name>\w+): ")


class TransactionFault(NamedTuple):
    """
    Why a transaction cannot commit.

    Attributes:
        reason: The short code, such as "deadline" or "conflict".
        summary: The cause, without the key of any map, so that other processes may receive it.
        cause_with_key: The same cause including the key, for the exception's message, or "" if no key is involved.
    """

    reason: AbortReason
    summary: str
    cause_with_key: str = ""

    @property
    def for_log(self) -> str:
        return loggable(self.summary)


def loggable(cause: str) -> str:
    """
    Return the part of a cause that may be logged: its first line, without the message of any foreign exception.

    For example, "payments.charge raised KeyError: 'alice'" becomes "payments.charge raised KeyError". The messages of
    coordlib's own exceptions are kept.
    """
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
        times: For a timeout, the end of the message, such as "after 2.00 s, with a timeout of 2 s".
        kind: The class of the error. By default, it follows from the reason.
    """
    if kind is None:
        kind = TransactionConflict if fault.reason == "conflict" else TransactionAborted
    message = f"{fault.cause_with_key or fault.summary}. {describe_abort(gtid, fault.reason)} {times}"
    return kind(message.rstrip(), gtid=gtid, **fault._asdict())


def fault_of(error: TransactionAborted) -> TransactionFault:
    """
    Return the fault that `error` reports.

    An error that the application has created itself lacks the details that `abort_error` adds, so defaults are used.
    """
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
    """Return the message of `error`, without the keys and values that coordlib or a database may have put in it."""
    if isinstance(error, TransactionAborted):
        return fault_of(error).summary
    if isinstance(error, KeyMissing | KeyExists | ValueUnreadable):
        return "(the message is omitted, because it quotes a key or a value)"
    if not _is_from_database(error):
        return str(error)
    # An ORM's error wraps that of the driver, and adds the statement and its parameters. Use the innermost one.
    database_errors = [cause for cause in causes_of(error) if _is_from_database(cause)]
    return _driver_message_without_data(database_errors[-1])


def _driver_message_without_data(error: BaseException) -> str:
    """Return as much of a database driver's message as can be shown without revealing a value."""
    if "DataError" in _class_names(error):
        return f"the database rejected a value ({type(error).__name__})"
    if type(error).__name__ in _RAISED_IN_SQL:
        return _RAISED_IN_SQL_TEXT
    if len(error.args) == 2 and isinstance(error.args[0], int):  # MySQL's drivers give a code and a text
        return _mysql_message_without_data(*error.args)
    return _QUOTED_VALUES.sub("...", _first_line(str(error))) or type(error).__name__


def _mysql_message_without_data(code: int, text: object) -> str:
    if code == _MYSQL_SIGNAL:
        return _RAISED_IN_SQL_TEXT
    message = f"error {code}, {text}"
    if code in _MYSQL_ERRORS_WITHOUT_VALUES:
        return _first_line(message)
    masked = _QUOTED_VALUES.sub("...", _first_line(message))
    if code == _MYSQL_DUPLICATE_ENTRY and (key := _VIOLATED_KEY.search(message)):
        return masked + key[0]
    return masked


def _first_line(message: str) -> str:
    """Return the first line of a database's message. The other lines quote rows and statements."""
    return message.strip().partition("\n")[0]


def _is_from_database(error: BaseException) -> bool:
    return not _DATABASE_ERRORS.isdisjoint(_class_names(error))


def _class_names(error: BaseException) -> set[str]:
    return {kind.__name__ for kind in type(error).__mro__}
