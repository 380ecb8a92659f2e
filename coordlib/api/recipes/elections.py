"""
Leader election.

An election is a lock whose holder is the leader, and a *campaign* is one attempt to acquire that lock.

A lock cannot carry a payload, so the winner also writes an *announcement*: a map key with its name, token and payload,
which other processes read and watch. The key is an `EphemeralKey`, so it disappears if the leader dies. Its write is
guarded by the grant.

Invariant: the fencing tokens in the announcements of an election never decrease.
"""

from __future__ import annotations

import functools
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

from coordlib.api.base import NAME_SIZE_BYTES_MAX, AsyncBlock, Node, Token, encode_name
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.locks.acquisition import Acquisition, FindHolds
from coordlib.api.locks.async_lock import AsyncLock
from coordlib.api.locks.grants import Grant, GrantCallback
from coordlib.api.locks.holds import Hold
from coordlib.api.locks.inspection import info_gen
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.spec import LockSpec, lock_spec
from coordlib.api.owners import Owner
from coordlib.api.recipes.prefixes import AsyncObserver, EphemeralKey, Items, KeyPrefix, Observer
from coordlib.api.routing import shard_for
from coordlib.config.model import plain_name
from coordlib.errors import CoordError, LockLost, NotHolder, SessionExpired, UsageError
from coordlib.operations.request import OpGen

__all__ = ["LOCK_PREFIX", "AsyncElection", "Campaign", "Election", "Leader", "lock_name_of"]

L = TypeVar("L", Lock, AsyncLock)

_ANNOUNCEMENT: Final = "leader"  # the name of the key, within the election's prefix
LOCK_PREFIX: Final = "coordlib.election."


class Leader(NamedTuple):
    """The leader of an election, described by the name of its process, its fencing token and its payload."""

    owner: str
    token: Token
    payload: Any


def lock_name_of(election: str) -> str:
    """Validate the name of an election, and return the name of its lock."""
    size = len(encode_name(election, "election"))
    size_max = NAME_SIZE_BYTES_MAX - len(LOCK_PREFIX)
    if size > size_max:
        raise UsageError(f"the name of an election may have at most {size_max} bytes; got {size}")
    return LOCK_PREFIX + election


def _leader_of(items: Items) -> Leader | None:
    return Leader(*decode_value(items[_ANNOUNCEMENT])) if _ANNOUNCEMENT in items else None


@dataclass
class _Candidate:
    """The state that an election object shares with its campaigns."""

    prefix: KeyPrefix
    payload: Any
    is_automatic: bool
    last_winner: Campaign | None = None


class Campaign(Acquisition):
    """
    An acquisition of an election's lock that also announces the new leader.

    The acquisition only succeeds once the announcement has been written. The announcement is removed when the
    grant is released or lost.
    """

    def __init__(
        self,
        candidate: _Candidate,
        spec: LockSpec,
        timeout: float | None,
        owner: Owner | None,
        context_holds: FindHolds,
        **options: bool,
    ) -> None:
        super().__init__(spec, timeout, owner, context_holds, is_leadership=True, **options)
        self._candidate = candidate
        self._announcement: EphemeralKey | None = None

    @property
    def is_automatic(self) -> bool:
        """True if `@leader_only` has campaigned, and False if the application has."""
        return self._candidate.is_automatic

    def repeat(self) -> Acquisition:
        return Campaign(self._candidate, self.spec, self.timeout, self.owner, self._context_holds)

    def _request_token_gen(self) -> OpGen[int]:
        """Get the lock as any acquisition does, announce the new leader, and return the fencing token."""
        token = yield from super()._request_token_gen()
        try:
            yield from self._announce_gen(token, self._candidate.payload)
        except LockLost as error:
            # The guard failed, because this process's session has expired or the lock was broken by force. Report both
            # as an expired session, which makes the acquisition ask for the lock again.
            raise SessionExpired(f"{self.name!r} was lost just after it was granted") from error
        self.check_cancelled()
        self._candidate.last_winner = self
        return token

    def proclaim_gen(self, payload: Any) -> OpGen[None]:
        """Replace the leader's announcement with one that carries `payload`. If this raises, the caller must resign."""
        previous = self._announcement
        try:
            yield from self._announce_gen(self.token, payload)
            self.ensure_held()  # from here on, a loss or a resignation retracts the new announcement
        except BaseException:
            # The new announcement may or may not have replaced the previous one, so remove both.
            self._retract(previous)
            self._retract(self._announcement)
            raise

    def _announce_gen(self, token: int, payload: Any) -> OpGen[None]:
        value = encode_value([self.session.owner, token, payload])
        guard = (self.spec.keys[0], token)  # an election's lock has exactly one key
        self._announcement = EphemeralKey(self._candidate.prefix, _ANNOUNCEMENT, value, guard)
        yield from self._announcement.write_gen()

    def release_gen(self) -> OpGen[bool]:
        """Remove the announcement ahead of the release, or watches would still show it if this process then died."""
        self._retract(self._announcement)
        self._announcement = None
        return (yield from super().release_gen())

    def _unregister(self) -> None:
        """Remove the announcement. `Acquisition` calls this method when it gives up the lock or its request."""
        super()._unregister()
        self._retract(self._announcement)
        self._announcement = None

    def _retract(self, announcement: EphemeralKey | None) -> None:
        if announcement is not None:
            self._node.submit(announcement.withdrawal())


