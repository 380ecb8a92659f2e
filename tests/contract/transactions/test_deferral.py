"""Tests of messages that wait for the commit, whichever library sends them, and of the context of hooks."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

import pytest

import coordlib
from coordlib.api.on_commit.deferral import defer
from tests.support.programs import until
from tests.support.services import call

tenant = ContextVar("tenant", default="public")


@pytest.mark.parametrize("is_callee", [False, True])
def test_each_hook_sees_the_variables_from_when_it_was_registered(cluster: coordlib.Cluster, is_callee: bool) -> None:
    seen = []

    def register(tx: Any) -> None:
        for name in ("acme", "globex"):
            token = tenant.set(name)
            tx.on_commit(lambda: seen.append(tenant.get()))
            tenant.reset(token)
        tx.on_commit(lambda: seen.append(tenant.get()))

    with cluster.transaction() as tx:
        call(cluster, register) if is_callee else register(tx)
    until(lambda: len(seen) == 3)
    assert (seen, tenant.get()) == (["acme", "globex", "public"], "public")


async def test_an_async_hook_keeps_its_variables_while_it_awaits(cluster: coordlib.AsyncCluster) -> None:
    log = cluster.map("log")

    async def hook() -> None:
        await log.put("before", tenant.get())
        await log.put("after", tenant.get())

    async with cluster.transaction() as tx:
        token = tenant.set("acme")
        tx.on_commit(hook)
        tenant.reset(token)
    assert (await log.snapshot(), tenant.get()) == ({"before": "acme", "after": "acme"}, "public")


def test_the_messages_of_hosted_services_and_thread_pools_follow_the_outcome() -> None:
    sent: list[str] = []

    class Mailer:
        def send(self, name: str) -> None:
            defer(name, partial(sent.append, name))

    with coordlib.local() as cluster, ThreadPoolExecutor(1) as pool:
        cluster.participant("mailer")(Mailer)
        cluster.host_services()
        for name in ("aborted", "committed"):
            with suppress(coordlib.TransactionAborted), cluster.transaction() as tx:
                cluster.service("mailer").send(f"{name} call 1")
                cluster.service("mailer").send(f"{name} call 2")
                pool.submit(Mailer().send, f"{name} job").result()
                assert sent == []
                if name == "aborted":
                    tx.doom()
    assert sorted(sent) == ["committed call 1", "committed call 2", "committed job"]


def test_a_task_that_outlives_its_transaction_can_only_send_after_a_commit() -> None:
    sent: list[str] = []
    with coordlib.local() as cluster:
        with cluster.transaction():
            committed = copy_context()
        with suppress(KeyError), cluster.transaction():
            aborted = copy_context()
            raise KeyError
        committed.run(defer, "receipt", partial(sent.append, "committed"))
        with pytest.raises(coordlib.UsageError, match=r"receipt comes from .* coordlib.independent"):
            aborted.run(defer, "receipt", partial(sent.append, "aborted"))
    assert sent == ["committed"]


def test_a_failure_to_publish_is_logged_and_counted_and_spares_later_messages(caplog: pytest.LogCaptureFixture) -> None:
    sent: list[str] = []
    with coordlib.local() as cluster:
        metrics = cluster.metrics()
        with cluster.transaction():
            defer("send_receipt", lambda: 1 / 0)
            defer("ship", partial(sent.append, "ship"))
        samples = [sample for metric in metrics.collect() for sample in metric.samples]
    errors = {each.labels["operation"]: each.value for each in samples if each.name.endswith("operation_errors_total")}
    assert (sent, errors) == (["ship"], {"transactions.publish": 1})
    assert "send_receipt could not be published" in caplog.text


class Broker:
    """Records the messages that it receives, and refuses connections until `is_up` is set."""

    def __init__(self) -> None:
        self.is_up = threading.Event()
        self.received: list[object] = []

    def send(self, name: str, library: str = "") -> None:
        defer(name, partial(self._publish, name), library=library)

    def _publish(self, name: str) -> None:
        if not self.is_up.is_set():
            raise ConnectionRefusedError
        self.received.append((name, tenant.get()))


def given_up(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage().split()[0] for record in caplog.records if record.levelname == "ERROR"]


def test_a_retried_message_does_not_see_the_variables_that_another_one_has_set() -> None:
    def publish() -> None:
        if not is_up.is_set():
            raise ConnectionRefusedError
        seen.append(tenant.get())
        tenant.set("acme")

    is_up, seen = threading.Event(), list[str]()
    with coordlib.local() as cluster:
        with cluster.transaction():
            defer("first", publish, library="celery")
            defer("second", publish, library="celery")
        is_up.set()
        until(lambda: len(seen) == 2)
    assert seen == ["public", "public"]


def test_messages_are_retried_in_order_with_their_variables_and_delay_no_other_library(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    down, up = Broker(), Broker()
    up.is_up.set()
    with cluster.transaction():
        token = tenant.set("acme")
        down.send("chord", "celery")
        tenant.reset(token)
        up.send("mail")
        cluster.on_commit(down.is_up.set)
        defer("broken", lambda: 1 / 0, library="celery")
        down.send("task", "celery")
    assert up.received == [("mail", "public")]
    until(lambda: len(down.received) == 2)
    assert down.received == [("chord", "acme"), ("task", "public")]
    assert given_up(caplog) == ["broken"]


@pytest.mark.parametrize("bound", ["RETRY_FOR_MS", "MESSAGES_MAX"])
def test_a_message_beyond_the_bounds_is_logged_as_an_error(
    bound: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(f"coordlib.api.on_commit.republishing.{bound}", 0)
    with coordlib.local() as cluster:
        with cluster.transaction():
            Broker().send("invoice")
        until(lambda: given_up(caplog))
    assert given_up(caplog) == ["invoice"]


def test_closing_makes_a_last_attempt_and_logs_what_is_left(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("coordlib.api.on_commit.republishing.PAUSE_MS", 3_600_000)
    down, recovered = Broker(), Broker()
    with coordlib.local() as cluster:
        with cluster.transaction():
            down.send("invoice")
            recovered.send("receipt")
        recovered.is_up.set()
    assert (recovered.received, given_up(caplog)) == ([("receipt", "public")], ["invoice"])
