"""Check that a failed transaction names its cause, and that one id connects its exception with the logs."""

from __future__ import annotations

import logging
import pickle
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from traceback import format_exception_only
from typing import Any

import pytest

import coordlib
from coordlib import TransactionAborted, TransactionConflict
from coordlib.errors import ServiceError, ServiceUnreachable
from tests.support.programs import until

WORDS_MAX = 50
TIMES = r"after [0-9.]+ s, with a timeout of 2 s"


class Declined(Exception):
    pass


class Payments:
    def __init__(self) -> None:
        self.may_return = threading.Event()

    def hang(self) -> None:
        self.may_return.wait(60)

    def crash(self) -> None:
        raise RuntimeError("the gateway is down")

    @coordlib.raises(Declined)
    def decline(self) -> None:
        raise Declined


@pytest.fixture
def payments(cluster: coordlib.Cluster) -> Iterator[Payments]:
    service = Payments()
    cluster.participant("payments")(service)
    cluster.host_services()
    yield service
    service.may_return.set()


def warnings_of(caplog: pytest.LogCaptureFixture, event: str = "transaction.aborted") -> list[logging.LogRecord]:
    return [each for each in caplog.records if each.levelno >= logging.WARNING and vars(each).get("event") == event]


def check_report(error: TransactionAborted, caplog: pytest.LogCaptureFixture, reason: str, opening: str) -> None:
    name = error.gtid.hex()
    assert (error.reason, len(name)) == (reason, 32)
    assert str(error).startswith(opening)
    assert str(error).count(name) == 1
    assert len("".join(format_exception_only(error)).split()) <= WORDS_MAX
    assert str(pickle.loads(pickle.dumps(error))) == str(error)
    (record,) = warnings_of(caplog)
    assert (vars(record)["gtid"], vars(record)["reason"]) == (name, reason)
    assert name in record.message


@pytest.mark.slow
@pytest.mark.parametrize("is_caught", [False, True])
def test_a_slow_service_is_named_with_the_times(
    cluster: coordlib.Cluster, payments: Payments, caplog: pytest.LogCaptureFixture, is_caught: bool
) -> None:
    caught_inside = [TransactionAborted] if is_caught else []
    with (
        pytest.raises(TransactionAborted, match=TIMES) as caught,
        cluster.transaction(timeout=2) as tx,
        suppress(*caught_inside),
    ):
        cluster.service("payments").call("hang")
    check_report(caught.value, caplog, "deadline", "payments.hang did not answer in time")
    assert caught.value.gtid == tx.gtid