class _ElectionBase(Generic[L]):
    """The operations shared by `Election` and `AsyncElection`."""

    _lock_class: type[L]
    _is_automatic = False  # see `Campaign.is_automatic`

    def __init__(
        self,
        node: Node,
        name: str,
        payload: Any = None,
        on_lost: GrantCallback | None = None,
        on_suspended: GrantCallback | None = None,
    ) -> None:
        encode_value(payload)  # raises if it cannot be stored
        self.name = plain_name(name)
        self._node = shard_for(node, self.name)
        self._prefix = KeyPrefix(self._node, "election", self.name)
        self._candidate = _Candidate(self._prefix, payload, self._is_automatic)
        self._spec = lock_spec(self._node, lock_name_of(self.name), on_lost=on_lost, on_suspended=on_suspended)
        self._lock: L = self._lock_class(self._spec, functools.partial(Campaign, self._candidate))

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    # `async with` is defined here for both classes, because a blocking `Lock` supports it too.
    async def __aenter__(self) -> Grant:
        return await self._lock.__aenter__()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._lock.__aexit__(kind, error, trace)

    @property
    def grant(self) -> Grant | None:
        """This candidate's grant if it is the leader, or None otherwise. Reading it does not contact the cluster."""
        leadership = self._leadership
        return None if leadership is None else leadership.grant

    @property
    def is_leader(self) -> bool:
        """True if this candidate is currently the leader. Like `grant`, this is determined locally."""
        return self._leadership is not None

    @property
    def _leadership(self) -> Campaign | None:
        """The campaign through which this candidate leads, or None if it has not won, has resigned or has lost."""
        last_winner = self._candidate.last_winner
        if last_winner is None or not self._own_holds() or last_winner.lost:
            return None
        return last_winner

    def _proclaim_gen(self, payload: Any) -> OpGen[None]:
        encode_value(payload)  # raises if it cannot be stored
        leadership = self._leadership
        if leadership is None:
            raise NotHolder(f"this candidate does not lead election {self.name!r}: call campaign() first")
        try:
            yield from leadership.proclaim_gen(payload)
        except CoordError:
            with suppress(CoordError):
                yield from self._resign_gen()
            raise
        except BaseException:  # an interrupted or cancelled operation must not wait, so resign in the background
            for hold in self._own_holds():
                hold.abandon()
            raise
        self._candidate.payload = payload

    def _own_holds(self) -> list[Hold]:
        """Return this candidate's holds on the election's lock, in any thread or task. `resign` releases them all."""
        last_winner = self._candidate.last_winner
        if last_winner is None:
            return []
        # The campaign may also have the holds of running `@leader_only` calls, which belong to no lock object.
        return [hold for hold in last_winner.holds if isinstance(hold, Hold) and hold.lock is self._lock]

    def _resign_gen(self) -> OpGen[None]:
        for hold in self._own_holds():
            yield from hold.release_gen()

    def _leader_gen(self) -> OpGen[Leader | None]:
        _revision, items = yield from self._prefix.read_gen()
        leader = _leader_of(items)
        if leader is None:
            return None
        holder = yield from info_gen(self._spec)
        if holder.token != leader.token:
            return None  # the announced leader no longer holds the lock, and its announcement has yet to be removed
        return leader


