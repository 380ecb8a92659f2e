"""
Explaining the errors that a transaction's timeout causes.

A database enforces the timeout by cancelling a statement or closing the connection, which its driver reports as a fault
of the server. The user would not learn from such an error that the timeout was the cause. Applications and ORMs catch
these errors by class, so we add a note (PEP 678) that says so instead of replacing them.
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
    Add a note to an error that was raised after the transaction's deadline, if the timeout is what caused it.

    The driver's error may be hidden behind others, so this searches the chain of exceptions. If an ORM has wrapped it
    with `raise ... from`, the note goes on the wrapper. If an unrelated error was raised while it was being handled,
    the note goes on the error that was being handled, because the timeout does not explain the later one.

    Args:
        explain: Returns a note that begins with `TIMED_OUT`, or "" for an error that a timeout cannot cause.
    """
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            add_timeout_note(member, explain)
        return
    recipient = error  # the exception that gets the note
    examined = error
    for _ in range(_CHAIN_MAX):
        if _is_explained(recipient):
            return
        if note := explain(examined):
            add_explanation(recipient, note)
            return
        if examined.__cause__ is not None:
            examined = examined.__cause__
        elif examined.__context__ is not None:
            examined = examined.__context__
            recipient = examined  # the errors examined so far were not caused by this one, so they get no note
        else:
            return


def _is_explained(error: BaseException) -> bool:
    """Return True if the message or the notes of `error` already mention the timeout."""
    if isinstance(error, CoordError):
        return error.details.get("reason") == "deadline" or TIMED_OUT in error.message
    return bool(timeout_note_of(error))


def timeout_note_of(error: BaseException) -> str:
    """
    Return the first sentence of the note about a timeout on `error`, or "" if it has no such note.

    `str(error)` leaves out notes. The result begins with ". ", so that it can be appended to a message that quotes it.
    """
    for note in getattr(error, "__notes__", ()):
        if isinstance(note, str) and note.startswith(TIMED_OUT):
            first_sentence, _, _ = note.partition(". ")
            return f". {first_sentence}"
    return ""
