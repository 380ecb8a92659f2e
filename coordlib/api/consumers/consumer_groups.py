"""
Consumer groups: workers share out the streams, and handle each event at least once.

A stream belongs to one of 32 partitions. A group is a `KeyPrefix` with an ephemeral key for each worker and a `Claim` for
each partition. In each round a worker reads these keys, gives up and takes partitions, handles events, and acknowledges them.

Invariants:

- All events of a partition up to the position of its claim were handled or parked. This position never goes back.
- A worker takes a partition only if the owner has given it up or has lost its ephemeral key. A lost key never comes back.
- A worker writes only while it has its ephemeral key, and only if the claims are as it has read them.

Disk: the items of a group are "worker/<name>" and "<partition>". Those of its parked events are "<position>".
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple, Self
from zlib import crc32

from coordlib.api.consumers.handlers import Background, Handler, Handlers
from coordlib.api.core.base import AsyncBlock, Node, deadline_of, look_gen
from coordlib.api.core.codec import decode_value, encode_value
from coordlib.api.core.positions import distance, earliest, index_of, just_before, latest, reaches, storable
from coordlib.api.core.routing import shard_for
from coordlib.api.recipes.groups import Roster
from coordlib.api.recipes.prefixes import EphemeralKey, Items, KeyPrefix, unique_name
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.stream import Event, ReadingAll, encode_category
from coordlib.api.streams.subscriptions import _SubscriptionBase
from coordlib.backoff import backoff
from coordlib.config import milliseconds, plain_name
from coordlib.errors import ClusterClosed, CoordError, ForkedError, KeyMissing, UsageError
from coordlib.ops.request import FOREVER_MS, Do, OpGen, Pause

__all__ = ["AsyncConsumerGroup", "ConsumerGroup", "ParkedEvent"]

log = logging.getLogger("coordlib")

PARTITIONS: Final = 32
ROUND_MS: Final = 200
"""A worker acknowledges an event after so long, or after the function that runs then. So one write covers many events."""

DELAY_MS_MAX: Final = 30_000
ERROR_PAUSE_SECONDS: Final = 1.0
POLL_SECONDS: Final = 0.05
_WORKER: Final = "worker/"
_PRESENT: Final = encode_value(None)


class ParkedEvent(NamedTuple):
    """An event that a consumer group has given up, with the text of its last error."""

    position: int
    stream: str
    type: str
    error: str


class Claim(NamedTuple):
    """The worker of a partition, and the position up to which its events are acknowledged."""

    owner: str = ""
    position: int = 0

    @classmethod
    def of(cls, stored: bytes | None) -> Self:
        owner, position = ("", 0) if stored is None else decode_value(stored)
        return cls(owner, int(position))


class _Retry(NamedTuple):
    """A failed event. Its partition waits for it."""

    position: int
    attempts: int
    due_ms: int


def partition_of(stream: str) -> str:
    # Disk: the positions of claims depend on it.
    return str(crc32(stream.encode()) % PARTITIONS)


ALL: Final = tuple(map(str, range(PARTITIONS)))


class _GroupBase:
    """What `ConsumerGroup` and `AsyncConsumerGroup` share. See `Cluster.consumer_group`."""

    _awaits = False

    def __init__(
        self,
        node: Node,
        name: str,
        handlers: Mapping[Any, Handler],
        category: str | None = None,
        after: int = 0,
        attempts: int = 10,
        retry_delay: float = 0.1,
    ) -> None:
        super().__init__()
        for what, number, least in (("after", after, 0), ("attempts", attempts, 1)):
            if type(number) is not int or number < least:
                raise UsageError(f"{what} is a whole number, {least} at least; got {number!r}")
        self.name = plain_name(name)
        self.error: Exception | None = None
        node = shard_for(node, name)
        self._node = node
        self._prefix = KeyPrefix(node, "consumers", name)
        self._parked = KeyPrefix(node, "parked", name)
        self._handlers = Handlers(handlers, awaits=self._awaits)
        self._category = category
        encode_category(category)  # raises if it is none
        self._after = after
        self._attempts = attempts
        self._delay_ms = milliseconds(retry_delay, "retry_delay", low=0, high=86_400_000)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    def _call_gen(self, event: Event) -> OpGen[None]:
        yield Do(partial(self._handlers.call, event), partial(self._handlers.call_async, event))

    def _position_gen(self) -> OpGen[int]:
        _, items = yield from self._prefix.read_gen()
        return latest(self._after, earliest(Claim.of(items.get(partition)).position for partition in ALL))

    def _lag_gen(self) -> OpGen[int]:
        position = yield from self._position_gen()
        return distance(position, (yield from ReplicatedStreams(self._node).newest_gen()))

    def _wait_gen(self, position: int, timeout: float | None) -> OpGen[bool]:
        deadline_ms = deadline_of(self._node, timeout)
        while not reaches((yield from look_gen(self._node, deadline_ms, self._position_gen)), position):
            if self._node.clock() >= deadline_ms:
                return False
            yield Pause(POLL_SECONDS)
        return True

    def _parked_gen(self) -> OpGen[list[ParkedEvent]]:
        _, items = yield from self._parked.read_gen()
        return sorted(ParkedEvent(int(item), *decode_value(stored)) for item, stored in items.items())

    def _replay_gen(self, position: int) -> OpGen[None]:
        if (yield from self._parked.write_gen({}, [self._parked.has(str(position), None)])):
            raise KeyMissing(
                f"the group {self.name!r} has no parked event at position {position!r}", key=position
            )
        reading = ReadingAll(self._node, None, just_before(position), False, 1, self._handlers.types)
        reading.shards = [index_of(position)]
        events = yield from reading.next_gen()
        if [event.position for event in events] != [position]:
            raise UsageError(
                f"the event at position {position} is no longer kept, or has no handler here: discard it"
            )
        yield from self._call_gen(events[0])
        yield from self._discard_gen(position)

    def _discard_gen(self, position: int) -> OpGen[None]:
        if type(position) is not int:
            raise UsageError(f"position is that of a parked event; got {position!r}")
        yield from self._parked.write_gen({str(position): None})


class Worker:
    """
    One worker of a group. Run `round_gen` again and again, and then `leave_gen`.

    Args:
        unique: No other worker has this name.
    """

    def __init__(self, group: _GroupBase, unique: str) -> None:
        self._group = group
        self._clock = group._node.clock
        self._names = (f"{_WORKER}{unique}.{number}" for number in count())
        self._name = ""
        self._ephemeral: EphemeralKey | None = None
        self._items: Items = {}
        self._events = _SubscriptionBase(group._node, 0, group._handlers.types, group._category)
        # Invariant: some worker has handled or parked all events of the partition up to this position.
        self._done = dict.fromkeys(ALL, group._after)
        self._retries: dict[tuple[str, int], _Retry] = {}  # by partition and shard

    def stop(self) -> None:
        """End the round after the event that is being handled. Any thread may call this."""
        self._events.close()

    @property
    def is_stopped(self) -> bool:
        return self._events._is_closed

    def round_gen(self) -> OpGen[None]:
        """Take a share, handle its next events, and acknowledge them. After an error the next round goes on."""
        mine = yield from self._share_gen()
        yield from self._work_gen(mine)
        yield from self._claim_gen(dict.fromkeys(mine, self._name))

    def poll_once_gen(self) -> OpGen[None]:
        """One round. After an error of the cluster it logs the error and backs off."""
        group = self._group
        try:
            yield from self.round_gen()
        except (ClusterClosed, ForkedError):
            raise
        except CoordError as error:
            if type(error) is not type(group.error):
                log.warning("consumer group %r tries again: %s", group.name, error)
            group.error = error
            yield Pause(ERROR_PAUSE_SECONDS)
        else:
            group.error = None

    def leave_gen(self) -> OpGen[None]:
        """Delete the ephemeral key, and so give up all partitions. This goes on in the background."""
        ephemeral, self._ephemeral = self._ephemeral, None
        if ephemeral is not None:
            yield ephemeral.withdrawal()

    # -- partitions

    def _share_gen(self) -> OpGen[list[str]]:
        """Give up the partitions of other workers, and take the free ones of this worker. Returns those that it has."""
        prefix = self._group._prefix
        if not self._is_present:
            yield from self.leave_gen()
            self._name = next(self._names)
            self._ephemeral = EphemeralKey(prefix, self._name, _PRESENT)
            yield from self._ephemeral.write_gen()
        _, self._items = yield from prefix.read_gen()
        if self._name not in self._items:
            yield from self.leave_gen()
            return []
        roster = Roster({item: None for item in self._items if item.startswith(_WORKER)})
        share = roster.share(ALL)[self._name]
        owners = {}
        for partition in ALL:
            owner, position = Claim.of(self._items.get(partition))
            self._done[partition] = latest(self._done[partition], position)
            if partition in share and (owner == self._name or owner not in roster):
                owners[partition] = self._name
            elif owner == self._name:
                owners[partition] = ""
        if not (yield from self._claim_gen(owners)):
            return []
        return [partition for partition, owner in owners.items() if owner]

    @property
    def _is_present(self) -> bool:
        """Whether the ephemeral key was written, and its session still lives by this process's clock."""
        if self._ephemeral is None:
            return False
        request = self._ephemeral.request
        return request.error is None and request.view is not None and request.view.is_valid(self._clock())

    def _claim_gen(self, owners: Mapping[str, str]) -> OpGen[bool]:
        """Set the owners of partitions, and acknowledge their events. False: it was refused."""
        claims = {
            partition: encode_value([owner, storable(self._done[partition])])
            for partition, owner in owners.items()
        }
        changes = {
            partition: claim for partition, claim in claims.items() if claim != self._items.get(partition)
        }
        if changes and not (yield from self._write_gen(self._group._prefix, changes, list(changes))):
            return False
        self._items.update(changes)
        return True

    def _write_gen(self, target: KeyPrefix, changes: Items, partitions: Sequence[str]) -> OpGen[bool]:
        """Write if this worker is present, and the claims of these partitions have not changed."""
        has = self._group._prefix.has
        conditions = [has(item, self._items.get(item)) for item in (self._name, *partitions)]
        try:
            return (yield from target.write_gen(changes, conditions))
        except Exception:
            # The write may still happen, and give up a partition while this worker uses it. So go on under a new name.
            yield from self.leave_gen()
            raise

    # -- events

    def _work_gen(self, mine: list[str]) -> OpGen[None]:
        """Wait for events of these partitions, and handle them until the round ends."""
        end_ms = FOREVER_MS
        while (now := self._clock()) < end_ms and not self.is_stopped:
            waiting = {
                partition: retry.due_ms
                for (partition, _), retry in self._retries.items()
                if retry.due_ms > now
            }
            ready = [partition for partition in mine if partition not in waiting]
            if not ready:
                yield Pause(ROUND_MS / 1000)
                return
            self._events._feed.since = earliest(self._done[partition] for partition in ready)
            events = yield from self._events._batch_gen(min([end_ms, *waiting.values()]))
            end_ms = min(end_ms, self._clock() + ROUND_MS)
            position = self._events.position
            for event in events:
                partition = partition_of(event.stream)
                if partition not in ready or reaches(self._done[partition], event.position):
                    continue
                if self.is_stopped or not self._is_present or self._clock() >= end_ms:
                    position, end_ms = just_before(event.position), 0
                    break
                if (yield from self._handle_gen(partition, event)):
                    self._done[partition] = latest(self._done[partition], event.position)
                else:
                    self._done[partition] = latest(self._done[partition], just_before(event.position))
                    ready.remove(partition)
            for partition in ready:
                self._done[partition] = latest(self._done[partition], position)

    def _handle_gen(self, partition: str, event: Event) -> OpGen[bool]:
        """Call the event's function. Returns whether the event is handled or parked."""
        group = self._group
        try:
            yield from group._call_gen(event)
        except Exception as error:  # of the application
            failure = error
        else:
            return True
        place = partition, index_of(event.position)
        before = self._retries.get(place)
        attempts = before.attempts + 1 if before and before.position == event.position else 1
        if attempts >= group._attempts:
            parked = {str(event.position): encode_value([event.stream, event.type, f"{failure!a:.500}"])}
            if (yield from self._write_gen(group._parked, parked, [partition])):
                log.error("consumer group %r has parked %r", group.name, event, exc_info=failure)
                return True
        delay_ms = backoff(attempts - 1, group._delay_ms, max(group._delay_ms, DELAY_MS_MAX))
        self._retries[place] = _Retry(event.position, attempts, self._clock() + delay_ms)
        log.warning("consumer group %r tries %r again in %d ms: %r", group.name, event, delay_ms, failure)
        return False


