"""Check that application-supplied text is escaped in log records."""

from __future__ import annotations

import logging

import pytest

import coordlib.node.log_thread  # noqa: F401  # installs the filter
from coordlib.escaping import escape_record, printable

HOSTILE = "a\x1b[2J\x9b\u2028\r\nforged"


def test_ordinary_text_is_left_alone_and_nothing_is_escaped_twice() -> None:
    assert printable("Zürich 東京 C:\\temp") == "Zürich 東京 C:\\temp"
    assert printable(printable(HOSTILE)) == r"a\x1b[2J\x9b\u2028\r\nforged"


def test_neither_a_message_nor_an_exception_can_forge_a_log_line(caplog: pytest.LogCaptureFixture) -> None:
    error = ValueError(HOSTILE)
    logging.getLogger("coordlib").warning("%s failed at 100%%", HOSTILE, exc_info=error)
    message, exception, *rest = caplog.text.splitlines()
    assert message.endswith(printable(HOSTILE) + " failed at 100%")
    assert (exception, rest) == (r"ValueError: a\x1b[2J\x9b\u2028\r", ["  forged"])
    assert caplog.records[0].exc_info == (ValueError, error, None)


def test_a_record_that_cannot_be_formatted_is_passed_to_the_handlers_unchanged() -> None:
    record = logging.makeLogRecord({"msg": "%d", "args": ("text",)})
    assert escape_record(record)
    assert (record.msg, record.args) == ("%d", ("text",))
