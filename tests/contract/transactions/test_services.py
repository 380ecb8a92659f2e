"""Tests of calling another application's services by name, inside and outside transactions."""

from __future__ import annotations

import asyncio
import functools
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.api.base import ask_gen
from coordlib.api.transactions.callees.hosting import Host
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import (
    ConfigError,
    FlavourError,
    NoQuorum,
    ServiceError,
    ServiceUnreachable,
    TransactionAborted,
    UsageError,
)
from coordlib.machine.services import Services
from coordlib.node.network.call_client import WINDOW_CALLS
from coordlib.operations.request import OpGen
from coordlib.txn.branches import BranchFailed
from coordlib.wire.keys import generate_secret
from coordlib.wire.messages import RequestKind
from tests.support.clusters import ThreeMembers
from tests.support.locks import run_simulated
from tests.support.resources import OnePhaseStore, Store
from tests.support.settings import TRANSACTION_TIMEOUT

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


class Shelf:
    """A service that keeps its stock in memory, and relies on coordlib's journal to persist its prepared changes."""

    def __init__(self, cluster: coordlib.Cluster, pieces: int = 5) -> None:
        self._cluster = cluster
        self._lock = threading.Lock()
        self.pieces = pieces
        self.reserved = 0
        self.ended = threading.Event()

    def take(self, count: int) -> int:
        with self._cluster.transaction() as tx:
            tx.notes["count"] = tx.notes.get("count", 0) + count
            return self.pieces - self.reserved

    def fail(self) -> None:
        raise ValueError("no such piece")

    def add(self, a: int, *, b: int) -> int:
        return a + b

    def prepare(self, tx: Any) -> bytes | None:
        count = tx.notes.get("count", 0)
        if not count:
            return None
        with self._lock:
            if self.pieces - self.reserved < count:
                raise ValueError("not enough on the shelf")
            self.reserved += count
        return bytes([count])

    def restore(self, redo: bytes) -> None:
        self.reserved += redo[0]

    def commit(self, redo: bytes) -> None:
        with self._lock:
            self.reserved -= redo[0]
            self.pieces -= redo[0]
        self.ended.set()

    def abort(self, redo: bytes) -> None:
        with self._lock:
            self.reserved -= redo[0]
        self.ended.set()


@pytest.fixture
def shelf(cluster: coordlib.Cluster) -> Shelf:
    shelf = Shelf(cluster)
    cluster.participant("shelf")(shelf)
    cluster.host_services()
    return shelf


