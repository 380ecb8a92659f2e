"""
Barriers, which let processes wait for each other. `Cluster.barrier` returns them.

A barrier is a range of keys in an internal map. A *party* is one call of `Barrier.wait`, and a *round* is a set of
parties that pass the barrier together. Each party writes an `EphemeralKey` under a random name. The party then watches
the keys until one of these happens:

* The round is full. Its last party runs the action, and then *opens* the barrier with one atomic write, which deletes
  the keys of the whole round and sets the marker "passed". Every party sees both changes together, and returns.
* A party times out. It sets the marker "broken", on the condition that its own key still exists, and all parties raise.
* The party's key is deleted without the marker "passed", because the barrier was reset or the session has expired.

Invariant: a round has exactly `parties` parties. If one of them passes, none of them gets a BrokenBarrierError.

Each party is notified of every other, so a round's cost is quadratic, which is why the number of parties is limited.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from typing import Final

from coordlib.api.base import AsyncBlock, Node, deadline_of, retry_in_outage_gen
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.recipes.prefixes import EphemeralKey, Items, KeyPrefix, WatchCache, unique_name
from coordlib.api.routing import shard_for
from coordlib.config.model import plain_name
from coordlib.errors import (
    CommitTimeout,
    CoordError,
    FlavourError,
    IndeterminateError,
    NoQuorum,
    Overloaded,
    QuotaExceeded,
    RevisionCompacted,
    SessionExpired,
    UsageError,
)
from coordlib.machine.maps import Maps
from coordlib.operations.aio import asyncio
from coordlib.operations.request import Do, OpGen, Request
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncBarrier", "Barrier"]

PARTIES_MAX: Final = 1000  # each party receives an event for every other party

# The names of the keys that mark a barrier's state.
_BROKEN: Final = "broken"
_PASSED: Final = "passed"
_NO_VALUE: Final = encode_value(None)  # only the presence of a marker matters


def _parties_of(items: Iterable[str]) -> list[str]:
    """Return the names of the waiting parties in order of arrival, skipping the marker keys."""
    return [item for item in items if item not in (_BROKEN, _PASSED)]


def _index_in_round(party: str, parties: list[str]) -> int:
    """Return the place of `party` among the sorted names of its round, so that each party computes a different one."""
    return sorted(parties).index(party)


async def _call_in_task(action: Callable[[], object]) -> None:
    result = action()
    if isawaitable(result):
        await result


class _BarrierBase:
    """The operations shared by `Barrier` and `AsyncBarrier`."""

    def __init__(
        self,
        node: Node,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: float | None = None,
    ) -> None:
        if action is not None and not callable(action):
            raise UsageError(f"action must be a function without arguments; got {action!r:.50}")
        if iscoroutinefunction(action) and not isinstance(self, AsyncBarrier):
            raise FlavourError("action is a coroutine function: use an AsyncCluster, or give a plain function")
        deadline_of(node, timeout)  # validates the timeout
        self.name = plain_name(name)
        if type(parties) is not int or not 1 <= parties <= PARTIES_MAX:
            raise UsageError(f"parties must be a number from 1 to {PARTIES_MAX}; got {parties!r}")
        self.parties = parties
        self._node = shard_for(node, name)
        self._prefix = KeyPrefix(self._node, "barrier", name)
        self._action = action
        self._timeout = timeout
        # Each party stores the expected number of parties in its key, so that a disagreement can be detected.
        self._encoded_parties = encode_value(parties)

    def _broken_error(self, message: str) -> RuntimeError:
        return threading.BrokenBarrierError(message)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r} of {self.parties} parties>"

    # -- waiting

    def _wait_gen(self, party: str, timeout: float | None) -> OpGen[int]:
        node = self._node
        if timeout == -1:  # the default of `wait`, which stands for the barrier's own timeout
            timeout = self._timeout
        until_ms = deadline_of(node, timeout)
        while True:
            attempt_gen = partial(self._arrive_and_wait_gen, party, until_ms)
            index = yield from retry_in_outage_gen(node, until_ms, attempt_gen)
            if index is not None:
                return index

    def _arrive_and_wait_gen(self, party: str, until_ms: int) -> OpGen[int | None]:
        """
        Arrive at the barrier, wait for it to open, and return this party's index.

        Return None if the party was removed because its session expired, and there is still time to arrive again.
        """
        cache = WatchCache(self._prefix)
        yield from cache.load_gen()
        self._check_can_wait(cache.items, party)
        ephemeral = EphemeralKey(self._prefix, party, self._encoded_parties)
        try:
            yield from ephemeral.write_gen()
            try:
                index = yield from self._watch_round_gen(cache, party, until_ms)
            except (NoQuorum, Overloaded, QuotaExceeded, RevisionCompacted, SessionExpired) as error:
                # These errors would suggest that nothing has happened, but the party's key has been written.
                raise IndeterminateError(
                    f"this party has arrived at barrier {self.name!r}, and the others may have passed it: {error}"
                ) from error
        except BaseException:
            yield ephemeral.withdrawal()
            raise
        session = ephemeral.request.view  # the session in which the key was written
        now = self._node.clock()
        if index is not None:
            return index
        # The party's key was deleted without passing, so the cause is a reset or the end of its session.
        has_lost_session = session is not None and not session.is_valid(now)
        if has_lost_session and now < until_ms:
            return None
        raise self._broken_error(f"barrier {self.name!r} was reset, or this process has lost its session")

    def _check_can_wait(self, items: Items, party: str) -> None:
        """Raise an error if the barrier is broken, or if an earlier party expects another number of parties."""
        if _BROKEN in items:
            raise self._broken_error(f"barrier {self.name!r} is broken by a timeout or an abort; reset() repairs it")
        for earlier in _parties_of(items):
            if earlier == party:
                break
            if items[earlier] != self._encoded_parties:
                raise UsageError(
                    f"others wait at barrier {self.name!r} for {decode_value(items[earlier])} parties, not for "
                    f"{self.parties}: give all of them the same number"
                )

    def _watch_round_gen(self, cache: WatchCache, party: str, until_ms: int) -> OpGen[int | None]:
        """
        Watch the barrier until `party` passes, and return the party's index.

        Return None if the party was removed from the barrier without passing. The party's key has been written, but
        it only appears in the cache when the watch has caught up.
        """
        node = self._node
        break_at_ms = until_ms  # when to break the barrier, if this party is still waiting
        give_up_ms = until_ms + node.request_timeout_ms  # when to stop waiting for the cluster to say what has happened
        # The round for which this party last tried to open the barrier. After a failed attempt, the cache takes a
        # while to show the reason, and the action must not run again for the same round in the meantime.
        attempted_round: list[str] | None = None
        while True:
            # The party cannot break the barrier until its own key has appeared in the cache.
            step_until_ms = break_at_ms if party in cache.items else give_up_ms
            removal = yield from self._catch_up_gen(cache, party, step_until_ms)
            if removal is not None:
                return _index_in_round(party, _parties_of(removal)) if _PASSED in removal else None
            if party in cache.items:
                waiting = _parties_of(cache.items)
                next_round = waiting[: self.parties]
                is_last_of_round = waiting.index(party) == self.parties - 1
                if is_last_of_round and next_round != attempted_round:
                    attempted_round = next_round
                    has_opened = yield from self._try_to_open_gen(next_round)
                    if has_opened:
                        return _index_in_round(party, next_round)
                elif node.clock() >= break_at_ms:
                    yield from self._break_if_waiting_gen(party, arrived=len(waiting))
                    # That did not raise, so the party's key is already gone. Wait for the changes that show why.
                    break_at_ms = give_up_ms
            if node.clock() >= give_up_ms:
                raise CommitTimeout(
                    f"barrier {self.name!r}: no answer in time; the others may have passed it. Check `coordlib status`"
                )

    def _catch_up_gen(self, cache: WatchCache, party: str, until_ms: int) -> OpGen[Collection[str] | None]:
        """
        Wait briefly for changes, and apply them to `cache` one atomic write at a time, until none is left.

        If a write has deleted the key of `party`, stop there and return all the keys that it changed. Otherwise, return
        None.
        """
        while True:
            changes = yield from cache.step_gen(until_ms)  # this only waits if there are no unapplied changes
            is_waiting = party in cache.items
            if party in changes and not is_waiting:
                return changes.keys()
            has_just_arrived = party in changes  # so all earlier parties are known by now
            if is_waiting and (has_just_arrived or _BROKEN in changes):
                self._check_can_wait(cache.items, party)
            has_unapplied_changes = bool(cache.feed.found)
            if not has_unapplied_changes:
                return None

    def _break_if_waiting_gen(self, party: str, *, arrived: int) -> OpGen[None]:
        """Break the barrier and raise an error, unless `party` has been removed from it in the meantime."""
        is_still_waiting = self._prefix.has(party, self._encoded_parties)
        has_broken = yield from self._prefix.write_gen({_BROKEN: _NO_VALUE}, [is_still_waiting])
        if has_broken:
            raise self._broken_error(
                f"barrier {self.name!r} is broken: {arrived} of {self.parties} parties had arrived at the timeout; "
                "reset() repairs it"
            )

    def _try_to_open_gen(self, parties: list[str]) -> OpGen[bool]:
        """
        Run the action and let `parties` pass.

        Return False if one of them has left or the barrier has been broken.
        """
        prefix = self._prefix
        if self._action is not None:
            try:
                yield Do(self._action, partial(_call_in_task, self._action))
            except Exception:
                with suppress(CoordError):  # do not mask the action's exception
                    yield from self._abort_gen()
                raise
        # `has` builds conditions for the cluster to test, and `write_gen` returns False if one of them fails.
        is_unbroken = prefix.has(_BROKEN, None)  # None requires the key to be absent
        are_waiting = [prefix.has(party, self._encoded_parties) for party in parties]
        changes: dict[str, bytes | None] = dict.fromkeys(parties)  # None deletes a key
        changes[_PASSED] = _NO_VALUE
        try:
            return (yield from prefix.write_gen(changes, [is_unbroken, *are_waiting]))
        finally:
            # The other parties receive the write of the marker as a change, even if it has been deleted since. Delete
            # it in the background, so that an idle barrier has no keys.
            yield Request(RequestKind.COMMAND, Maps.delete.encode(*prefix.place(_PASSED)), is_detached=True)

    # -- the other operations

    def _abort_gen(self) -> OpGen[None]:
        yield from self._prefix.write_gen({_BROKEN: _NO_VALUE})

    def _reset_gen(self) -> OpGen[None]:
        """Delete the marker "broken" and the keys of all parties. Start again if a key changes after the read."""
        prefix = self._prefix
        while True:
            revision, items = yield from prefix.read_gen()
            is_unchanged = Maps.range_is_at.part(prefix.map, revision, *prefix.span)
            is_reset = yield from prefix.delete_gen([_BROKEN, *_parties_of(items)], [is_unchanged])
            if is_reset:
                return

    def _count_waiting_gen(self) -> OpGen[int]:
        _revision, items = yield from self._prefix.read_gen()
        return 0 if _BROKEN in items else len(_parties_of(items))

    def _is_broken_gen(self) -> OpGen[bool]:
        _revision, items = yield from self._prefix.read_gen()
        return _BROKEN in items


class Barrier(_BarrierBase):
    """
    A thread-safe barrier that works like `threading.Barrier`, but across processes.

    Each party blocks until all of them have arrived::

        barrier = cluster.barrier("loaded", 3)
        barrier.wait(timeout=60)

    A party stops counting if it is interrupted, or `session_ttl` after its process dies, and the others keep waiting.
    If a process only loses its session, its parties automatically arrive again.

    The last party to arrive runs its `action` before the barrier opens. If the action raises, the barrier breaks.
    Timeouts keep running during the action. If a party leaves in the meantime, the action runs again the next time the
    barrier is full.
    """

    def wait(self, timeout: float | None = -1) -> int:
        """
        Block until all parties have arrived, and return an index from 0 to `parties - 1` that differs for each party.

        Args:
            timeout: The number of seconds after which the barrier breaks, or None to wait indefinitely. The default of
                -1 uses the timeout that the barrier was created with.

        Raises:
            threading.BrokenBarrierError: The barrier is broken or was reset. No other party has passed with this one.
            UsageError: Other parties are waiting with a different value of `parties`.
            NoQuorum: The cluster could not be reached before the timeout. Nothing happened.
            IndeterminateError: The cluster stopped responding after this party arrived. The others may have passed.
        """
        return self._node.run(self._wait_gen(unique_name(), timeout), "barriers.wait", self.name)

    def abort(self) -> None:
        """
        Break the barrier, so that current and future waits fail.

        It stays broken until `reset()`, even across restarts.
        """
        self._node.run(self._abort_gen(), "barriers.abort", self.name)

    def reset(self) -> None:
        """
        Return the barrier to its empty, unbroken state.

        Parties that are currently waiting get a BrokenBarrierError.
        """
        self._node.run(self._reset_gen(), "barriers.reset", self.name)

    @property
    def n_waiting(self) -> int:
        """The number of parties that are currently waiting. Reading this property queries the cluster."""
        return self._node.run(self._count_waiting_gen(), "barriers.waiting", self.name)

    @property
    def broken(self) -> bool:
        """True if the barrier is broken. Reading this property queries the cluster."""
        return self._node.run(self._is_broken_gen(), "barriers.is_broken", self.name)


class AsyncBarrier(_BarrierBase, AsyncBlock):
    """
    The asyncio version of `Barrier`, modelled on `asyncio.Barrier`.

    It raises `asyncio.BrokenBarrierError`, and entering it with `async with` waits for the other parties. A cancelled
    party leaves in the background without breaking the barrier. The action may be a coroutine function.
    """

    def _broken_error(self, message: str) -> RuntimeError:
        return asyncio.BrokenBarrierError(message)

    async def wait(self, timeout: float | None = -1) -> int:
        """Wait until all parties have arrived, and return this party's index. See `Barrier.wait`."""
        return await self._node.arun(self._wait_gen(unique_name(), timeout), "barriers.wait", self.name)

    async def __aenter__(self) -> int:
        return await self.wait()

    async def __aexit__(self, *_: object) -> None:
        pass

    async def abort(self) -> None:
        """Break the barrier, so that current and future waits fail. See `Barrier.abort`."""
        await self._node.arun(self._abort_gen(), "barriers.abort", self.name)

    async def reset(self) -> None:
        """Return the barrier to its empty, unbroken state. See `Barrier.reset`."""
        await self._node.arun(self._reset_gen(), "barriers.reset", self.name)

    @property
    def n_waiting(self) -> Awaitable[int]:
        """The number of parties that are currently waiting. Use it as `await barrier.n_waiting`."""
        return self._node.arun(self._count_waiting_gen(), "barriers.waiting", self.name)

    @property
    def broken(self) -> Awaitable[bool]:
        """True if the barrier is broken. Use it as `await barrier.broken`."""
        return self._node.arun(self._is_broken_gen(), "barriers.is_broken", self.name)
