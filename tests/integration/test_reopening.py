"""Tests that `--coordlib-local` reopens the cluster objects that tests share, and no others."""

from __future__ import annotations

import pytest

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

SHOP = """
    import asyncio, contextlib, coordlib, fastapi

    cluster, async_cluster = coordlib.Cluster.from_env(), coordlib.AsyncCluster.from_env()
    cluster.start(wait=False)
    ids, election = cluster.ids(), cluster.election("boss")
    flags = async_cluster.map("flags", consistency="sequential")
    mail = cluster.consumer_group("mail", {"Sold": print})

    @contextlib.asynccontextmanager
    async def lifespan(app):
        cluster.start(wait=False)
        async with async_cluster:
            yield
        await asyncio.to_thread(cluster.close)

    app = fastapi.FastAPI(lifespan=lifespan)
"""
LIFESPANS = """
    import asyncio, pytest
    from fastapi.testclient import TestClient

    @pytest.mark.parametrize("turn", range(2))
    def test_uses_the_application_and_then_runs_its_lifespan(turn):
        from shop import app, cluster, election, flags, ids, mail
        with election:
            asyncio.run(flags.put("sale", ids.mint()))
        with mail:
            assert mail.wait(cluster.stream("orders").append(("Sold", {})).position, timeout=60)
        with TestClient(app):
            pass
        assert not cluster.is_ready()
"""
OWNERS = """
    import coordlib, pytest

    closed, values = [], []

    class TestWiderFixture:
        @pytest.fixture(scope="class")
        @staticmethod
        def shared():
            with coordlib.Cluster.from_env() as cluster:
                cluster.map("flags").watch(on_change=lambda change: values.append(change.value))
                yield cluster
            closed.append(cluster)

        @pytest.mark.parametrize("turn", range(3))
        def test_closes_it(self, shared, turn, coordlib_clean_slate):
            assert turn == 0 or values[-1] is coordlib.ABSENT
            with shared.lock("flags"):
                shared.map("flags")["sale"] = True
            shared.close(wait=turn == 0)

    def test_closes_its_own(coordlib_cluster):
        global own
        with coordlib.Cluster.from_env() as own:
            closed.extend([own, coordlib_cluster])

    def test_they_stay_closed():
        assert len(closed) == 3
        for cluster in closed:
            with pytest.raises(coordlib.ClusterClosed):
                cluster.counter("visits").add()
"""
REPLACED = """
    import coordlib, pytest

    default = coordlib.Cluster.from_env()

    @pytest.fixture(scope="session", autouse=True)
    def without_the_default_application():
        default.close()

    @pytest.mark.parametrize("turn", range(2))
    def test_it_stays_closed(turn):
        with pytest.raises(coordlib.ClusterClosed):
            default.counter("visits").add()
"""


@pytest.mark.parametrize(("conftest", "fixtures"), [("import shop", ""), ("", "coordlib_clean_slate")])
def test_the_application_works_after_its_lifespan(pytester: pytest.Pytester, conftest: str, fixtures: str) -> None:
    pytester.makeini(f"[pytest]\nusefixtures = {fixtures}")
    pytester.makepyfile(shop=SHOP, conftest=conftest, test_shop=LIFESPANS)
    pytester.runpytest_subprocess("--coordlib-local", timeout=100).assert_outcomes(passed=2)


def test_an_object_is_reopened_only_while_its_fixture_lasts(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(OWNERS)
    pytester.runpytest_subprocess("--coordlib-local", timeout=100).assert_outcomes(passed=5)


def test_an_object_that_a_fixture_closes_on_purpose_is_not_reopened(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(REPLACED)
    pytester.runpytest_subprocess("--coordlib-local", timeout=100).assert_outcomes(passed=2)