class Election(_ElectionBase[Lock]):
    """
    A candidate in a leader election.

    The body of a `with` block runs once this candidate has become the leader::

        with cluster.election("scheduler") as grant:
            print("leading with fencing token", grant.token)

    Candidates become leader in order of arrival. Leadership is the grant of a lock, so it has a fencing token, can
    guard writes, and can be lost in the same ways. It is unrelated to the Raft leader of the cluster. You can call
    `leader` and `watch` without campaigning.
    """

    _lock_class = Lock

    def campaign(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """
        Wait to become the leader and return the grant, or return None if this candidate was not elected in time.

        The candidate remains the leader until it calls `resign()` or loses the grant. If it is already the leader, its
        grant is returned immediately. The arguments and errors are those of `Lock.acquire`. After an error, the
        candidate is not the leader.
        """
        return self.grant or self._lock.acquire(blocking, timeout)

    def proclaim(self, payload: Any) -> None:
        """
        Publish a new payload as the leader. If the cluster does not confirm the change, resign and raise the error.

        Raises:
            NotHolder: This candidate is not the leader.
        """
        self._node.run(self._proclaim_gen(payload), "elections.proclaim", self.name)

    def resign(self) -> None:
        """
        Give up the leadership, if this candidate has it, so that the next candidate can take over.

        A campaign that is still waiting is cancelled, as with `Lock.cancel`. This method can be called from any thread.

        Raises:
            LockLost: The leadership had already been lost, so another process may have been the leader in the meantime.
        """
        self._lock.cancel()
        if self._own_holds():
            self._node.run(self._resign_gen(), "elections.resign", self.name)

    def __enter__(self) -> Grant:
        return self._lock.__enter__()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._lock.__exit__(kind, error, trace)

    def leader(self) -> Leader | None:
        """Return the current leader, or None if there is no leader or a handover is in progress."""
        return self._node.run(self._leader_gen(), "elections.leader", self.name)

    def watch(self) -> Observer[Leader | None]:
        """
        Return an iterator that yields the current leader, and then the changes of the leader or its payload.

        A slow loop may skip some leaders, but always receives the latest one. The iterator may yield None between two
        leaders, and reports a change slightly later than `leader` does.
        """
        return Observer(self._node, self._prefix, _leader_of)


class AsyncElection(_ElectionBase[AsyncLock], AsyncBlock):
    """
    The asyncio version of `Election`, for use with `async with`. Cancelling a campaign withdraws the candidate.
    """

    _lock_class = AsyncLock

    async def campaign(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """Wait to become the leader and return the grant, or None if not elected in time. See `Election.campaign`."""
        return self.grant or await self._lock.acquire(blocking, timeout)

    async def proclaim(self, payload: Any) -> None:
        """Publish a new payload as the leader. See `Election.proclaim`."""
        await self._node.arun(self._proclaim_gen(payload), "elections.proclaim", self.name)

    async def resign(self) -> None:
        """Give up the leadership, or cancel a waiting campaign. See `Election.resign`."""
        self._lock.cancel()
        if self._own_holds():
            await self._node.arun(self._resign_gen(), "elections.resign", self.name)

    async def leader(self) -> Leader | None:
        """Return the current leader, or None if there is none. See `Election.leader`."""
        return await self._node.arun(self._leader_gen(), "elections.leader", self.name)

    def watch(self) -> AsyncObserver[Leader | None]:
        """Return an asynchronous iterator over the current leader and its successors. See `Election.watch`."""
        return AsyncObserver(self._node, self._prefix, _leader_of)
