"""Django's mail waits for the commit. These tests use a real SMTP server."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from email.message import Message
from typing import Any

import django
import pytest
from aiosmtpd import handlers
from aiosmtpd.controller import Controller
from django.conf import settings
from django.core import mail
from django.core.mail.backends.base import BaseEmailBackend
from django.test import override_settings
from django.utils import translation
from django.utils.log import AdminEmailHandler

import coordlib
from coordlib import Cluster, TransactionAborted
from coordlib.testing.ports import free_port
from tests.support.programs import until

# Django 6.1 deprecates the settings and functions that the older versions need.
pytestmark = pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning")

LETTER = ("Thank you.", "shop@example.com", ["ada@example.com"])


@pytest.fixture(autouse=True)
def subjects() -> Iterator[list[str]]:
    """The subjects of the mail that the server has received."""
    received: list[str] = []

    class Inbox(handlers.Message):
        def handle_message(self, message: Message) -> None:
            received.append(str(message["Subject"]))

    coordlib.defer_until_commit("django-mail")
    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, TIME_ZONE="UTC")
    django.setup()
    server = Controller(Inbox(), "127.0.0.1", free_port(), ready_timeout=60, server_hostname="localhost")
    server.start()
    with override_settings(EMAIL_HOST=server.hostname, EMAIL_PORT=server.port):
        yield received
    server.stop()


def test_mail_is_sent_after_the_commit_as_it_was_written(cluster: Cluster, subjects: list[str]) -> None:
    with cluster.transaction():
        with translation.override("de"):
            assert mail.send_mail(translation.gettext_lazy("Monday"), *LETTER, html_message="<p>Danke.</p>") == 1
        assert mail.send_mass_mail([("one", *LETTER), ("two", *LETTER)]) == 2
        with mail.get_connection() as connection:
            message = mail.EmailMessage("three", *LETTER, connection=connection)
            message.send()
            message.subject = "four"
            connection.send_messages(email_messages=[message])
            message.to.clear()
        assert subjects == []
    assert subjects == ["Montag", "one", "two", "three", "four"]


def test_an_abort_drops_mail_except_for_error_reports_and_independent_mail(
    cluster: Cluster, subjects: list[str]
) -> None:
    settings.SECRET_KEY = "test"  # the report lists every setting; the fixture undoes this
    with pytest.raises(TransactionAborted), cluster.transaction() as tx:
        mail.send_mail("receipt", *LETTER)
        with coordlib.independent():
            mail.send_mail("alert", *LETTER)
        with override_settings(ADMINS=[("Ops", "ops@example.com")]):
            AdminEmailHandler().emit(logging.makeLogRecord({"levelname": "ERROR", "msg": "crashed"}))
        tx.doom("declined")
    assert subjects == ["alert", "[Django] ERROR: crashed"]


def test_the_sender_learns_of_an_invalid_header_or_address(cluster: Cluster) -> None:
    with cluster.transaction():
        with pytest.raises(ValueError, match="Header values"):
            mail.send_mail("two\nlines", *LETTER)
        with pytest.raises(ValueError, match="Invalid address"):
            mail.EmailMessage("receipt", bcc=["a@example.com, b@example.com"]).send()


@pytest.mark.parametrize("fail_silently", [False, True])
def test_mail_is_retried_without_repeating_what_was_sent_or_refused(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, fail_silently: bool
) -> None:
    replies = {
        "first": ["250 OK"],
        "unknown": ["550 No such user"],
        "busy": ["450 Later", "250 OK"],
        "last": ["250 OK"],
    }
    attempts = []

    class Inbox:
        async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
            name = envelope.rcpt_tos[0].partition("@")[0]
            attempts.append(name)
            return replies[name].pop(0)

    server = Controller(Inbox(), "127.0.0.1", free_port(), ready_timeout=60, server_hostname="localhost")
    with override_settings(EMAIL_PORT=server.port), cluster.transaction():
        letters = [("receipt", "", "shop@example.com", [f"{name}@example.com"]) for name in replies]
        mail.send_mass_mail(letters, fail_silently=fail_silently)
    server.start()
    try:
        until(lambda: "is given up" in caplog.text)
    finally:
        server.stop()
    assert attempts == ["first", "unknown", "busy", "last", "busy"]
    assert "No such user" in caplog.text


def test_a_failure_that_another_backend_hides_is_logged(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    class Silent(BaseEmailBackend):  # type: ignore[misc]
        def send_messages(self, messages: Any) -> int:
            return 0

    with cluster.transaction():
        mail.send_mail("receipt", *LETTER, connection=Silent(fail_silently=True))
    assert "sent 0 of 1" in caplog.text


def test_a_new_backend_is_deferred_unless_it_is_known_to_use_the_database(cluster: Cluster) -> None:
    senders = []

    class Mixin:
        def send_messages(self, messages: Any) -> None:
            senders.append(type(self).__module__)

    with cluster.transaction():
        for module in ("shop.mail", "mailer.backend"):
            backend = type("Backend", (Mixin, BaseEmailBackend), {"__module__": module})
            mail.send_mail("receipt", *LETTER, connection=backend())
        assert senders == ["mailer.backend"]
    assert senders == ["mailer.backend", "shop.mail"]