def test_a_service_is_called_without_a_transaction(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    service = cluster.service("shelf")
    assert service.add(1, b=2) == 3
    assert service.call("add", 3, b=4) == 7
    with pytest.raises(ServiceError, match="no such piece") as caught:
        service.fail()
    assert caught.value.type_name == "ValueError"
    with pytest.raises(ServiceError, match="has no operation 'prepare'; it has 'add', 'fail', 'take'"):
        service.prepare(None)  # the commit protocol's methods are not exposed


def test_a_service_takes_part_in_the_transaction_of_its_caller(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    orders, stock = cluster.resource(Store("orders")), cluster.map("stock")
    service = cluster.service("shelf")
    with cluster.transaction() as tx:
        assert service.take(2) == 5
        assert service.take(1) == 5
        tx.enlist(orders).append("order")
        stock["sold"] = 3
        assert shelf.pieces == 5
    assert (shelf.pieces, shelf.reserved, orders.rows, stock["sold"]) == (2, 0, ["order"], 3)
    with pytest.raises(TransactionAborted, match="not enough") as caught, cluster.transaction() as tx:
        service.take(9)
        tx.enlist(orders).append("order")
        stock["sold"] = 12
    assert caught.value.reason == "vote-no"
    assert (shelf.pieces, shelf.reserved, orders.rows, stock["sold"]) == (2, 0, ["order"], 3)
    counters = cluster._node.component(Coordinator).context.counters
    assert (counters["two_phase"], counters["log_entries"]) == (1, 1)


def test_a_read_only_service_is_finished_after_its_vote(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    orders = cluster.resource(Store("orders"))
    service = cluster.service("shelf")
    with cluster.transaction() as tx:
        assert service.add(1, b=2) == 3
        tx.enlist(orders).append("order")
    assert (orders.rows, orders.log) == (["order"], ["prepare", "commit"])
    with cluster.transaction() as tx:
        service.add(1, b=2)
        service.take(1)
        tx.enlist(orders).append("order")
    assert (shelf.pieces, len(orders.rows), cluster._node.component(Coordinator).context.counters["two_phase"]) == (
        4,
        2,
        2,
    )


def test_a_service_that_is_the_only_participant_commits_in_one_phase(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    service = cluster.service("shelf")
    with cluster.transaction():
        service.take(1)
    assert (shelf.pieces, shelf.reserved) == (4, 0)
    with pytest.raises(ValueError, match="no"), cluster.transaction():
        service.take(1)
        raise ValueError("no")
    host = cluster._node.component(Host)
    assert host.service_branches.live == {}
    assert (shelf.pieces, shelf.reserved) == (4, 0)
    assert "log_entries" not in cluster._node.component(Coordinator).context.counters


def test_a_failed_operation_dooms_the_transaction_even_if_the_error_is_caught(
    cluster: coordlib.Cluster, shelf: Shelf
) -> None:
    service = cluster.service("shelf")
    with pytest.raises(TransactionAborted, match="fail raised"), cluster.transaction():
        service.take(1)
        with pytest.raises(ServiceError):
            service.fail()
    assert (shelf.pieces, shelf.reserved) == (5, 0)


def test_a_service_enlists_databases_of_its_own(cluster: coordlib.Cluster) -> None:
    bills = cluster.resource(Store("bills"))
    prices = cluster.map("prices")
    prices["sku"] = 7

    @cluster.participant("billing")
    class Billing:
        def charge(self, sku: str) -> int:
            with cluster.transaction() as tx:
                price: int = prices[sku]
                tx.enlist(bills).append(f"{price}")
            return price

    cluster.host_services()
    with cluster.transaction():
        assert cluster.service("billing").charge("sku") == 7
        prices["sold"] = 1
        assert bills.rows == []
    assert (bills.rows, prices["sold"]) == (["7"], 1)
    bills.at, bills.problem = "prepare", BranchFailed("credit limit")
    with pytest.raises(TransactionAborted, match="credit limit"), cluster.transaction():
        cluster.service("billing").charge("sku")
        prices["sold"] = 2
    assert (bills.rows, prices["sold"]) == (["7"], 1)


def test_methods_whose_decorators_return_objects_are_exposed(cluster: coordlib.Cluster) -> None:
    class Traced:
        def __init__(self, method: Callable[..., int]) -> None:
            self._method = method

        def __get__(self, instance: object, owner: type) -> Callable[..., int]:
            return functools.partial(self, instance)

        def __call__(self, *arguments: object) -> int:
            return self._method(*arguments)

    @cluster.participant("prices")
    class Prices:
        def price(self, cents: int = 7) -> int:
            return cents

        cached = functools.cache(price)
        traced = Traced(price)
        fixed = functools.partialmethod(price, 7)
        dependency = functools.cache(subprocess.getoutput)

    cluster.host_services()
    prices = cluster.service("prices")
    assert [prices.call(name) for name in ("cached", "traced", "fixed")] == [7, 7, 7]
    with pytest.raises(ServiceError, match="has no operation"):
        prices.call("dependency")


def test_only_the_methods_of_the_class_are_exposed(cluster: coordlib.Cluster) -> None:
    def without_wraps(method: Callable[[Any], int]) -> Callable[[Any], int]:
        def wrapper(self: Any) -> int:
            return method(self)

        return wrapper

    class Base:
        @staticmethod
        def inherited() -> None: ...

    @cluster.participant("reports")
    class Reports(Base):
        error_class = ValueError
        function = subprocess.check_output
        static = staticmethod(subprocess.check_output)
        anonymous = staticmethod(lambda: "a default dependency")

        class Nested: ...

        def __init__(self) -> None:
            self.send = lambda: "an injected dependency"

        @property
        def sender(self) -> Callable[[], str]:
            return self.send

        @without_wraps
        def count(self) -> int:
            return 1

    cluster.host_services()
    for name in ("send", "sender", "error_class", "function", "static", "anonymous", "Nested", "__init__"):
        with pytest.raises(ServiceError, match=f"has no operation '{name}'; it has 'count', 'inherited'$"):
            cluster.service("reports").call(name)


def test_invalid_services_are_refused(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    with pytest.raises(UsageError, match="already"):
        cluster.participant("shelf")(shelf)

    class Incomplete:
        def prepare(self, tx: Any) -> bytes | None: ...

    with pytest.raises(UsageError, match="abort"):
        cluster.participant("half")(Incomplete)
    with pytest.raises(UsageError):
        cluster.service("")
    without_name: Any = cluster.participant
    with pytest.raises(UsageError, match="name of a service"):

        @without_name
        class Nameless: ...


@pytest.mark.sends_nothing
def test_invalid_ways_to_name_a_service_or_an_operation_are_refused(cluster: Any) -> None:
    with pytest.raises(UsageError, match="only allowed together with the class"):
        cluster.service("shelf", name="other")
    with pytest.raises(UsageError, match="give the name of an operation"):
        cluster.service("shelf").call(7)
    with pytest.raises(AttributeError, match="_private"):
        cluster.service("shelf")._private()
    with pytest.raises(AttributeError, match="only the public methods"):
        cluster.service(Shelf)._private()


def test_a_transaction_can_commit_after_one_service_too_many_was_refused(
    cluster: coordlib.Cluster, shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.api.transactions.calls.service_calls.SERVICES_MAX", 1)
    with cluster.transaction(timeout=300):
        cluster.service("shelf").take(2)
        with pytest.raises(UsageError, match="at most 1 services"):
            cluster.service("till").take(1)
    assert shelf.pieces == 3


def test_a_transaction_aborts_if_a_service_exits_while_it_prepares(cluster: coordlib.Cluster) -> None:
    class Exiting(Shelf):
        def prepare(self, tx: Any) -> bytes:
            sys.exit(1)

    shelf = Exiting(cluster)
    cluster.participant("shelf")(shelf)
    cluster.host_services()
    with pytest.raises(TransactionAborted), cluster.transaction(timeout=300):
        cluster.map("orders")["o-1"] = "placed"
        cluster.service("shelf").take(2)
    assert (shelf.pieces, len(cluster.map("orders"))) == (5, 0)
    assert cluster.service("shelf").add(1, b=2) == 3


def test_a_service_method_runs_in_the_transaction_of_its_caller(cluster: coordlib.Cluster) -> None:
    local = cluster.resource(OnePhaseStore("local"))
    observed: list[Any] = []

    @cluster.participant("till")
    class Till:
        def observe(self) -> None:
            with cluster.transaction() as tx:
                observed.extend((tx.gtid, tx.state))
                assert 0 < tx.remaining() <= TRANSACTION_TIMEOUT

        def doom(self) -> None:
            with cluster.transaction() as tx:
                tx.doom("out of stock")

        def swallow(self) -> None:
            with pytest.raises(ZeroDivisionError), cluster.transaction():
                raise ZeroDivisionError

        def undo(self) -> None:
            cluster.transaction().begin().rollback()

        def misuse(self) -> None:
            with cluster.transaction() as tx:
                observed.append(tx)
                with pytest.raises(UsageError, match="application that began"):
                    tx.before_commit(list)
                with pytest.raises(coordlib.errors.ResourceNotTwoPhase, match="'local'"):
                    tx.enlist(local)

    cluster.host_services()
    till = cluster.service("till")
    with cluster.transaction() as tx:
        till.observe()
        assert observed == [tx.gtid, "active"]
    for operation, why in (("doom", "out of stock"), ("swallow", "inner block"), ("undo", "inner block")):
        with pytest.raises(TransactionAborted, match=why), cluster.transaction():
            till.call(operation)
    with pytest.raises(TransactionAborted, match="application that began"), cluster.transaction():
        till.misuse()
        with pytest.raises(UsageError, match="has returned"):
            observed[-1].enlist(local)


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError("cannot be converted to a string")


def test_unusual_exceptions_and_unsendable_results_become_service_errors(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("CRITICAL", "coordlib")  # pytest-xdist cannot report a log that has a lone surrogate
    runs: list[str] = []
    cycle: list[Any] = []
    cycle.append(cycle)

    class Odd:
        def exit(self) -> None:
            runs.append("exit")
            sys.exit("shutting down")

        def raise_unprintable(self) -> None:
            runs.append("raise_unprintable")
            raise Unprintable

        def raise_huge(self) -> None:
            runs.append("raise_huge")
            raise ValueError("x" * 10_000_000)

        def raise_surrogate(self) -> None:
            runs.append("raise_surrogate")
            raise ValueError("\udcff")

        def return_cycle(self) -> Any:
            runs.append("return_cycle")
            return cycle

        def return_lock(self) -> Any:
            runs.append("return_lock")
            return threading.Lock()

        def return_huge(self) -> Any:
            runs.append("return_huge")
            return b"x" * 10_000_000

        def call_itself(self) -> None:
            runs.append("call_itself")
            cluster.service("odd").raise_surrogate()

        def answer(self) -> int:
            return 42

    cluster.participant("odd")(Odd())
    cluster.host_services()
    odd = cluster.service("odd")
    expected = {
        "exit": "SystemExit: shutting down",
        "raise_unprintable": "no message",
        "raise_huge": "10000000 characters",
        "raise_surrogate": "udcff",
        "return_cycle": "contains itself",
        "return_lock": "cannot be stored",
        "return_huge": "10000",
    }
    for operation, text in expected.items():
        with pytest.raises(ServiceError, match=text):
            odd.call(operation)
        with pytest.raises(TransactionAborted), cluster.transaction():
            odd.answer()
            with pytest.raises(ServiceError, match=text):
                odd.call(operation)
    with pytest.raises(TransactionAborted), cluster.transaction(), pytest.raises(ServiceError, match="udcff"):
        odd.call_itself()
    assert runs == [operation for operation in expected for _ in range(2)] + ["call_itself", "raise_surrogate"]
    host = cluster._node.component(Host)
    assert all(thread.is_alive() for thread in host._hosted["odd"].pool._threads)
    assert odd.answer() == 42


def test_an_async_cluster_hosts_coroutines() -> None:

    early = coordlib.AsyncCluster.local()

    @early.participant("greeter")  # declared before there is an event loop, as at import time
    class Greeter:
        async def greet(self) -> str:
            return f"hello from {type(asyncio.get_running_loop()).__name__}"

    async def main() -> None:
        async with early as cluster:
            await cluster.host_services()
            assert (await cluster.service("greeter").greet()).startswith("hello")
            loop, both = asyncio.get_running_loop(), asyncio.Barrier(2)

            @cluster.participant("stall")
            class Stall:
                pieces = 5

                async def meet(self) -> bool:
                    await both.wait()
                    return asyncio.get_running_loop() is loop

                async def take(self, count: int) -> int:
                    async with cluster.transaction() as tx:
                        tx.notes["count"] = tx.notes.get("count", 0) + count
                        return self.pieces

                def count(self) -> int:
                    return self.pieces

                async def exit(self) -> None:
                    sys.exit(3)

                def prepare(self, tx: Any) -> bytes | None:
                    return bytes([tx.notes["count"]]) if tx.notes else None

                def restore(self, redo: bytes) -> None: ...

                def commit(self, redo: bytes) -> None:
                    Stall.pieces -= redo[0]

                def abort(self, redo: bytes) -> None: ...

            stall = cluster.service("stall")
            assert list(await asyncio.gather(stall.meet(), stall.meet())) == [True, True]
            async with cluster.transaction():
                assert await stall.take(1) == 5
                await stall.take(1)
                await cluster.map("stock").put("sold", 2)
            assert (await stall.count(), await cluster.map("stock").get("sold")) == (3, 2)
            with pytest.raises(ServiceError, match="SystemExit"):
                await stall.exit()
            with pytest.raises(TransactionAborted):
                async with cluster.transaction():
                    await stall.take(1)
                    with pytest.raises(ServiceError, match="SystemExit"):
                        await stall.exit()
            assert await stall.count() == 3

            class Late:
                async def prepare(self, tx: Any) -> bytes | None: ...

            with pytest.raises(FlavourError, match="prepare"):
                cluster.participant("late")(Late)

    asyncio.run(main())


@pytest.mark.threads_only("this behaviour is specific to the sync API")
def test_a_sync_cluster_refuses_to_host_async_methods(cluster: coordlib.Cluster) -> None:
    """A sync cluster has no event loop in which to run the coroutine."""

    class Tasks:
        async def work(self) -> None: ...

    cluster.host_services()
    with pytest.raises(FlavourError, match="async def"):
        cluster.participant("tasks")(Tasks)
    assert "tasks" not in cluster._node.component(Host)._hosted


def test_a_failed_registration_can_be_retried_with_the_same_object(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.host_services()
    shelf, host = Shelf(cluster), cluster._node.component(Host)

    def no_quorum(name: str) -> OpGen[None]:
        raise NoQuorum("no leader")
        yield

    with monkeypatch.context() as patched:
        patched.setattr(host, "_register_gen", no_quorum)
        with pytest.raises(NoQuorum):
            cluster.participant("shelf")(shelf)
        with pytest.raises(UsageError, match="already"):
            cluster.participant("shelf")(Shelf(cluster))
    cluster.participant("shelf")(shelf)
    assert cluster.service("shelf").add(1, b=2) == 3
    with pytest.raises(UsageError, match="already"):
        cluster.participant("shelf")(shelf)


def test_a_cluster_that_is_merely_named_local_needs_a_journal_directory() -> None:
    """Only a cluster created by `coordlib.local()` may keep the journal in memory."""
    secret, endpoint = generate_secret(bytes), "memory://named-local"
    member = coordlib.Cluster("local", node="n1", members={"n1": endpoint}, secret=secret, transport="memory")
    client = coordlib.connect(endpoint, cluster="local", secret=secret, transport="memory")
    client.participant("till")(Shelf(client))
    with member, client, pytest.raises(ConfigError, match="directory"):
        client.host_services()


@pytest.mark.slow
@pytest.mark.usefixtures("no_wait_for_hosts")
def test_services_hosted_by_members_and_clients_take_part_in_a_transaction(
    start_three_members: Callable[..., ThreeMembers], tmp_path: Path
) -> None:
    three_members = start_three_members()
    host, caller = three_members.nodes["n1"], three_members.nodes["n2"]
    shelf = Shelf(host)
    host.participant("shelf")(shelf)
    host.host_services()
    with three_members.connect(name="till") as client:
        client.host_services()
        with pytest.raises(ConfigError, match="directory"):
            client.participant("till")(Shelf(client))
        till = Shelf(client)
        client.participant("till", directory=tmp_path / "till")(till)
        with caller.transaction():
            caller.service("shelf").take(2)
            caller.service("till").take(3)
        assert (shelf.pieces, till.pieces) == (3, 2)
        with pytest.raises(TransactionAborted), caller.transaction():
            caller.service("shelf").take(1)
            caller.service("till").take(9)
        assert (shelf.pieces, till.pieces, shelf.reserved, till.reserved) == (3, 2, 0, 0)
    with pytest.raises(ServiceUnreachable):
        caller.service("till").add(1, b=1)


@pytest.mark.slow
@pytest.mark.usefixtures("no_wait_for_hosts")
def test_a_dead_replica_is_skipped(start_three_members: Callable[..., ThreeMembers]) -> None:
    """
    A dead replica of a service stays registered until its session expires, so callers may still choose it.

    A call that was never delivered can safely be sent to another replica.
    """
    three_members = start_three_members()
    caller, host, dead_replica = three_members.nodes.values()
    shelf = Shelf(host, pieces=50)
    host.participant("shelf")(shelf)
    host.host_services()

    # Register a replica that accepts no calls, like a killed process whose session has not yet expired.
    dead_replica._node.run(ask_gen(dead_replica._node, RequestKind.COMMAND, Services.register.encode("shelf", "ghost")))
    service = caller.service("shelf")
    for number in range(4):
        assert service.add(number, b=1) == number + 1
        with caller.transaction():
            service.take(1)
            service.take(1)
    assert (shelf.pieces, shelf.reserved) == (42, 0)
    with pytest.raises(ServiceUnreachable), caller.transaction():
        host.close()
        service.take(1)


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_call_that_is_cancelled_before_it_is_sent_never_runs(in_transaction: bool) -> None:
    async def main(cluster: coordlib.AsyncCluster) -> None:
        printed, has_paper = [], asyncio.Event()

        @cluster.participant("printer")
        class Printer:
            async def submit(self, page: str) -> None:
                await has_paper.wait()
                printed.append(page)

        await cluster.host_services()
        printer = cluster.service("printer")
        earlier = asyncio.gather(*(printer.submit("earlier") for _ in range(WINDOW_CALLS)))
        await asyncio.sleep(1)  # in simulated time
        with pytest.raises(TransactionAborted, match="given up") if in_transaction else nullcontext():
            async with cluster.transaction() if in_transaction else nullcontext():
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(printer.submit("cancelled"), 1)
                has_paper.set()
                await earlier
                await asyncio.sleep(1)
        assert set(printed) == {"earlier"}

    run_simulated(main)
