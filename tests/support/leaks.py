"""
A pytest plugin that fails the test which has left a connection, a socket or a file open.

Such an object warns when it is destroyed. If it is part of a reference cycle, that would otherwise happen at some later
garbage collection, and fail whichever test was running by then.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Generator

import pytest


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so that pytest has dropped the test's log records too
def pytest_runtest_teardown(item: pytest.Function) -> Generator[None]:
    try:
        yield
    finally:
        with warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as leaks:
            item.funcargs.clear()
            gc.collect()
    if leaks:
        pytest.fail("\n".join(f"the test has leaked something: {leak.message}" for leak in leaks), pytrace=False)


@pytest.fixture(scope="module", autouse=True)
def small_heap() -> None:
    """
    Keep garbage collections short by excluding the objects that earlier test modules created.

    Each test ends with a collection, and a long one would also pause every node that runs in this process.
    """
    gc.collect()
    gc.freeze()
