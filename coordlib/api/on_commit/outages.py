"""
Telling an outage of a broker or a mail server from an error that would only happen again.

coordlib imports none of the clients, so their exceptions are recognised by name. Most libraries use the same few names.
"""

from __future__ import annotations

import sys
from typing import Final

from coordlib.txn.aborts import causes_of

__all__ = ["is_outage"]

_CLASS_NAMES: Final = frozenset(
    {
        *("OSError", "ConnectionError", "TimeoutError"),  # Python's own, and those of redis-py, Dramatiq and botocore
        "OperationalError",  # kombu, and databases that serve as a queue
        *("AMQPConnectionError", "RecoverableConnectionError"),  # pika and py-amqp
        *("ReadOnlyError", "OutOfMemoryError", "ClusterDownError", "TryAgainError"),  # Redis
    }
)
_REDIS_REPLIES: Final = ("NOREPLICAS", "MISCONF", "MASTERDOWN")  # redis-py has no class for these


def is_outage(error: BaseException) -> bool:
    """Return True if `error` kept a message from being published, but a later attempt may succeed."""
    return any(map(_is_temporary, causes_of(error)))


def _is_temporary(error: BaseException) -> bool:
    # The errors of smtplib and requests are `OSError`s even if the server has answered, so look for an answer first.
    smtplib = sys.modules.get("smtplib")
    if smtplib is not None and isinstance(error, smtplib.SMTPException):
        if isinstance(error, smtplib.SMTPRecipientsRefused):
            return any(code < 500 for code, _ in error.recipients.values())
        if isinstance(error, smtplib.SMTPResponseException):
            return bool(error.smtp_code < 500)
        return isinstance(error, smtplib.SMTPServerDisconnected)
    http_status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(http_status, int):
        return http_status == 429 or http_status >= 500
    names = {kind.__name__ for kind in type(error).__mro__}
    if "ResponseError" in names and any(reply in str(error) for reply in _REDIS_REPLIES):
        return True
    return not names.isdisjoint(_CLASS_NAMES)