class ConsumerGroup(_GroupBase, Background):
    """
    Workers that share out the streams: see `Cluster.consumer_group`. The handle is one worker while it runs.

    The other methods need no running worker. They may raise NoQuorum, and those that write also CommitTimeout.

    Attributes:
        error: Why this worker cannot work, for example NoQuorum; or None. Errors of the functions are only logged.

    .. versionadded:: 0.1
    """

    def run(self) -> None:
        """Work on this thread, until another thread or a signal handler calls `close`, or the cluster is closed."""
        worker = Worker(self, unique_name())
        self._interrupt = worker.stop
        with suppress(ClusterClosed):
            try:
                while not (self._is_closed.is_set() or worker.is_stopped):
                    self._node.run(worker.poll_once_gen())
            finally:
                self._node.run(worker.leave_gen())

    def position(self) -> int:
        """The position up to which the group has handled or parked all events, and acknowledged them."""
        return self._node.run(self._position_gen())

    def lag(self) -> int:
        """The number of events, of all types, that were appended since then."""
        return self._node.run(self._lag_gen())

    def wait(self, position: int, *, timeout: float | None = 10.0) -> bool:
        """Wait until the group has reached a position, for at most `timeout` seconds. Returns whether it has."""
        return self._node.run(self._wait_gen(position, timeout))

    def parked(self) -> list[ParkedEvent]:
        """The events whose last attempt has failed, the oldest first."""
        return self._node.run(self._parked_gen())

    def replay(self, position: int) -> None:
        """
        Call the function of a parked event on this thread. If it raises, so does this, and the event stays parked.

        The workers go on meanwhile, also with the stream of this event.

        Raises:
            KeyMissing: No event is parked at this position.
            RevisionCompacted: The event is no longer kept.
        """
        self._node.run(self._replay_gen(position))

    def discard(self, position: int) -> None:
        """Forget a parked event without handling it. It stays in its stream."""
        self._node.run(self._discard_gen(position))


