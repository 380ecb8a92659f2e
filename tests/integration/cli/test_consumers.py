"""Tests of `coordlib consumers`."""

from __future__ import annotations

import json

import pytest

from tests.support.command_line import CommandLine
from tests.support.consumer_groups import ManualWorker, pay


@pytest.fixture
def cli(solo, monkeypatch, capsys):
    cli = CommandLine(monkeypatch, capsys)
    cli.use(solo)
    return cli


@pytest.fixture
def cluster(solo):
    return solo.clusters["solo"]


def failing_worker(cluster, **options):
    """Return a worker that has parked events 1 and 2, and the mutable set of positions at which it fails."""
    bad = {1, 2}
    worker = ManualWorker(cluster, "one", lambda event: 1 / (event.position not in bad), **options)
    pay(cluster, 1, 2, 1)
    worker.until(lambda: len(worker.group.parked()) == 2)
    return worker, bad


def states(cli):
    return {row["position"]: row["state"] for row in json.loads(cli("consumers parked mails --json"))}


def test_the_list_has_groups_and_projections_with_their_lag(cli, cluster):
    assert cli("consumers list").strip() == "no consumers"
    failing_worker(cluster, retry_delay=0)
    with cluster.projection("sales", {"Paid": lambda event, view: None}, into=cluster.map("sums")) as sales:
        assert sales.wait(3)
    pay(cluster, 3)
    rows = json.loads(cli("consumers list --json"))
    shown = [(row["name"], row["kind"], row["lag"], row["workers"], row["parked"], row["held"]) for row in rows]
    assert shown == [("mails", "group", 4, 1, 2, 2), ("sales@sums", "projection", 1, None, None, None)]


def test_a_held_stream_continues_once_its_event_is_discarded(cli, cluster):
    worker, _bad = failing_worker(cluster, retry_delay=0)
    assert states(cli) == {1: "retrying", 2: "retrying"}
    cli("consumers discard mails 1 3", code=1)
    assert "no parked event at position 3" in cli.errors
    worker.until(lambda: worker.handled == [3])
    assert states(cli) == {2: "retrying"}


def test_the_workers_attempt_an_event_that_was_given_up_once_more(cli, cluster):
    worker, bad = failing_worker(cluster, attempts=1, retry_delay=0)
    assert states(cli) == {1: "given up", 2: "given up"}
    bad.remove(2)
    cli("consumers retry mails")
    worker.until(lambda: states(cli) == {1: "given up"})
    assert worker.handled == [3, 2]


def test_an_event_that_needs_a_handler_is_listed_until_its_type_is_retired(cli, cluster):
    with cluster.consumer_group("mails", {"Refunded": print}):
        pass
    worker = ManualWorker(cluster, "one")
    worker.until(lambda: len(worker.share()) == 32)
    cluster.stream("order-1").append(("Refunded", {}))
    worker.until(lambda: states(cli) == {1: "needs a handler"})
    cli("consumers retire mails refunded", code=1)
    assert "does not wait" in cli.errors
    repaired = ManualWorker(cluster, "two", types=["Refunded"])
    repaired.share()
    assert states(cli) == {1: "catching up"}
    repaired.lose_ephemeral_key()
    cli("consumers retire mails Refunded")
    worker.until(lambda: states(cli) == {})


@pytest.mark.parametrize("command", ["parked mail", "retry mail", "discard mail 1", "retire mail Paid"])
def test_a_misspelt_group_is_an_error(cli, cluster, command):
    failing_worker(cluster, attempts=1)
    assert "there is no consumer group 'mail'" in cli.refusal(f"consumers {command}")
