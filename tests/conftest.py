"""What holds for all tests."""

from __future__ import annotations

import itertools
import os
import signal
from collections.abc import Generator, Iterator

import pytest

import coordlib
from coordlib.compiled import is_compiled
from coordlib.sharding import shard_of, tag_of
from coordlib.testing.etcd import EtcdCluster
from tests.etcd.servers import servers


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("patches_core") and is_compiled():
        pytest.skip("compiled code cannot be patched or traced; this test runs on the pure core")


@pytest.fixture(scope="session", autouse=True)
def interrupts() -> Iterator[None]:
    """A shell has what it starts in the background, and so all that this starts, ignore Ctrl-C. Some tests send it."""
    before = signal.getsignal(signal.SIGINT)
    if before is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture(scope="session")
def etcd() -> Iterator[EtcdCluster]:
    with servers() as running:
        yield running


@pytest.fixture
def etcd_url(etcd: EtcdCluster) -> str:
    """With a path for this test alone."""
    return f"{etcd.url}/{os.urandom(8).hex()}"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shards", type=int, default=1, help="let local() make clusters with so many shards")


def pytest_configure(config: pytest.Config) -> None:
    count = config.getoption("--shards")
    if count > 1:
        # The tests have no braces. All names but those of streams get one tag, which is not on shard 0.
        tag = next(tag for tag in map(str, itertools.count()) if shard_of(tag, count))
        patch = pytest.MonkeyPatch()
        patch.setattr("coordlib.api.core.routing.tag_of", lambda name, default: tag_of(name, default or tag))
        patch.setitem(coordlib.local.__kwdefaults__ or {}, "shards", count)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    try:
        yield
    except coordlib.UsageError as error:
        if item.config.getoption("--shards") > 1 and "in braces" in str(error):
            pytest.skip("it uses a stream and another name in one atomic step, which needs braces")
        raise
