"""
Ids from coordlib, and from the snowflake-id package, whose worker number is chosen by hand.

The rows with many ids measure a burst, in which coordlib may run up to a second ahead of the clock, whereas
snowflake-id waits. Neither can sustain more than 4,096 ids per millisecond.
"""

from __future__ import annotations

from functools import partial
from itertools import islice

from snowflake_id import SnowflakeGenerator

from benchmarks.features import Connect, CoordlibClient, Steps, done, repeat
from benchmarks.stage import CoordlibServers, Stage

__all__ = ["with_snowflake"]


class _Coordlib(CoordlibClient):
    async def mint(self, name: str, count: int) -> Steps:
        ids = self.cluster.ids(name)
        while True:
            yield len(await repeat(count, ids.mint))

    async def mint_many(self, name: str, count: int) -> Steps:
        ids = self.cluster.ids(name)
        while True:
            yield len(list(await done(ids.mint_many(count))))


class _Snowflake:
    def __init__(self) -> None:
        self._ids = filter(None, SnowflakeGenerator(1))  # it yields None once a millisecond's ids are used up

    async def mint(self, _: str, count: int) -> Steps:
        while True:
            yield len(await repeat(count, self._ids.__next__))

    async def mint_many(self, _: str, count: int) -> Steps:
        while True:
            yield len(list(islice(self._ids, count)))


def with_snowflake(stage: Stage) -> list[Connect]:
    return [partial(_Coordlib.open, stage.shared(CoordlibServers).address), _Snowflake]
