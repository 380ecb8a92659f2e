"""Run CPython's own test suites for barriers and mappings against coordlib's barriers and maps."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

import coordlib
from tests.support.cpython import load_cpython_tests

lock_tests = load_cpython_tests("lock_tests")
mapping_tests = load_cpython_tests("mapping_tests")
BarrierSuite: Any = lock_tests.BarrierTests
MappingSuite: Any = mapping_tests.TestMappingProtocol


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    """Yield a local sync cluster, because CPython's tests use threads and some have very short timeouts."""
    with coordlib.local() as cluster:
        yield cluster


class TestBarrier(BarrierSuite):  # type: ignore[misc]
    test_repr = None  # our repr() omits the state, which would need a request

    @pytest.fixture(autouse=True)
    def _use(self, cluster: coordlib.Cluster) -> None:
        names = map(str, count())
        self.barriertype = lambda *args, **kwargs: cluster.barrier(next(names), *args, **kwargs)


class TestMap(MappingSuite):  # type: ignore[misc]
    consistency: Any = "linearizable"
    test_copy = test_fromkeys = None  # maps lack these dict methods, because a new map needs a name
    # Use the basic versions of these tests. The full versions call `copy()` or mutate a stored list in place.
    test_popitem = mapping_tests.BasicTestMappingProtocol.test_popitem
    test_setdefault = mapping_tests.BasicTestMappingProtocol.test_setdefault

    @pytest.fixture(autouse=True)
    def _use(self, cluster: coordlib.Cluster) -> None:
        self.cluster, self.names = cluster, map(str, count())

    def type2test(self, **items: Any) -> Any:
        made = self.cluster.map(next(self.names), consistency=self.consistency)
        made.update(items)
        return made


class TestSequentialMap(TestMap):
    consistency = "sequential"


class TestEventualMap(TestMap):
    consistency = "eventual"


del BarrierSuite, MappingSuite  # otherwise pytest would collect the base classes too
