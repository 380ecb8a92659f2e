"""
Holding back Django's mail until the transaction that sends it commits. `coordlib.defer_until_commit` installs this.

Every way of sending mail ends in the `send_messages` method of a backend, so that is the method that we patch. It
copies and validates the messages at once, and reports them as sent. The real method receives the copies after the
commit, and is never called after an abort.

Django's error reports to the administrators are the exception. They are sent at once, because the failure that they
report also aborts the transaction.
"""

from __future__ import annotations

from copy import copy, deepcopy
from email.message import Message
from smtplib import SMTPException
from typing import Any, Final

from django.conf import settings
from django.core import mail
from django.core.mail.backends import smtp
from django.utils.functional import Promise

from coordlib.api.context.deferral import defer, is_deferring
from coordlib.api.context.independence import IndependentBlock
from coordlib.databases.django.catalogue import DJANGO
from coordlib.patches import Function, PatchSet, When

__all__ = ["DEFERRAL"]

DEFERRAL: Final = PatchSet(DJANGO, When.DEFERRAL)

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
        if not is_deferring() or _saves_to_database(backend):
            return send(backend, *arguments, **options)
        if arguments:
            given = arguments[0]
        elif "messages" in options:  # Django's own backends disagree about the name of the parameter
            given = options.pop("messages")
        else:
            given = options.pop("email_messages")
        messages = [_snapshot(backend, message) for message in given or () if message.recipients()]

        def publish() -> None:
            sent = send(backend, messages, *arguments[1:], **options)
            # With `fail_silently`, a backend only reveals a failure by returning a lower count. The sender has already
            # been given the full count, so raise an error, which is logged.
            if isinstance(sent, int) and sent < len(messages) and getattr(backend, "fail_silently", False):
                raise SMTPException(f"the backend sent {sent} of {len(messages)} messages, and hid the error")

        if messages:
            # The log identifies the mail by its backend, because subjects and addresses are personal data.
            path = f"{type(backend).__module__}.{type(backend).__name__}"
            # Django's own backends are self-contained: they need nothing from the request. Another backend may choose
            # its server by the customer (the tenant) that the request is for.
            defer(f"mail through {path}", publish, is_self_contained=path.startswith("django.core.mail."))
        return len(messages)

    return send_messages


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
