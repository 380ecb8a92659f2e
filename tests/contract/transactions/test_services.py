"""Services of other applications, called by name, inside and outside of transactions."""

from __future__ import annotations

import asyncio
import functools
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib.api.base import ask_gen
from coordlib.api.transactions.hosting import Host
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
from coordlib.operations.request import OpGen
from coordlib.txn.branches import BranchFailed
from coordlib.wire.keys import generate_secret
from coordlib.wire.messages import RequestKind
from tests.support.clusters import ThreeMembers
from tests.support.resources import OnePhaseStore, Store

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


class Shelf:
    """A service without a database. Its state is in memory, and its promises are in the journal."""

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
    """Arguments and results are values. An error of the operation is raised as ServiceError."""
    service = cluster.service("shelf")
    assert service.add(1, b=2) == 3
    assert service.call("add", 3, b=4) == 7
    with pytest.raises(ServiceError, match="no such piece") as caught:
        service.fail()
    assert caught.value.type_name == "ValueError"
    with pytest.raises(ServiceError, match="has no operation 'prepare'; it has 'add', 'fail', 'take'"):
        service.prepare(None)  # not for callers


def test_a_service_takes_part_in_its_caller_s_transaction(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    """With a map and a database: all or nothing, decided by one log entry."""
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
    counters = cluster._coordinator.context.counters
    assert (counters["two_phase"], counters["log_entries"]) == (1, 1)


def test_a_service_that_only_reads_ends_with_its_vote(cluster: coordlib.Cluster, shelf: Shelf) -> None:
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
    assert (shelf.pieces, len(orders.rows), cluster._coordinator.context.counters["two_phase"]) == (4, 2, 2)


def test_a_service_alone_commits_in_one_phase(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    """Without a log entry. A block that raises rolls the service back."""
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
    assert "log_entries" not in cluster._coordinator.context.counters


def test_a_failed_operation_dooms_the_transaction(cluster: coordlib.Cluster, shelf: Shelf) -> None:
    """Even if the caller catches the error."""
    service = cluster.service("shelf")
    with pytest.raises(TransactionAborted, match="fail raised"), cluster.transaction():
        service.take(1)
        with pytest.raises(ServiceError):
            service.fail()
    assert (shelf.pieces, shelf.reserved) == (5, 0)


def test_a_service_enlists_databases_of_its_own(cluster: coordlib.Cluster) -> None:
    """Their branches belong to the caller's transaction. The service can read maps, but not change them."""
    bills = cluster.resource(Store("bills"))
    prices = cluster.map("prices")
    prices["sku"] = 7

    @cluster.participant("billing")
    class Billing:
        def charge(self, sku: str) -> int:
            with cluster.transaction() as tx:
                price: int = prices[sku]
                tx.enlist(bills).append(f"{price}")
                with pytest.raises(UsageError, match=r"cannot change maps.*let the caller do it"):
                    prices[sku] = 0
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
    """A name twice or missing, an incomplete handler."""
    with pytest.raises(UsageError, match="already"):
        cluster.participant("shelf")(shelf)

    class Half:
        def prepare(self, tx: Any) -> bytes | None: ...

    with pytest.raises(UsageError, match="abort"):
        cluster.participant("half")(Half)
    with pytest.raises(UsageError):
        cluster.service("")
    without_name: Any = cluster.participant
    with pytest.raises(UsageError, match="name of a service"):

        @without_name
        class Nameless: ...


def test_a_handler_is_in_its_caller_s_transaction(cluster: coordlib.Cluster) -> None:
    """It sees its gtid, state and deadline. `doom()` in it is a vote of no, and so is an error that it catches."""
    local = cluster.resource(OnePhaseStore("local"))
    heard: list[Any] = []

    @cluster.participant("till")
    class Till:
        def look(self) -> None:
            with cluster.transaction() as tx:
                heard.extend((tx.gtid, tx.state))
                assert 0 < tx.remaining() <= 5

        def doom(self) -> None:
            with cluster.transaction() as tx:
                tx.doom("wrong moon")

        def swallow(self) -> None:
            with pytest.raises(ZeroDivisionError), cluster.transaction():
                raise ZeroDivisionError

        def undo(self) -> None:
            cluster.transaction().begin().rollback()

        def misuse(self) -> None:
            with cluster.transaction() as tx:
                heard.append(tx)
                for add in (tx.before_commit, tx.on_commit, tx.on_abort):
                    with pytest.raises(UsageError, match="application that began"):
                        add(list)
                with pytest.raises(UsageError, match="application that began"), tx.savepoint():
                    pass
                with pytest.raises(coordlib.errors.ResourceNotTwoPhase, match="'local'"):
                    tx.enlist(local)

    cluster.host_services()
    till = cluster.service("till")
    with cluster.transaction() as tx:
        till.look()
        assert heard == [tx.gtid, "active"]
    for operation, why in (("doom", "wrong moon"), ("swallow", "inner block"), ("undo", "inner block")):
        with pytest.raises(TransactionAborted, match=why), cluster.transaction():
            till.call(operation)
    with cluster.transaction():
        till.misuse()
        with pytest.raises(UsageError, match="has returned"):
            heard[-1].enlist(local)


class Unspeakable(Exception):
    def __str__(self) -> str:
        raise ValueError("it has no words")


def test_every_exception_and_result_is_answered(cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture) -> None:
    """The service's thread survives, and the transaction does not commit."""
    caplog.set_level("CRITICAL", "coordlib")  # pytest-xdist cannot report a log that has a lone surrogate
    runs: list[str] = []
    circle: list[Any] = []
    circle.append(circle)

    class Odd:
        def leave(self) -> None:
            runs.append("leave")
            sys.exit("for good")

        def mumble(self) -> None:
            runs.append("mumble")
            raise Unspeakable

        def shout(self) -> None:
            runs.append("shout")
            raise ValueError("x" * 10_000_000)

        def stammer(self) -> None:
            runs.append("stammer")
            raise ValueError("\udcff")

        def turn(self) -> Any:
            runs.append("turn")
            return circle

        def hand_over(self) -> Any:
            runs.append("hand_over")
            return threading.Lock()

        def flood(self) -> Any:
            runs.append("flood")
            return b"x" * 10_000_000

        def again(self) -> None:
            runs.append("again")
            cluster.service("odd").stammer()

        def answer(self) -> int:
            return 42

    cluster.participant("odd")(Odd())
    cluster.host_services()
    odd = cluster.service("odd")
    expected = {
        "leave": "SystemExit: for good",
        "mumble": "no message",
        "shout": "10000000 characters",
        "stammer": "udcff",
        "turn": "contains itself",
        "hand_over": "cannot be stored",
        "flood": "10000",
    }
    for operation, text in expected.items():
        with pytest.raises(ServiceError, match=text):
            odd.call(operation)
        with pytest.raises(TransactionAborted), cluster.transaction():
            odd.answer()
            with pytest.raises(ServiceError, match=text):
                odd.call(operation)
    with pytest.raises(TransactionAborted), cluster.transaction(), pytest.raises(ServiceError, match="udcff"):
        odd.again()  # a service that calls itself
    assert runs == [operation for operation in expected for _ in range(2)] + ["again", "stammer"]
    host = cluster._node.component(Host)
    assert all(thread.is_alive() for thread in host._hosted["odd"].pool._threads)
    assert odd.answer() == 42


def test_an_async_cluster_hosts_coroutines() -> None:
    """
    They run in its event loop, at the same time, and in their caller's transaction. Not even sys.exit() ends the loop.
    """

    early = coordlib.AsyncCluster.local()

    @early.participant("greeter")  # as in a module, before there is a loop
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

                async def leave(self) -> None:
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
                await stall.leave()
            with pytest.raises(TransactionAborted):
                async with cluster.transaction():
                    await stall.take(1)
                    with pytest.raises(ServiceError, match="SystemExit"):
                        await stall.leave()
            assert await stall.count() == 3

            class Late:
                async def prepare(self, tx: Any) -> bytes | None: ...

            with pytest.raises(FlavourError, match="prepare"):
                cluster.participant("late")(Late)

    asyncio.run(main())


@pytest.mark.threads_only("it is about Cluster")
def test_operations_of_a_plain_cluster_are_plain_functions(cluster: coordlib.Cluster) -> None:
    """A coroutine would be made and never run."""

    class Tasks:
        async def work(self) -> None: ...

    cluster.host_services()
    with pytest.raises(FlavourError, match="async def"):
        cluster.participant("tasks")(Tasks)
    assert "tasks" not in cluster._node.component(Host)._hosted


def test_a_failed_registration_can_be_repeated(cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the same handler, which keeps its restored promises."""
    cluster.host_services()
    shelf, host = Shelf(cluster), cluster._node.component(Host)

    def no_quorum(name: str) -> OpGen[None]:
        raise NoQuorum("nobody there")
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


def test_a_cluster_named_local_has_a_journal_on_disk() -> None:
    """Only `coordlib.local()` keeps promises in memory, whatever the name is."""
    secret, endpoint = generate_secret(bytes), "memory://named-local"
    member = coordlib.Cluster("local", node="n1", members={"n1": endpoint}, secret=secret, transport="memory")
    client = coordlib.connect(endpoint, cluster="local", secret=secret, transport="memory")
    client.participant("till")(Shelf(client))
    with member, client, pytest.raises(ConfigError, match="directory"):
        client.host_services()


@pytest.mark.usefixtures("no_wait_for_hosts")
def test_services_of_other_processes_take_part(
    start_three_members: Callable[..., ThreeMembers], tmp_path: Path
) -> None:
    """Hosted by a member and by a client, called by another member. The client keeps its promise over a restart."""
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


@pytest.mark.usefixtures("no_wait_for_hosts")
def test_a_dead_replica_is_skipped(start_three_members: Callable[..., ThreeMembers]) -> None:
    """It stays registered until its session ends. The call was certainly not delivered, so another replica gets it."""
    three_members = start_three_members()
    caller, host, ghost = three_members.nodes.values()
    shelf = Shelf(host, pieces=50)
    host.participant("shelf")(shelf)
    host.host_services()

    # It takes no calls, like a killed process until its session ends.
    ghost._node.run(ask_gen(ghost._node, RequestKind.COMMAND, Services.register.encode("shelf", "ghost")))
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
