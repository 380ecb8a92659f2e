"""Tests of the fixture `coordlib_clean_slate`. Each inner test checks that nothing is left, and then leaves a mess."""

from __future__ import annotations

import pytest

pytest_plugins = ["pytester"]

SHOP = """
    import coordlib
    from dataclasses import dataclass

    cluster, async_cluster = coordlib.Cluster.from_env(), coordlib.AsyncCluster.from_env()
    flags = cluster.map("flags", consistency="sequential")
    async_flags = async_cluster.map("flags", consistency="sequential")
    online = cluster.map("online", consistency="eventual")
    views = async_cluster.map("views", consistency="eventual", resolve="counter")

    class Account(coordlib.Aggregate):
        balance: int = 0

        @coordlib.event
        def deposited(self, amount: int) -> None:
            self.balance += amount

    @dataclass
    class Shipped:
        order: int

    accounts = cluster.aggregates(Account, snapshot_every=5)
    shipping = cluster.consumer_group("shipping", {Shipped: print})
"""
DATA = """
    import asyncio, coordlib, pytest
    from dataclasses import dataclass
    from shop import accounts, async_flags, cluster, flags, online, views

    @pytest.mark.parametrize("turn", range(20))
    def test_copies(turn, coordlib_empty_maps):
        assert not flags and not online and not views and asyncio.run(async_flags.get("sale")) is None
        flags["sale"] = online["ada"] = True
        views.add("home")
        assert (online["ada"], views["home"]) == (True, 1)
        visits = cluster.counter("visits").add()
        assert turn == 0 or visits > 1

    @pytest.mark.parametrize("turn", range(2))
    def test_data(turn, coordlib_clean_slate):
        assert [cluster.counter(name).add() for name in "abcd"] == [1, 1, 1, 1]
        assert list(cluster.events()) == [] and accounts.get("ada").version == 0
        for _ in range(12):
            accounts.update("ada", lambda account: account.deposited(1))
        assert accounts.get("ada").balance == 12
        assert not cluster.group("workers").members() and not cluster.latch("ready", 1).wait(timeout=0)
        cluster.group("workers").join()
        cluster.latch("ready", 1).count_down()
        with coordlib.Cluster.from_env() as closed:
            rooms = closed.map("rooms", consistency="eventual", resolve="set")
            assert not rooms
            rooms.add("lobby", "ada")

    @pytest.mark.parametrize("turn", range(2))
    def test_consumers(turn, coordlib_clean_slate):
        seen = []
        group = cluster.consumer_group("mail", {"Sold": lambda event: 1 / 0}, attempts=1)
        handlers = {"Sold": lambda event, view: view.add("sold")}
        totals = cluster.projection("totals", handlers, into=cluster.map("totals"), on_live=seen.append)
        assert (group.position(), group.parked(), totals.position()) == (0, [], 0)
        position = cluster.stream("order-1").append(("Sold", {}), expected=coordlib.NO_STREAM).position
        with group, totals:
            assert group.wait(position, timeout=60) and totals.wait(position, timeout=60)
        assert len(group.parked()) == cluster.map("totals")["sold"] == 1

    def test_a_local_class(coordlib_clean_slate):
        @dataclass
        class Paid:
            cents: int
        cluster.stream("payments").append(Paid(1))

    def test_another_with_its_name(coordlib_clean_slate):
        @dataclass
        class Paid:
            euros: int
        cluster.stream("payments").append(Paid(2))
        assert [event.data for event in cluster.stream("payments").read(types=[Paid])] == [Paid(2)]

    def test_a_clash_with_the_application_is_still_refused(coordlib_clean_slate):
        @dataclass
        class Shipped:
            parcel: int
        with pytest.raises(coordlib.UsageError, match="both use the event type 'Shipped'"):
            cluster.stream("parcels").append(Shipped(1))
"""
HANDLERS = """
    import time, coordlib, pytest
    from shop import cluster, flags, online

    mirror = {}

    def copy_slowly(change):
        time.sleep(0.05)
        cluster.counter("changes").add()
        if change.value is coordlib.ABSENT:
            mirror.pop(change.key, None)
        else:
            mirror[change.key] = change.value

    def count_slowly(event, view=cluster.map("mails")):
        time.sleep(0.05)
        view.add("sold")

    @pytest.fixture(scope="module")
    def totals():
        projection = cluster.projection("totals", {"Sold": count_slowly}, into=cluster.map("totals"))
        with flags.watch(on_change=copy_slowly), online.watch(on_change=copy_slowly), projection:
            with cluster.consumer_group("mail", {"Sold": count_slowly}):
                yield projection

    @pytest.mark.parametrize("turn", range(3))
    def test_handlers(turn, totals, coordlib_clean_slate):
        assert (mirror, cluster.counter("changes").value()) == ({}, 0)
        assert not cluster.map("totals") and not cluster.map("mails")
        assert totals.wait(cluster.stream("order-1").append(("Sold", {})).position, timeout=60)
        assert (cluster.map("totals")["sold"], totals.error) == (1, None)
        cluster.stream("order-1").append([("Sold", {})] * 3)
        flags["sale"] = online["ada"] = True
"""


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_no_test_sees_what_an_earlier_one_has_left(pytester: pytest.Pytester, shards: int) -> None:
    pytester.makeconftest(f"import os; os.environ['COORDLIB_SHARDS'] = '{shards}'")
    pytester.makepyfile(shop=SHOP, test_data=DATA, test_handlers=HANDLERS)
    pytester.runpytest_subprocess("--coordlib-local", timeout=100).assert_outcomes(passed=30)


FEATURE = """
    from dataclasses import dataclass

    @dataclass
    class Created:
        pass

    def define():
        @dataclass
        class Removed:
            pass
        return Removed
"""
OWN_CLASSES = """
    from dataclasses import make_dataclass
    import conftest, orders, pytest

    @pytest.mark.parametrize("kind", [Created, orders.Created, conftest.Created, make_dataclass("Created", [])])
    def test_is_independent(kind, coordlib_clean_slate):
        from shop import cluster
        cluster.stream("things").append(kind())
"""
CLASHES = """
    import coordlib, orders, pytest, users

    def test_orders(coordlib_clean_slate):
        from shop import cluster
        cluster.stream("orders").append([orders.Created(), orders.define()()])

    @pytest.mark.parametrize("kind", [users.Created, users.define()])
    def test_users(kind, coordlib_clean_slate):
        from shop import cluster
        with pytest.raises(coordlib.UsageError, match="orders.* and users.* both use the event type"):
            cluster.stream("users").append(kind())
"""


@pytest.mark.slow
def test_only_the_event_classes_of_the_application_clash_across_tests(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(shop=SHOP, orders=FEATURE, users=FEATURE, conftest=FEATURE)
    pytester.makepyfile(test_a=FEATURE + OWN_CLASSES, test_b=FEATURE + OWN_CLASSES, test_c=CLASHES)
    pytester.runpytest_subprocess("--coordlib-local", timeout=100).assert_outcomes(passed=11)


CUSTOM_COLLECTOR = """
    import pytest

    class Cases(pytest.File):
        def collect(self):
            yield pytest.Function.from_parent(self, name="case", callobj=lambda: None)

    def pytest_collect_file(parent, file_path):
        if file_path.suffix == ".yaml":
            return Cases.from_parent(parent, path=file_path)
"""


def test_a_test_need_not_belong_to_a_module(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(CUSTOM_COLLECTOR)
    pytester.makefile(".yaml", cases="")
    pytester.runpytest_subprocess("--coordlib-local", timeout=100).assert_outcomes(passed=1)
