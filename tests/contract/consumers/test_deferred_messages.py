"""Tests of handlers whose transactions defer messages, which must be published before the event counts as handled."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.api.on_commit.deferral import defer
from tests.support.programs import until


class Broker:
    """Records the messages that it receives, and raises `error` instead while that is set."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error: Exception | None = error or ConnectionRefusedError()
        self.refusals = 0
        self.received: list[str] = []

    def publish(self, name: str) -> None:
        if self.error is not None:
            self.refusals += 1
            raise self.error
        self.received.append(name)

    def defer(self, name: str) -> None:
        defer(name, partial(self.publish, name), library="celery")


@pytest.fixture
def local() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


def pay(cluster: coordlib.Cluster) -> int:
    return cluster.stream("order").append(("Paid", {})).position


@pytest.mark.parametrize("kind", ["consumer_group", "projection"])
@pytest.mark.parametrize("way", ["outage", "other error", "hook"])
def test_a_retry_publishes_the_messages_without_repeating_the_transaction(
    local: coordlib.Cluster, kind: str, way: str
) -> None:
    broker = Broker(ValueError("wrong password") if way == "other error" else None)

    @local.transactional
    def handle(event: Any) -> None:
        local.counter("calls").add(1)
        for name in ("invoice", "receipt"):
            local.on_commit(partial(broker.publish, name)) if way == "hook" else broker.defer(name)

    with getattr(local, kind)("mail", {"Paid": handle}) as consumer:
        position = pay(local)
        until(lambda: "transaction has committed, but" in str(consumer.error))
        until(lambda: broker.refusals > 4)
        assert not consumer.wait(position, timeout=0)
        broker.error = None
        assert consumer.wait(position, timeout=60)
        assert broker.received == ["invoice", "receipt"]
        assert local.counter("calls").value() == 1
    local.close()  # makes a last attempt at whatever is still waiting in the background
    assert broker.received == ["invoice", "receipt"]


@pytest.mark.parametrize("is_hook", [False, True])
async def test_an_async_handlers_event_waits_for_its_messages(cluster: coordlib.AsyncCluster, is_hook: bool) -> None:
    broker = Broker()

    async def publish() -> None:
        broker.publish("invoice")

    async def handle(event: Any) -> None:
        async with cluster.transaction() as tx:
            await cluster.counter("calls").add(1)
            tx.on_commit(publish) if is_hook else broker.defer("invoice")

    async with cluster.consumer_group("mail", {"Paid": handle}) as group:
        appended = await cluster.stream("order").append(("Paid", {}))
        await asyncio.to_thread(until, lambda: group.error)
        assert not await group.wait(appended.position, timeout=0)
        broker.error = None
        assert await group.wait(appended.position, timeout=60)
        assert (broker.received, await cluster.counter("calls").value()) == (["invoice"], 1)


def test_the_next_worker_sends_the_message_of_one_that_has_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.api.on_commit.republishing.MESSAGES_MAX", 0)
    broker = Broker()
    with coordlib.local() as cluster:
        handlers = {"Paid": cluster.transactional(lambda event: broker.defer("invoice"))}
        position = pay(cluster)
        with cluster.consumer_group("mail", handlers) as group:
            until(lambda: group.error)
        broker.error = None
        with cluster.consumer_group("mail", handlers) as group:
            assert group.wait(position, timeout=60)
    assert broker.received == ["invoice"]


def test_a_handler_that_fails_after_its_commit_is_repeated_only_once_its_message_is_out(
    local: coordlib.Cluster,
) -> None:
    broker = Broker()
    calls = []

    def handle(event: Any) -> None:
        calls.append(broker.received.copy())
        if len(calls) == 1:
            with local.transaction():
                broker.defer("invoice")
            raise ZeroDivisionError

    with local.consumer_group("mail", {"Paid": handle}) as group:
        position = pay(local)
        until(lambda: isinstance(group.error, coordlib.CoordError))
        broker.error = None
        assert group.wait(position, timeout=60)
    assert calls == [[], ["invoice"]]


def test_a_replay_fails_until_the_message_is_published(local: coordlib.Cluster) -> None:
    broker = Broker(ValueError("wrong password"))
    handlers = {"Paid": local.transactional(lambda event: broker.defer("invoice"))}
    position = pay(local)
    with local.consumer_group("mail", handlers, attempts=1) as group:
        until(group.parked)
    (parked,) = group.parked()
    assert "invoice failed: ValueError: wrong password" in parked.error
    with pytest.raises(coordlib.CoordError, match="wrong password"):
        group.replay(position)
    broker.error = None
    group.replay(position)
    assert (broker.received, group.parked()) == (["invoice"], [])


def test_the_handler_is_repeated_if_its_message_could_miss_a_thread_local(
    local: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    undeclared = Mock(explain_undeclared=lambda: "the tenant is not declared")
    monkeypatch.setattr("coordlib.api.on_commit.hook_runner.process_hook_states", [undeclared])
    broker = Broker()

    @local.transactional
    def handle(event: Any) -> None:
        if broker.refusals:
            broker.error = None
        defer("mail", partial(broker.publish, "mail"), is_self_contained=False)

    with local.consumer_group("mail", {"Paid": handle}) as group:
        assert group.wait(pay(local), timeout=60)
    assert (broker.refusals, broker.received) == (1, ["mail"])


def test_dropped_messages_and_the_bugs_of_hooks_do_not_hold_an_event(local: coordlib.Cluster) -> None:
    broker = Broker()

    def handle(event: Any) -> None:
        with suppress(KeyError), local.transaction():
            broker.defer("aborted")
            raise KeyError
        with local.transaction() as tx:
            tx.on_commit(lambda: 1 / 0)
            with suppress(KeyError), tx.savepoint():
                broker.defer("rolled back")
                raise KeyError

    with local.consumer_group("mail", {"Paid": handle}, attempts=1) as group:
        assert group.wait(pay(local), timeout=60)
        assert (group.parked(), broker.refusals) == ([], 0)
