"""
Holding back Django's mail until the transaction that sends it commits. `queues` says in which transactions.

Every way of sending mail ends in the `send_messages` method of a backend, so that is the method that we patch. It
copies and validates the messages at once, and reports them as sent. The real method receives the copies after the
commit, and is never called after an abort.

Django's error reports to the administrators are the exception. They are sent at once, because the failure that they
report also aborts the transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import copy, deepcopy
from email.message import Message
from functools import partial
from smtplib import SMTPDataError, SMTPException, SMTPRecipientsRefused
from typing import Any, Final

from django.conf import settings
from django.core import mail
from django.core.mail.backends import smtp
from django.utils.functional import Promise

from coordlib.api.context.independence import IndependentBlock
from coordlib.api.on_commit.deferral import defer, is_deferring
from coordlib.api.on_commit.outages import is_outage
from coordlib.databases.django.catalogue import DJANGO
from coordlib.integrations.deferral.queues import scope_deferring
from coordlib.patches import Function, PatchSet, When

__all__ = ["DEFERRAL"]

DEFERRAL: Final = PatchSet(DJANGO, When.DEFERRAL)

_Send = Callable[[Any, list[mail.EmailMessage]], object]

DATABASE_BACKENDS: Final = ("mailer.backend", "post_office.backends")
"""The modules whose backends save mail through the ORM, so that it already commits with the transaction."""


@DEFERRAL.wrapper(
    "django.core.mail.backends.base",
    "BaseEmailBackend.send_messages",
    reason="Defers mail, in every subclass.",
    in_subclasses=True,
)
def _wrap_send(send: Function) -> Function:
    def send_messages(backend: Any, /, *arguments: Any, **options: Any) -> Any:
        if scope_deferring("django-mail") is None or _saves_to_database(backend):
            return send(backend, *arguments, **options)
        if arguments:
            given = arguments[0]
        elif "messages" in options:  # Django's own backends disagree about the name of the parameter
            given = options.pop("messages")
        else:
            given = options.pop("email_messages")
        messages = [_snapshot(backend, message) for message in given or () if message.recipients()]

        def send_now(through: Any, batch: list[mail.EmailMessage]) -> object:
            return send(through, batch, *arguments[1:], **options)

        if send.__module__ == smtp.__name__:  # an override may choose its server, so it must open the connection itself
            publish = partial(_send_one_by_one, send_now, backend, messages.copy(), [])
        else:
            publish = partial(_send_together, send_now, backend, messages)
        if messages:
            # The log identifies the mail by its backend, because subjects and addresses are personal data.
            path = f"{type(backend).__module__}.{type(backend).__name__}"
            # Django's own SMTP backend needs nothing from the request. Another one may choose its server by the
            # customer (the tenant) that the request is for, and a backend for tests may stand in for such a one.
            defer(f"mail through {path}", publish, is_self_contained=type(backend) is smtp.EmailBackend)
        return len(messages)

    return send_messages


def _send_together(send: _Send, backend: Any, messages: list[mail.EmailMessage]) -> None:
    sent = send(backend, messages)
    # With `fail_silently`, a backend only reveals a failure by returning a lower count. The sender has already been
    # given the full count, so raise an error, which is logged.
    if isinstance(sent, int) and sent < len(messages) and getattr(backend, "fail_silently", False):
        raise SMTPException(f"the backend sent {sent} of {len(messages)} messages, and hid the error")


def _send_one_by_one(send: _Send, backend: Any, unsent: list[mail.EmailMessage], refusals: list[Exception]) -> None:
    """
    Send mail over one SMTP connection, and remove it from `unsent`, so that a retry after an outage skips it.

    A mail that the server refuses does not stop the others. If the refusal is temporary, as for a full mailbox, the
    mail stays in `unsent`. Otherwise, its error is added to `refusals`, which are raised once nothing is left to retry.
    """
    # The application may be using its backend in another thread, and `fail_silently` would hide an outage.
    backend = copy(backend)
    backend.connection = None
    backend.fail_silently = False
    temporary_refusal = None
    try:
        backend.open()
        for message in unsent.copy():
            try:
                send(backend, [message])
            except Exception as error:
                if not is_outage(error):
                    refusals.append(error)
                elif isinstance(error, SMTPRecipientsRefused | SMTPDataError):
                    temporary_refusal = error
                    continue
                else:
                    raise
            unsent.remove(message)
    finally:
        with suppress(OSError):
            backend.close()
    if temporary_refusal is not None:
        raise temporary_refusal
    if refusals:
        raise ExceptionGroup("the server has refused some of the mail", refusals)


def _saves_to_database(backend: object) -> bool:
    return any(cls.__module__ in DATABASE_BACKENDS for cls in type(backend).__mro__)


def _snapshot(backend: object, message: mail.EmailMessage) -> mail.EmailMessage:
    """Return a copy of `message` in the current language, or raise the error that an invalid message would cause."""
    saved = copy(message)
    vars(saved).update(_resolve(vars(message)))
    # The results of the following calls are not needed. They raise an error if a header or an address is invalid.
    saved.message()
    if isinstance(backend, smtp.EmailBackend):
        for address in (saved.from_email, *saved.recipients()):
            if hasattr(backend, "prep_address"):  # Django 6
                backend.prep_address(address)
            else:
                mail.message.sanitize_address(address, saved.encoding or settings.DEFAULT_CHARSET)
    return saved


def _resolve(value: Any) -> Any:
    """Copy containers and attachments, and translate lazy strings. Other objects, such as connections, are shared."""
    match value:
        case Promise():
            return str(value)
        case Message():
            return deepcopy(value)
        case dict():
            return {key: _resolve(item) for key, item in value.items()}
        case list():
            return [_resolve(item) for item in value]
        case tuple():
            make = getattr(value, "_make", tuple)  # a named tuple keeps its class
            return make(map(_resolve, value))
    return value


@DEFERRAL.wrapper(
    "django.utils.log",
    "AdminEmailHandler.send_mail",
    reason="Sends error reports at once, in every subclass, because a failed request aborts.",
    in_subclasses=True,
)
def _wrap_error_report(send: Function) -> Function:
    def send_at_once(*arguments: Any, **options: Any) -> Any:
        if not is_deferring():
            return send(*arguments, **options)
        with IndependentBlock():
            return send(*arguments, **options)

    return send_at_once
