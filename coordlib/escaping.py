"""
Escaping of text that is shown to people.

Names, owners, reasons and exception messages come from applications, which often take them from their own users. Such
text must neither control a terminal nor forge a line. Log records, commands, metrics and the status page all escape it
with this module. Backslashes are left alone, so escaping twice is harmless.
"""

from __future__ import annotations

import logging

__all__ = ["escape_record", "printable", "printable_lines"]


def printable(text: str) -> str:
    """Return the text as one line, with line breaks and other invisible characters escaped as in a Python literal."""
    if text.isprintable():
        return text
    return "".join(map(_escape_character, text))


def _escape_character(character: str) -> str:
    if character.isprintable():
        return character
    return repr(character)[1:-1]  # without the quotes


def printable_lines(text: str) -> str:
    """Escape multi-line text, indenting all lines after the first so that they cannot be mistaken for a new message."""
    first, *others = map(printable, text.split("\n"))
    lines = [first]
    for line in others:
        if line and not line.startswith("  "):
            line = f"  {line}"
        lines.append(line)
    return "\n".join(lines)


def escape_record(record: logging.LogRecord) -> bool:
    """
    Escape the message and traceback of a log record, leaving its other attributes unchanged.

    Use this as a log filter. It always returns True, so no record is dropped.
    """
    try:
        message = record.getMessage()
    except Exception:
        # The message cannot be formatted, for example because the `__str__` of an argument raises. Leave the record
        # unchanged, so that each log handler meets the same error and reports it in its own way.
        return True
    if not message.isprintable():
        record.msg = printable(message)
        record.args = ()  # the message is already formatted
    if record.exc_info and not record.exc_text:
        record.exc_text = logging.Formatter().formatException(record.exc_info)  # formatters reuse this text
    if record.exc_text:
        record.exc_text = printable_lines(record.exc_text)
    return True
