"""
A pytest plugin that fails the test which has left a connection, a socket or a file open.

Such an object warns when it is destroyed. If it is part of a reference cycle, that would otherwise happen at some later
garbage collection, and fail whichever test was running by then. So each test ends with a collection.

To keep that short, it covers only the two younger generations. Automatic collections are limited to the youngest, so
they move none of the test's objects beyond those. The last test of a module collects the rest, such as the objects of
the module's fixtures.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Generator

import pytest

NEVER = 1 << 30

# At the default threshold, a test that builds a large structure spends a third of its time collecting garbage.
gc.set_threshold(10_000, NEVER)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so that pytest has dropped the test's log records too
def pytest_runtest_teardown(item: pytest.Function, nextitem: pytest.Item | None) -> Generator[None]:
    yield
    is_last_of_module = nextitem is None or nextitem.path != item.path
    with warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as leaks:
        item.funcargs.clear()
        gc.collect(2 if is_last_of_module else 1)
    if leaks:
        culprit = "this test, or a fixture of its module," if is_last_of_module else "this test"
        pytest.fail("\n".join(f"{culprit} has leaked something: {leak.message}" for leak in leaks), pytrace=False)


@pytest.fixture(scope="module", autouse=True)
def small_heap() -> None:
    """
    Keep full collections short by excluding the objects that earlier test modules created.

    A long collection would pause every node that runs in this process.
    """
    gc.collect()
    gc.freeze()
