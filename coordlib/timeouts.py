"""
Explaining the errors that a transaction's timeout causes.

A database enforces the timeout by cancelling a statement or closing the connection, which its driver reports as a fault
of the server. Applications and ORMs catch those errors by class, so we add a note instead of replacing them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.errors import CoordError

__all__ = ["TIMED_OUT", "add_explanation", "add_timeout_note", "describe_times", "timeout_note_of"]

TIMED_OUT: Final = "The transaction timed out"
"""The first words of a note about a timeout."""

_CHAIN_MAX: Final = 8
"""The maximum number of exceptions to examine in a chain of causes, which may be circular."""


def describe_times(spent_ms: float, timeout_ms: float) -> str:
    return f"after {spent_ms / 1000:.2f} s, with a timeout of {timeout_ms / 1000:g} s"


def add_explanation(error: BaseException, sentence: str) -> None:
    """Append a sentence to the message of one of coordlib's errors, or add it to any other exception as a note."""
    if isinstance(error, CoordError):
        error.extend_message(sentence)
    else:
        # Unlike add_note(), this also works for an exception that is a frozen dataclass.
        vars(error).setdefault("__notes__", []).append(sentence)


def add_timeout_note(error: BaseException, explain: Callable[[BaseException], str]) -> None:
    """
    Explain an error that was raised after the deadline, if the timeout has caused it or one of its causes.

    If `error` was merely raised while such an error was being handled, the note goes on the earlier one.

    Args:
        explain: Returns a note that begins with `TIMED_OUT`, or "" for an error that a timeout cannot cause.
    """
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            add_timeout_note(member, explain)
        return
    cause = error
    for _ in range(_CHAIN_MAX):
        if _is_explained(error):
            return
        if note := explain(cause):
            add_explanation(error, note)
            return
        if cause.__cause__ is not None:
            cause = cause.__cause__
        elif cause.__context__ is not None:
            cause = cause.__context__
            error = cause  # the later errors were merely raised while this one was being handled
        else:
            return


def _is_explained(error: BaseException) -> bool:
    if isinstance(error, CoordError):
        return error.details.get("reason") == "deadline" or TIMED_OUT in error.message
    return bool(timeout_note_of(error))


def timeout_note_of(error: BaseException) -> str:
    """Return the first sentence of a timeout's note as a suffix for a message that quotes `error`, or else ""."""
    for note in getattr(error, "__notes__", ()):
        if isinstance(note, str) and note.startswith(TIMED_OUT):
            first_sentence, _, _ = note.partition(". ")
            return f". {first_sentence}"
    return ""
