"""Check that the stable names of version 0.2 still work, and issue a warning that points to the caller."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

import coordlib


def test_next_is_mint_and_can_still_be_mocked(cluster: coordlib.Cluster) -> None:
    ids = cluster.ids()
    with pytest.deprecated_call(match="Ids.next is deprecated: use mint") as caught:
        assert ids.next is ids.mint
    assert [warning.filename for warning in caught] == [__file__]
    with pytest.deprecated_call(), patch.object(ids, "next", return_value=7):
        assert ids.next() == 7


def test_next_can_still_be_awaited() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            with pytest.deprecated_call(match="AsyncIds.next is deprecated: use mint"):
                assert await cluster.ids().next() > 0

    asyncio.run(main())