@pytest.mark.slow
@pytest.mark.threads_only("the method is a plain function that uses the cluster object")
def test_a_service_logs_that_it_has_finished_too_late(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    @cluster.participant("reports")
    class Reports:
        def build(self) -> None:
            until(lambda: not cluster.current_transaction().remaining())

    cluster.host_services()
    with pytest.raises(TransactionAborted) as caught, cluster.transaction(timeout=2):
        cluster.service("reports").call("build")
    until(lambda: warnings_of(caplog, "transaction.late-call"))
    (record,) = warnings_of(caplog, "transaction.late-call")
    assert record.message.startswith(f"reports.build finished too late. Transaction {caught.value.gtid.hex()}")


@pytest.mark.usefixtures("payments")
def test_a_failing_service_and_its_caller_log_the_same_id(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(ServiceError) as caught, cluster.transaction():
        cluster.service("payments").call("crash")
    assert isinstance(caught.value, TransactionAborted)
    check_report(caught.value, caplog, "vote-no", "payments.crash raised RuntimeError: the gateway is down")
    (record,) = warnings_of(caplog, "service.raised")
    assert caught.value.gtid.hex() in record.message
    assert "in crash" in caplog.text
    assert not any("gateway" in message for message in caplog.messages)  # only the traceback may show it


@pytest.mark.usefixtures("payments")
def test_a_failing_service_is_logged_even_if_the_caller_raises_its_own_exception(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(LookupError, match=r"payments\.crash raised RuntimeError"), cluster.transaction():
        with suppress(ServiceError):
            cluster.service("payments").call("crash")
        raise LookupError
    assert len(warnings_of(caplog)) == 1


@pytest.mark.slow
def test_a_missing_service_is_reported_with_the_id(cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ServiceUnreachable) as caught, cluster.transaction(timeout=2) as tx:
        cluster.service("payments").call("charge")
    (record,) = warnings_of(caplog)
    for message in (str(caught.value), record.message):
        assert "'payments'" in message
        assert tx.gtid.hex() in message


@pytest.mark.usefixtures("payments")
def test_own_and_declared_exceptions_and_retried_conflicts_cause_no_warning(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    stock = cluster.map("stock")
    runs: list[int] = []

    @cluster.transactional
    def take() -> None:
        runs.append(stock.get("apples", 0))
        if len(runs) == 1:
            with coordlib.independent():
                stock["apples"] = 5
        stock["apples"] = runs[-1] - 1

    take()
    assert runs == [0, 5]
    with pytest.raises(ZeroDivisionError) as caught, cluster.transaction():
        stock["apples"] = 1 // 0
    assert not hasattr(caught.value, "__notes__")
    with pytest.raises(KeyError), cluster.transaction():
        stock["pears"]
    with pytest.raises(Declined), cluster.transaction():
        cluster.service("payments").call(Payments.decline)
    with pytest.raises(ServiceError), cluster.transaction():
        cluster.service("payments").call("decline")
    with pytest.raises(TransactionAborted) as aborted, cluster.transaction(), suppress(Declined):
        cluster.service("payments").call(Payments.decline)
    assert str(aborted.value).count("raised Declined") == 1
    assert warnings_of(caplog) == []
    assert warnings_of(caplog, "service.raised") == []


KEY = "ada@example.org"

READS: dict[str, tuple[Callable[[coordlib.Cluster], Any], Callable[[coordlib.Cluster], Any], str]] = {
    "key": (
        lambda cluster: cluster.map("{a}users").get(KEY),
        lambda cluster: cluster.map("{a}users").put(KEY, "a secret"),
        f"key '{KEY}' of map '{{a}}users'",
    ),
    "long key": (
        lambda cluster: cluster.map("{a}users").get(KEY * 100),
        lambda cluster: cluster.map("{a}users").put(KEY * 100, "a secret"),
        f"key '{(KEY * 3)[:39]}... of map '{{a}}users'",
    ),
    "range": (
        lambda cluster: cluster.map("{a}users").items(prefix=KEY),
        lambda cluster: cluster.map("{a}users").put(KEY, "a secret"),
        "map '{a}users'",
    ),
    "counter": (
        lambda cluster: cluster.counter("{a}hits").value(),
        lambda cluster: cluster.counter("{a}hits").add(),
        "counter '{a}hits'",
    ),
    "stream": (
        lambda cluster: cluster.stream("{a}order-1").version(),
        lambda cluster: cluster.stream("{a}order-1").append(("Paid", {"card": "a secret"})),
        "stream '{a}order-1'",
    ),
}


@pytest.mark.parametrize("is_at_commit", [False, True], ids=["at a read", "at the commit"])
@pytest.mark.parametrize("kind", READS)
def test_a_conflict_names_what_has_changed_and_keeps_keys_out_of_the_log(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, kind: str, is_at_commit: bool
) -> None:
    read, change, name = READS[kind]
    with pytest.raises(TransactionConflict) as caught, cluster.transaction() as tx:
        read(cluster)
        with coordlib.independent():
            change(cluster)
        cluster.map("{a}orders")[1] = "a secret"
        if not is_at_commit:
            cluster.counter("{a}other").value()
            pytest.fail("the read has not noticed the conflict")
    check_report(caught.value, caplog, "conflict", f"{name} was changed while")
    assert caught.value.gtid == tx.gtid
    assert "secret" not in str(caught.value) + caplog.text
    assert "ada@" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("retries", "reason"), [(1, "conflict"), (None, "deadline")])
def test_a_function_that_never_gets_through_is_reported_once(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, retries: int | None, reason: str
) -> None:
    stock = cluster.map("stock")

    @cluster.transactional(timeout=2, retries=retries)
    def take() -> None:
        stock["apples"] = stock.get("apples", 0) - 1
        with coordlib.independent():
            stock.add("apples", 1)

    with pytest.raises(TransactionConflict) as caught:
        take()
    check_report(caught.value, caplog, reason, "key 'apples' of map 'stock' was changed")
    assert "a key of map 'stock' was changed" in caplog.text
    assert bool(re.search(TIMES, str(caught.value))) == (reason == "deadline")


@pytest.mark.slow
@pytest.mark.threads_only("the holder is a thread")
@pytest.mark.parametrize("has_other_lock", [False, True])
def test_a_wait_for_a_lock_names_the_lock_and_its_holder(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, has_other_lock: bool
) -> None:
    with ThreadPoolExecutor(thread_name_prefix="exporter") as pool:
        assert pool.submit(cluster.lock("report").acquire).result()
        with pytest.raises(TransactionAborted, match=TIMES) as caught, cluster.transaction(timeout=2):
            if has_other_lock:
                cluster.lock("a").acquire()
            cluster.lock("report").acquire()
    check_report(caught.value, caplog, "deadline", "lock 'report' was not granted")
    assert "held by this process (thread 'exporter_0')" in str(caught.value)
    assert isinstance(caught.value, TransactionConflict) == has_other_lock


@pytest.mark.slow
@pytest.mark.threads_only("the holder is a thread")
def test_an_earlier_wait_that_has_used_most_of_the_time_comes_first(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    holder = cluster.lock("report")

    def release_late(tx: coordlib.Transaction) -> None:
        until(lambda: tx.remaining() < 1)
        holder.release()

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(holder.acquire).result()
        with pytest.raises(TransactionAborted) as caught, cluster.transaction(timeout=4) as tx:
            with coordlib.independent():
                pool.submit(release_late, tx)
            with cluster.lock("report"):
                until(lambda: not tx.remaining())
    check_report(caught.value, caplog, "deadline", "waiting for lock 'report' took ")


@pytest.mark.slow
def test_a_service_that_had_little_time_is_not_blamed_first(
    cluster: coordlib.Cluster, payments: Payments, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        pytest.raises(TransactionAborted, match=r"and then payments\.hang did not answer") as caught,
        cluster.transaction(timeout=4) as tx,
    ):
        until(lambda: tx.remaining() < 1.9)
        cluster.service("payments").call("hang")
    check_report(caught.value, caplog, "deadline", "earlier work took ")


def test_a_lost_lock_is_named(cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(TransactionAborted) as caught, cluster.transaction():
        with cluster.lock("{a}report"):
            cluster.map("{a}reports")[1] = "done"
        with coordlib.independent():
            cluster.lock("{a}report").break_(force=True)
    check_report(caught.value, caplog, "lock-lost", "lock '{a}report'")


@pytest.mark.slow
def test_slow_code_is_not_blamed_on_anything_else(cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(TransactionAborted, match=TIMES) as caught, cluster.transaction(timeout=2) as tx:
        until(lambda: not tx.remaining())
    check_report(caught.value, caplog, "deadline", "the application's own code and queries")
