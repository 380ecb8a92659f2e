"""
Leases: exclusive claims that outlive the process that acquired them. `Cluster.lease` returns one.

A held lease is one *entry* with a ttl in the map "coordlib.lease". The entry is stored under the name of the lease. Its
value is a random string, which the API calls the lease's *key*, and which proves that a caller is the holder.

Acquiring inserts the entry. The reply to that write is the fencing token. Extending and releasing are
compare-and-set operations on the value, so the key of an earlier holder cannot affect a later one.

Source: the same scheme as Redis's `SET name key NX PX ttl`, with the tokens of Kleppmann, "How to do distributed
locking".
"""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple, NoReturn

from coordlib.api.base import NOT_GIVEN, Node, Token, encode_name
from coordlib.api.encoding.codec import encode_key, encode_value
from coordlib.api.maps.backends import ReplicatedMap
from coordlib.api.maps.expiry import encode_ttl
from coordlib.api.on_commit.deferral import check_not_retried
from coordlib.api.recipes.prefixes import undo_write, unique_name
from coordlib.api.routing import shard_for
from coordlib.errors import (
    CoordError,
    DefiniteError,
    FlavourError,
    KeyExists,
    LeadershipLost,
    SessionExpired,
    StaleGrant,
    UsageError,
)
from coordlib.machine import commands
from coordlib.machine.maps import LEASES_MAP, Maps
from coordlib.operations.aio import running_loop
from coordlib.operations.pool import clean_up
from coordlib.operations.request import OpGen, Request, start
from coordlib.operations.special_requests import Withdrawal
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncLease", "Lease", "LeaseGrant"]

_MAP: Final = LEASES_MAP.decode()


class LeaseGrant(NamedTuple):
    """
    The result of acquiring a lease.

    Attributes:
        key: A string of 24 ASCII characters. Any process that has it can extend or release the lease.
        token: The fencing token, which is greater than that of every earlier acquisition of this lease. It is not
            comparable with the tokens of a lock.
    """

    key: str
    token: Token


class _LeaseGrantInEventLoop(LeaseGrant):
    """
    The result of a blocking `acquire()` that was called in an event loop.

    A caller that writes `await lease.acquire()` by mistake gets an error instead of the key, so the lease would stay
    held until it expires. Awaiting this object therefore releases the lease first. Otherwise, it behaves like a plain
    `LeaseGrant`, and is printed and pickled as one.
    """

    lease: Lease

    def __await__(self) -> NoReturn:
        self.lease.release(self.key)
        raise FlavourError(
            f"lease {self.lease.name!r} belongs to a Cluster, whose calls block and cannot be awaited, so it was "
            "released again. Use an AsyncCluster"
        )

    def __repr__(self) -> str:
        return repr(LeaseGrant(*self))

    def __reduce__(self) -> tuple[type[LeaseGrant], tuple[str, Token]]:
        return LeaseGrant, (self.key, self.token)


class _LeaseBase:
    """The operations of `Lease` and `AsyncLease`. They use the map directly, so they never join a transaction."""

    def __init__(self, node: Node, name: str) -> None:
        self.name = encode_name(name, "lease").decode()
        self._node = shard_for(node, _MAP)
        self._map = ReplicatedMap(self._node, _MAP.encode())
        self._map_key = encode_key(self.name)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    def _acquire_gen(self, key: str, ttl: float) -> OpGen[LeaseGrant | None]:
        check_not_retried(f"acquiring lease {self.name!r}", "a retry would find the lease held")
        node = self._node
        place = (self._map.name, self._map_key)
        value = encode_value(key)
        body = Maps.put_expiring.encode(*place, value, self._ttl_ms(ttl), ends_with_session=False, is_new=True)
        request = Request(RequestKind.COMMAND, body, node.clock() + node.request_timeout_ms)
        try:
            reply = yield request
            (token,) = commands.decode_reply(reply)
        except KeyExists:
            return None
        except DefiniteError:  # nothing was written, so there is nothing to undo
            raise
        except BaseException:
            # The lease may have been granted, but the caller will never have its key.
            start(node, _undo_acquire_gen(request, place, value))
            raise
        return LeaseGrant(key, Token(token))

    def _extend_gen(self, key: str, ttl: float) -> OpGen[None]:
        value = _encode_lease_key(key)
        ttl_ms = self._ttl_ms(ttl)
        comparison = yield from self._map.compare_and_set_gen(self._map_key, value, value, guard=None, lifetime=ttl_ms)
        if not comparison.is_match:
            raise self._stale()

    def _release_gen(self, key: str) -> OpGen[None]:
        value = _encode_lease_key(key)
        comparison = yield from self._map.compare_and_set_gen(self._map_key, value, new=None, guard=None, lifetime=None)
        if not comparison.is_match:
            raise self._stale()

    def _remaining_gen(self, key: str = NOT_GIVEN) -> OpGen[float | None]:
        expected = None if key is NOT_GIVEN else _encode_lease_key(key)
        is_held, seconds = yield from self._map.ttl_gen(self._map_key, expected)
        if expected is not None and not is_held:
            raise self._stale()
        return seconds

    def _ttl_ms(self, ttl: float) -> int:
        ttl_ms = encode_ttl(self._node, ttl)
        if ttl_ms is None:
            raise UsageError("a lease needs a ttl in seconds, because nothing else would end it if its holder dies")
        return ttl_ms

    def _stale(self) -> StaleGrant:
        return StaleGrant(
            f"this key does not hold lease {self.name!r}, so nothing was changed. The lease has expired or was "
            "released, and another process may hold it now",
            lease=self.name,
        )


