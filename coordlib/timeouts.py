"""
Explaining the errors that a transaction's timeout causes.

A database enforces the timeout by cancelling a statement or closing the connection, which its driver reports as a fault
of the server. Applications and ORMs catch those errors by class, so we add a note instead of replacing them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.errors import CoordError

__all__ = ["TIMEOUT_ADVICE", "add_timeout_note", "timeout_note_of"]

TIMEOUT_ADVICE: Final = (
    "If it was waiting for a lock whose holder needed one of its rows, that is a deadlock, which a longer timeout only "
    "prolongs: make each request take the application's own locks before it writes or locks any row. If it was merely "
    "slow, allow more time: pass a larger timeout= to the transaction(), transactional() or projection() that began "
    "it, or raise the default with the setting transaction_timeout (COORDLIB_TRANSACTION_TIMEOUT)"
)
_NOTE: Final = f"The transaction timed out, so coordlib cut this operation short. {TIMEOUT_ADVICE}"
_CHAIN_MAX: Final = 8


def add_timeout_note(error: BaseException, is_timeout: Callable[[BaseException], bool]) -> None:
    """
    Explain an error that was raised after the deadline, if `is_timeout` accepts it or one of its causes.

    If `error` was merely raised while such an error was being handled, the note goes on the earlier one.
    """
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            add_timeout_note(member, is_timeout)
        return
    cause = error
    for _ in range(_CHAIN_MAX):
        if is_timeout(cause):
            if isinstance(error, CoordError):
                if TIMEOUT_ADVICE not in error.message:
                    error.extend_message(_NOTE)
            elif not timeout_note_of(error):
                # Unlike add_note(), this also works for an exception that is a frozen dataclass.
                vars(error).setdefault("__notes__", []).append(_NOTE)
            return
        if cause.__cause__ is not None:
            cause = cause.__cause__
        elif cause.__context__ is not None:
            error = cause = cause.__context__
        else:
            return


def timeout_note_of(error: BaseException) -> str:
    """Return the note from `add_timeout_note` as a suffix for a message that quotes `error`, or "" if it has none."""
    return f". {_NOTE}" if _NOTE in getattr(error, "__notes__", ()) else ""
