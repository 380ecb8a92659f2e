"""`@transactional` does not retry a function with an iterator that it may have consumed."""

from __future__ import annotations

import asyncio
import io
import itertools
import tempfile
from collections.abc import Callable
from typing import Any
from unittest.mock import MagicMock

import pytest

import coordlib
from coordlib.errors import TransactionConflict

pytestmark = pytest.mark.threads_only("the decision is made by code that both kinds of cluster object share")


def conflicting_once(cluster: coordlib.Cluster, use: Callable[[Any], object], **options: Any) -> Callable[..., int]:
    """Return a function that passes its argument to `use`, has one conflict, and returns the number of its runs."""
    stock = cluster.map("stock")
    runs = []

    @cluster.transactional(**options)
    def take(items: object) -> int:
        runs.append(use(items))
        stock["apples"] = stock.get("apples", 0) - 1
        if len(runs) == 1:
            with coordlib.independent():
                stock["apples"] = 20
        return len(runs)

    return take


ITERATORS: dict[str, Callable[[], object]] = {
    "generator": lambda: (item for item in "ab"),
    "map": lambda: map(str, "ab"),
    "binary file": lambda: io.BytesIO(b"a\nb\n"),
    "text file": lambda: io.TextIOWrapper(io.BytesIO(b"a\nb\n")),
}


@pytest.mark.parametrize("retries", [None, 3])
@pytest.mark.parametrize("kind", ITERATORS)
def test_the_conflict_is_raised_once_an_argument_is_partly_consumed(
    cluster: coordlib.Cluster, kind: str, retries: int | None
) -> None:
    with pytest.raises(TransactionConflict, match=r"consumed its argument 1 .* pass a list"):
        conflicting_once(cluster, next, retries=retries)(ITERATORS[kind]())
    assert cluster.map("stock")["apples"] == 20


def test_an_endless_iterator_does_not_prevent_a_retry(cluster: coordlib.Cluster) -> None:
    for iterator in (cluster.ids(), itertools.count(), itertools.cycle("ab")):
        assert conflicting_once(cluster, next)(iterator) == 2


def test_a_list_of_files_is_noticed(cluster: coordlib.Cluster) -> None:
    with pytest.raises(TransactionConflict, match="consumed its argument 1"):
        conflicting_once(cluster, lambda files: files[1].read())([io.BytesIO(b"a"), io.BytesIO(b"b")])


def test_a_file_that_the_function_has_closed_is_noticed(cluster: coordlib.Cluster) -> None:
    with pytest.raises(TransactionConflict, match="consumed its argument 1"):
        conflicting_once(cluster, lambda file: file.close())(io.BytesIO(b"a"))


def test_a_keyword_argument_that_wraps_a_file_is_noticed(cluster: coordlib.Cluster) -> None:
    with tempfile.NamedTemporaryFile() as file:
        file.write(b"apples")
        file.seek(0)
        with pytest.raises(TransactionConflict, match="consumed its argument 'items'"):
            conflicting_once(cluster, lambda items: items.read())(items=file)


@pytest.mark.parametrize("kind", ["generator", "binary file", "text file"])
def test_an_untouched_iterator_allows_a_retry(cluster: coordlib.Cluster, kind: str) -> None:
    assert conflicting_once(cluster, id)(ITERATORS[kind]()) == 2


@pytest.mark.parametrize("argument", [["a"], MagicMock()], ids=["list", "mock"])
def test_an_argument_that_can_be_iterated_again_allows_a_retry(cluster: coordlib.Cluster, argument: object) -> None:
    assert conflicting_once(cluster, list)(argument) == 2


def test_a_coroutine_is_not_retried_with_an_asynchronous_generator(cluster: coordlib.Cluster) -> None:
    take_one = conflicting_once(cluster, id)

    async def basket() -> Any:
        yield "apples"

    @cluster.transactional
    async def take(items: Any) -> None:
        async for item in items:
            await asyncio.to_thread(take_one, item)

    with pytest.raises(TransactionConflict, match="consumed"):
        asyncio.run(take(basket()))
