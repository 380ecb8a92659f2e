"""The other kinds of locks and the recipes, in coordlib and with the fewest requests that do the same in etcd."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Final

import cbor2

from benchmarks.features import Connect, CoordlibClient, EtcdClient, Steps, done, entered, under
from benchmarks.stage import CoordlibServers, EtcdServers, Stage

__all__ = ["with_etcd"]

_PAYLOAD: Final = {"url": "http://10.0.0.1:8000"}
_PERIOD_SECONDS: Final = 3600  # so that no period ends while a later row is measured


async def _hold(make: Callable[[], object]) -> Steps:
    while True:
        async with entered(make()):
            pass
        yield None


class _Coordlib(CoordlibClient):
    def lock(self, name: str, _: int) -> Steps:
        return _hold(partial(self.cluster.lock, name))

    def multilock(self, name: str, size: int) -> Steps:
        return _hold(partial(self.cluster.multilock, [f"{name}/{number}" for number in range(size)]))

    def semaphore(self, name: str, _: int) -> Steps:
        return _hold(partial(self.cluster.semaphore, name, 5))

    def read_lock(self, name: str, _: int) -> Steps:
        return _hold(lambda: self.cluster.rwlock(name).read())

    def election(self, name: str, _: int) -> Steps:
        return _hold(partial(self.cluster.election, name, payload=_PAYLOAD))

    async def group(self, name: str, _: int) -> Steps:
        while True:
            group = self.cluster.group(name)
            await done(group.join(_PAYLOAD))
            await done(group.leave())
            yield None

    async def latch(self, name: str, parts: int) -> Steps:
        for number in count():
            latch = self.cluster.latch(f"{name}-{number}", parts)
            for part in range(parts):
                await done(latch.count_down(str(part)))
            yield await done(latch.wait())

    async def once_per(self, name: str, _: int) -> Steps:
        for number in count():
            yield await done(self.cluster.once_per(f"{name}-{number}", seconds=_PERIOD_SECONDS))


class _Etcd(EtcdClient):
    async def _create(self, keys: list[bytes], lease: int) -> None:
        are_free = [{"key": key, "target": "CREATE", "create_revision": 0} for key in keys]
        await self.transact(*[{"request_put": {"key": key, "lease": lease}} for key in keys], conditions=are_free)

    async def multilock(self, name: str, size: int) -> Steps:
        keys = [f"{name}/{number}".encode() for number in range(size)]
        while True:
            await self._create(keys, self.lease)
            await done(self.kv.DeleteRange(self.rpc.DeleteRangeRequest(**under(name))))
            yield None

    async def _join_and_leave(self, name: str, _: int, *, payload: object = None, is_queue: bool = True) -> Steps:
        """Add a key and delete it. In a queue, the same transaction also reads the keys that are ahead."""
        key = f"{name}/me".encode()
        reads = [{"request_range": under(name)}] if is_queue else []
        while True:
            await self.transact(
                *reads, {"request_put": {"key": key, "value": cbor2.dumps(payload), "lease": self.lease}}
            )
            await done(self.kv.DeleteRange(self.rpc.DeleteRangeRequest(key=key)))
            yield None

    lock = multilock
    semaphore = read_lock = _join_and_leave

    def election(self, name: str, size: int) -> Steps:
        return self._join_and_leave(name, size, payload=_PAYLOAD)

    def group(self, name: str, size: int) -> Steps:
        return self._join_and_leave(name, size, payload=_PAYLOAD, is_queue=False)

    async def latch(self, name: str, parts: int) -> Steps:
        for number in count():
            for part in range(parts):
                await done(self.kv.Put(self.rpc.PutRequest(key=f"{name}-{number}/{part}".encode())))
            found = await done(self.kv.Range(self.rpc.RangeRequest(**under(f"{name}-{number}"), count_only=True)))
            yield found.count == parts

    async def once_per(self, name: str, _: int) -> Steps:
        for number in count():
            await self._create([f"{name}-{number}".encode()], await self.grant(_PERIOD_SECONDS))
            yield True


def with_etcd(stage: Stage) -> list[Connect]:
    return [
        partial(_Coordlib.open, stage.shared(CoordlibServers).address),
        partial(_Etcd.open, stage.shared(EtcdServers).address),
    ]