_working: Final = contextvars.ContextVar[Worker]("coordlib.worker")
"""The worker that has called the present function. Each call runs in a task of its own."""


class AsyncConsumerGroup(_GroupBase, AsyncBlock):
    """
    `ConsumerGroup` for tasks. Its functions may be `async def`. They run in the event loop, one at a time.

    .. versionadded:: 0.1
    """

    _awaits = True
    _running: tuple[Worker, asyncio.Task[None]] | None = None

    def _task(self) -> asyncio.Task[None]:
        if self._running is None or self._running[1].done():
            worker = Worker(self, unique_name())
            # An empty context: the worker must not join a transaction of the caller.
            self._running = worker, asyncio.create_task(self._work(worker), context=contextvars.Context())
        return self._running[1]

    async def _work(self, worker: Worker) -> None:
        _working.set(worker)
        with suppress(ClusterClosed):
            try:
                while not worker.is_stopped:
                    await self._node.arun(worker.poll_once_gen())
            finally:
                await self._node.arun(worker.leave_gen())

    async def start(self) -> None:
        """Work in a task of its own, until `close`. If it runs already, do nothing."""
        self._task()

    async def run(self) -> None:
        """Work until `close` is called. Cancelling cancels the running function: its event comes again."""
        await self._task()

    async def close(self) -> None:
        """Stop after the event that is being handled, and wait for that. Cancelling cancels the running function."""
        if self._running is not None:
            worker, task = self._running
            worker.stop()
            if _working.get(None) is not worker and not task.cancelled():
                await task

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def position(self) -> int:
        """See `ConsumerGroup.position`."""
        return await self._node.arun(self._position_gen())

    async def lag(self) -> int:
        """See `ConsumerGroup.lag`."""
        return await self._node.arun(self._lag_gen())

    async def wait(self, position: int, *, timeout: float | None = 10.0) -> bool:
        """See `ConsumerGroup.wait`."""
        return await self._node.arun(self._wait_gen(position, timeout))

    async def parked(self) -> list[ParkedEvent]:
        """See `ConsumerGroup.parked`."""
        return await self._node.arun(self._parked_gen())

    async def replay(self, position: int) -> None:
        """See `ConsumerGroup.replay`."""
        await self._node.arun(self._replay_gen(position))

    async def discard(self, position: int) -> None:
        """See `ConsumerGroup.discard`."""
        await self._node.arun(self._discard_gen(position))
