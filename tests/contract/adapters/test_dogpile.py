"""dogpile.cache's own tests of backends and mutexes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from unittest.mock import Mock, patch

import pytest
from dogpile.cache import make_region
from dogpile.testing import fixtures

import coordlib
from coordlib.contrib.dogpile import MutexProxy

pytestmark = pytest.mark.threads_only("the adapter takes a Cluster")

ARGUMENTS: dict[str, object] = {"ttl": 600}


@pytest.fixture(autouse=True, scope="module")
def _running() -> Iterator[None]:
    with coordlib.local() as cluster:
        ARGUMENTS["cluster"] = cluster
        yield


@pytest.mark.slow
class TestBackend(fixtures._GenericBackendTestSuite):
    backend = "coordlib"
    config_args = {"arguments": ARGUMENTS}

    def test_region_expire(self) -> None:
        """With a clock that advances only by `sleep`: the original fails if the machine pauses for a second."""
        clock = Mock(wraps=time, **{"time.return_value": time.time()})
        clock.sleep = lambda seconds: clock.time.configure_mock(return_value=clock.time() + seconds)
        with (
            patch("dogpile.cache.region.time", clock),
            patch("dogpile.lock.time", clock),
            patch.object(fixtures, "time", clock),
        ):
            super().test_region_expire()


class TestMutexAndSerializer(fixtures._GenericSerializerTestSuite, fixtures._GenericMutexTestSuite):
    backend = "coordlib"
    config_args = {"arguments": ARGUMENTS}


def test_another_backend_gets_the_mutex_also_for_a_long_key(cluster: coordlib.Cluster) -> None:
    one, other = [make_region().configure("dogpile.cache.memory", wrap=[MutexProxy(cluster)]) for _ in "ab"]
    key = "k" * 10_000
    locked = one.get_or_create(key, lambda: (other.key_is_locked(key), other.key_is_locked(key + "2")))
    assert locked == (True, False)