def _undo_acquire_gen(request: Request, place: tuple[bytes, bytes], value: bytes) -> OpGen[None]:
    """
    Release the lease if `request`, whose outcome is unknown, has acquired it. This runs in the background.

    The first attempt is a `Withdrawal`, which also stops `request` from taking effect if it arrives later. That attempt
    fails if this process's session with the cluster ends. A lease outlives the session, so each further attempt deletes
    the entry at `place` if it still has `value`.
    """
    step: Request = Withdrawal(request, partial(undo_write, place, value))
    while True:
        try:
            yield step
            return
        except LeadershipLost, SessionExpired:
            step = Request(RequestKind.COMMAND, Maps.compare_and_set.encode(*place, value, None))
        except CoordError:
            return  # the node has stopped, so the lease has to expire


def _encode_lease_key(key: str) -> bytes:
    if not isinstance(key, str):
        raise UsageError(f"the key of a lease is the str in `acquire(...).key`; got {key!r:.80}")
    return encode_value(str(key))


class Lease(_LeaseBase):
    """
    An exclusive claim on a name, which one process can acquire and another can release.

    For example::

        if grant := cluster.lease("rebuild-index").acquire(ttl=600):
            rebuild_index.delay(grant.key)

        cluster.lease("rebuild-index").release(key)  # in the worker

    Unlike a lock, a lease does not belong to a process. It survives the exit or the crash of the process that acquired
    it, and ends only when it is released or its ttl runs out. It has no queue, and its holder is not notified when it
    expires. A lease and a lock with the same name do not exclude each other. Its methods take effect immediately, even
    inside a transaction, and a rollback does not undo them. A function that may be retried therefore cannot `acquire`.

    Do not release the lease if the task's message will run again, as it does after Celery's `retry()`, because the
    message still carries the same key. If a broker may deliver a message twice and the copies must not overlap, also
    take a lock in the task. `coordlib maps list coordlib.lease` lists the leases, and
    `coordlib maps delete coordlib.lease NAME` releases one by force.

    Every method may raise `NoQuorum`, after which nothing has changed. The methods that write may also raise
    `CommitTimeout` or `LeadershipLost`, after which the change may or may not have happened.
    """

    def acquire(self, *, ttl: float) -> LeaseGrant | None:
        """
        Acquire the lease and return its key and token, or return None without waiting if it is held.

        If the outcome is unknown or the call is interrupted, the lease is released again in the background. If that
        fails, for example because this process exits before the cluster is back, it expires after `ttl`.

        Args:
            ttl: The number of seconds after which the lease expires, up to 30 years. It never expires earlier, but may
                last longer in the same way as a key in a map: see `Map.put`.

        Raises:
            TransactionRefused: The caller is a callee, or a function that `@transactional` may retry. Nothing was
                acquired. Use `Cluster.on_commit` or `coordlib.independent`.
        """
        grant = self._node.run(self._acquire_gen(unique_name(), ttl), "leases.acquire", self.name)
        if grant is not None and running_loop() is not None:
            grant = _LeaseGrantInEventLoop(*grant)
            grant.lease = self
        return grant

    def extend(self, key: str, *, ttl: float) -> None:
        """
        Make the lease expire `ttl` seconds from now, instead of at its current deadline.

        The key and the token stay the same.

        Raises:
            StaleGrant: `key` does not hold the lease. Nothing was changed.
        """
        self._node.run(self._extend_gen(key, ttl), "leases.extend", self.name)

    def release(self, key: str) -> None:
        """
        Release the lease, so that it can be acquired again. If an outage makes this fail, call it again.

        Raises:
            StaleGrant: `key` does not hold the lease, because it has expired or was already released. Nothing was
                changed.
        """
        clean_up(partial(self._node.run, self._release_gen(key), "leases.release", self.name))

    def remaining(self, key: str = NOT_GIVEN) -> float | None:
        """
        Return the number of seconds until the lease expires, or None if it is free.

        Raises:
            StaleGrant: `key` was given and does not hold the lease.
            UsageError: `key` is None. Leave it out to ask about any holder.
        """
        return self._node.run(self._remaining_gen(key), "leases.remaining", self.name)


class AsyncLease(_LeaseBase):
    """
    A `Lease` for asyncio. Its keys are interchangeable with those of `Lease`.
    """

    async def acquire(self, *, ttl: float) -> LeaseGrant | None:
        """Acquire the lease, or return None if it is held. See `Lease.acquire`."""
        return await self._node.arun(self._acquire_gen(unique_name(), ttl), "leases.acquire", self.name)

    async def extend(self, key: str, *, ttl: float) -> None:
        """Make the lease expire `ttl` seconds from now. See `Lease.extend`."""
        await self._node.arun(self._extend_gen(key, ttl), "leases.extend", self.name)

    async def release(self, key: str) -> None:
        """Release the lease. See `Lease.release`."""
        await self._node.arun(self._release_gen(key), "leases.release", self.name)

    async def remaining(self, key: str = NOT_GIVEN) -> float | None:
        """Return the number of seconds until the lease expires, or None if it is free. See `Lease.remaining`."""
        return await self._node.arun(self._remaining_gen(key), "leases.remaining", self.name)
