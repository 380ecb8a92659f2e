"""
Leader election, and work that only one process does: `leader_only` and `once_per`.

An election is a lock, and its holder leads. The leader announces itself with an `EphemeralKey`, which its grant guards.

Invariant: the tokens of the announcements of an election never fall.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, ClassVar, Final, Literal, NamedTuple, ParamSpec, TypeVar, overload

from coordlib.api.core.base import AsyncBlock, Node, Token, ask_gen
from coordlib.api.core.blocks import watched_exit
from coordlib.api.core.codec import decode_value, encode_key, encode_name, encode_value
from coordlib.api.core.decorators import check_function, check_result
from coordlib.api.core.guards import guard_of
from coordlib.api.core.routing import shard_for
from coordlib.api.locks.grants import Grant, GrantCallback, cancel_task, check_callback
from coordlib.api.locks.holds import Hold, Holds
from coordlib.api.locks.lock import AsyncLock, Lock, _Attempt, _LockBase
from coordlib.api.maps.backends import ReplicatedMap, encode_ttl
from coordlib.api.recipes.prefixes import AsyncObserver, EphemeralKey, Items, KeyPrefix, Observer
from coordlib.config import milliseconds, plain_name
from coordlib.errors import (
    CoordError,
    FlavourError,
    KeyExists,
    LockLost,
    NotHolder,
    SessionExpired,
    UsageError,
)
from coordlib.machine.locks import Locks
from coordlib.ops.request import OpGen, Pause
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncElection", "Election", "Leader", "LeaderOnly", "once_per_gen"]

P = ParamSpec("P")
T = TypeVar("T")
_LEADER: Final = "leader"
_LOOKS_MAX: Final = 200
_LOOK_PAUSE_SECONDS: Final = 0.01


class Leader(NamedTuple):
    """The leader of an election: the name of its process, the token of its grant, and its payload."""

    owner: str
    token: Token
    payload: Any


def _leader_of(items: Items) -> Leader | None:
    return Leader(*decode_value(items[_LEADER])) if _LEADER in items else None


class _Candidacy(_LockBase):
    """The lock of an election. An attempt succeeds only with the announcement. So a campaign outlives an outage there, too."""

    announce_gen: Callable[[Grant], OpGen[None]]

    def _try_gen(self, timeout: float | None, attempt: _Attempt) -> OpGen[Grant]:
        grant = yield from super()._try_gen(timeout, attempt)
        try:
            yield from self.announce_gen(grant)
            self._check_cancelled(attempt)
        except BaseException as error:
            grant._give_back()
            if isinstance(error, LockLost) and not grant._is_broken:
                raise SessionExpired(f"the session ended just when {self.name!r} was granted") from error
            raise
        return grant


class _ThreadCandidacy(_Candidacy, Lock):
    pass


class _TaskCandidacy(_Candidacy, AsyncLock):
    pass


class _ElectionBase:
    """What `Election` and `AsyncElection` share."""

    _lock_type: ClassVar[type[_Candidacy]]

    def __init__(
        self,
        node: Node,
        name: str,
        payload: Any = None,
        on_lost: GrantCallback | None = None,
        on_suspended: GrantCallback | None = None,
    ) -> None:
        encode_value(payload)  # raises if it cannot be stored
        if on_lost is not None:
            check_callback("on_lost", on_lost)
        if on_lost is cancel_task and issubclass(self._lock_type, Lock):
            raise FlavourError("a thread cannot be cancelled: on_lost=cancel_task needs an AsyncCluster")
        self.name = name = plain_name(name)
        self._node = node = shard_for(node, name)
        self._prefix = KeyPrefix(node, "election", name)
        self._payload = payload
        self._on_lost = on_lost
        self._lock = self._lock_type(node, f"coordlib.election.{name}", None, self._lost, on_suspended)
        self._lock.announce_gen = lambda grant: self._announce_gen(grant, self._payload)
        self._announcements: dict[Grant, EphemeralKey] = {}

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def grant(self) -> Grant | None:
        """The grant of this candidate while it leads. It reads the clock, and does not ask the cluster."""
        grant = self._lock._latest_grant
        return None if grant is None or grant.lost else grant

    @property
    def is_leader(self) -> bool:
        """Whether this candidate leads now. See `grant`."""
        return self.grant is not None

    def _watch_block(self) -> Callable[[], None]:
        """See `watched_exit`."""
        hold = self._lock._watch_block()

        def clean_up() -> None:
            hold()
            self._retract()

        return clean_up

    def _holds(self) -> list[Hold]:
        """What `resign` ends, in whichever thread or task it began: the latest leadership."""
        grant = self._lock._latest_grant
        return [] if grant is None else grant._uses

    def _lost(self, grant: Grant) -> None:
        self._retract()  # the session lives on if the lock was broken
        if self._on_lost is not None:
            self._on_lost(grant)

    def _retract(self) -> None:
        """Withdraw the announcements of grants that have ended."""
        for grant, ephemeral in self._announcements.copy().items():
            if grant.lost or grant._is_left:
                self._announcements.pop(grant, None)
                with suppress(CoordError):  # the cluster was closed, which has removed it
                    self._node.driver.submit(ephemeral.withdrawal())

    def _announce_gen(self, grant: Grant, payload: Any) -> OpGen[None]:
        """If this raises, the caller must release the grant."""
        info = yield from self._lock._record_gen()
        value = encode_value([info.owner, grant.token, payload])
        ephemeral = EphemeralKey(self._prefix, _LEADER, value, guard_of(grant, self._node))
        try:
            yield from ephemeral.write_gen()
            self._announcements[grant] = ephemeral
            grant.ensure_held()  # from here on, a loss or a resignation finds the announcement
        except BaseException:
            yield ephemeral.withdrawal()
            raise
        self._payload = payload

    def _check_proclaim(self, payload: Any) -> Grant:
        encode_value(payload)  # raises if it cannot be stored
        grant = self.grant
        if grant is None:
            raise NotHolder(f"this handle does not lead election {self.name!r}: call campaign() first")
        return grant

    def _leader_gen(self) -> OpGen[Leader | None]:
        _, items = yield from self._prefix.read_gen()
        leader = _leader_of(items)
        if leader is None or leader.token != (yield from self._lock._record_gen()).token:
            return None  # an announcement may outlast its grant for a moment
        return leader

    def _leadership_gen(self) -> OpGen[Grant | Literal[False] | None]:
        """The grant of the candidate of this process that leads. False: another one leads. None: nobody leads."""
        node, body = self._node, Locks.info.encode(self._lock.name.encode())
        for _ in range(_LOOKS_MAX):
            holder, *_ = yield from ask_gen(node, RequestKind.QUERY, body)
            view = node.driver.view
            if holder is None or holder[0] != view.session_id:
                return None if holder is None else False
            for grant in list(view.grants.values()):
                if grant.name == self._lock.name and grant._holds:
                    return False if grant.lost or grant._is_left else grant
            yield Pause(_LOOK_PAUSE_SECONDS)  # another thread or task is just winning, or resigning
        return False


class Election(_ElectionBase):
    """
    One candidate of an election: `with cluster.election("scheduler") as grant` runs its block as the leader.

    Candidates lead in the order in which they came. Leadership is the grant of a lock: it has a token, guards writes, and is
    lost in the same way. It is independent of the leader of the cluster's members. Looking needs no campaign.

    .. versionadded:: 0.1
    """

    _lock_type = _ThreadCandidacy
    _lock: _ThreadCandidacy

    def campaign(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """
        Become the leader, until `resign()` or a loss. Returns the grant, or None if this candidate was not elected in time.

        A candidate that leads already gets its grant at once. Arguments and errors are those of `Lock.acquire`. After an error
        it does not lead.
        """
        try:
            return self.grant or self._lock.acquire(blocking, timeout)
        finally:
            self._retract()

    def proclaim(self, payload: Any) -> None:
        """
        Change the payload of this leader. If the cluster does not confirm that, the leader resigns and raises the error.

        Raises:
            NotHolder: This candidate does not lead.
        """
        grant = self._check_proclaim(payload)
        try:
            self._node.run(self._announce_gen(grant, payload))
        except BaseException:
            with suppress(CoordError):
                self.resign()
            raise

    def resign(self) -> None:
        """
        Let the next candidate lead, if this one leads. A waiting campaign ends as after `Lock.cancel`. Any thread may call it.

        Raises:
            LockLost: The leadership had been lost before; another process may have led meanwhile.
        """
        self._lock.cancel()
        try:
            for hold in self._holds():
                self._lock._end(hold)
        finally:
            self._retract()

    def __enter__(self) -> Grant:
        return self._lock.__enter__()

    @watched_exit
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            self._lock.__exit__(kind, error, trace)
        finally:
            self._retract()

    def leader(self) -> Leader | None:
        """The present leader. None: there is none, or the leadership is just changing hands."""
        return self._node.run(self._leader_gen())

    def watch(self) -> Observer[Leader | None]:
        """The present leader, and then each new leader or payload: `for leader in election.watch()`."""
        return Observer(self._node, self._prefix, _leader_of)


class AsyncElection(_ElectionBase, AsyncBlock):
    """
    `Election` for tasks, and for `async with`. A cancelled campaign is withdrawn.

    .. versionadded:: 0.1
    """

    _lock_type = _TaskCandidacy
    _lock: _TaskCandidacy

    async def campaign(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """See `Election.campaign`."""
        try:
            return self.grant or await self._lock.acquire(blocking, timeout)
        finally:
            self._retract()

    async def proclaim(self, payload: Any) -> None:
        """See `Election.proclaim`."""
        grant = self._check_proclaim(payload)
        try:
            await self._node.arun(self._announce_gen(grant, payload))
        except BaseException:
            with suppress(CoordError):
                await self.resign()
            raise

    async def resign(self) -> None:
        """See `Election.resign`."""
        self._lock.cancel()
        try:
            for hold in self._holds():
                await self._lock._end(hold)
        finally:
            self._retract()

    async def __aenter__(self) -> Grant:
        return await self._lock.__aenter__()

    @watched_exit
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            await self._lock.__aexit__(kind, error, trace)
        finally:
            self._retract()

    async def leader(self) -> Leader | None:
        """See `Election.leader`."""
        return await self._node.arun(self._leader_gen())

    def watch(self) -> AsyncObserver[Leader | None]:
        """See `Election.watch`: `async for leader in election.watch()`."""
        return AsyncObserver(self._node, self._prefix, _leader_of)


class LeaderOnly:
    """The decorator that `Cluster.leader_only` returns."""

    def __init__(self, node: Node, name: str, *, is_async: bool) -> None:
        if callable(name):
            raise UsageError('leader_only needs the name of an election: @cluster.leader_only("name")')
        self._node = node = shard_for(node, name)
        self._name = plain_name(name)
        self._is_async = is_async
        self._leadership_gen = Election(node, name)._leadership_gen

    def _lead(self) -> Grant | None:
        grant = self._node.run(self._leadership_gen())
        if grant is None:
            Election(self._node, self._name).campaign(blocking=False)
            grant = self._node.run(self._leadership_gen())  # another thread of this process may have won
        return grant or None

    async def _alead(self) -> Grant | None:
        grant = await self._node.arun(self._leadership_gen())
        if grant is None:
            await AsyncElection(self._node, self._name).campaign(blocking=False)
            grant = await self._node.arun(self._leadership_gen())
        return grant or None

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, T]]
    ) -> Callable[P, Coroutine[Any, Any, T | None]]: ...

    @overload
    def __call__(self, function: Callable[P, T]) -> Callable[P, T | None]: ...

    def __call__(self, function: Callable[..., Any]) -> Callable[..., Any]:
        if check_function(function, '@cluster.leader_only("name")', needs_async=self._is_async):

            @functools.wraps(function)
            async def awrapper(*args: Any, **kwargs: Any) -> Any:
                if (grant := await self._alead()) is None:
                    return None
                with _holding(grant):
                    return check_result(function, await function(*args, **kwargs))

            return awrapper

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if (grant := self._lead()) is None:
                return None
            with _holding(grant):
                return check_result(function, function(*args, **kwargs))

        return wrapper


@contextmanager
def _holding(grant: Grant) -> Iterator[None]:
    """A further block of the grant. So the transactions in it check the grant, and a resignation waits for its end."""
    hold = Hold(Holds(grant.name, counts=False), None, is_block=True)
    try:
        hold.begin(grant)
        yield
    finally:
        hold.abandon()


def once_per_gen(node: Node, name: str, seconds: float) -> OpGen[bool]:
    """See `Cluster.once_per`. The winner inserts a key, which the cluster removes when the period is over."""
    encode_name(name, "period")  # raises if it is no name
    milliseconds(seconds, "seconds", high=10**12)  # None, too, is no period
    periods, key = ReplicatedMap(node, b"coordlib.once_per"), encode_key(name)
    if (yield from periods.contains_gen(key)):
        return False  # without a log entry
    try:
        yield from periods.insert_gen(key, encode_value(None), None, encode_ttl(node, seconds))
    except KeyExists:
        return False
    return True
