"""
Groups of processes: who is there, and who works on which key.

Each join writes an `EphemeralKey` of its own, with [member, payload]. So no late request can overwrite or remove a later join.

Source: keys are shared out by rendezvous hashing (Thaler and Ravishankar, 1998).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import count
from typing import Any, TypeVar

from coordlib.api.core.base import Node, NodeDriver
from coordlib.api.core.codec import decode_value, encode_key, encode_name, encode_value
from coordlib.api.core.routing import shard_for
from coordlib.api.recipes.prefixes import AsyncObserver, EphemeralKey, Items, KeyPrefix, Observer, unique_name
from coordlib.config import plain_name
from coordlib.errors import CoordError, QuotaExceeded
from coordlib.ops.request import OpGen, Request, RequestDriver, SessionState, SessionView

__all__ = ["AsyncGroup", "Group", "Roster"]

Key = TypeVar("Key", bound=str | bytes | int)
log = logging.getLogger("coordlib")


class Roster(Mapping[str, Any]):
    """
    The members of a group at one moment: their payloads by name, sorted by name. It never changes.

    All processes with the same roster share out keys in the same way. But they learn of a new roster at different times. So
    two members may work on one key for a moment. If that must not happen, take a lock for the key.

    .. versionadded:: 0.1
    """

    def __init__(self, payloads: Mapping[str, Any]) -> None:
        self._payloads = dict(sorted(payloads.items()))

    def __repr__(self) -> str:
        return f"coordlib.Roster({self._payloads!r})"

    def __getitem__(self, member: str) -> Any:
        return self._payloads[member]

    def __iter__(self) -> Iterator[str]:
        return iter(self._payloads)

    def __len__(self) -> int:
        return len(self._payloads)

    def owner(self, key: str | bytes | int) -> str | None:
        """
        The member for one of many keys, such as customers. None: the group is empty.

        A key moves only to a member that joins, or from a member that leaves.
        """
        return max(self, key=partial(_score, encode_key(key)), default=None)

    def share(self, keys: Iterable[Key]) -> dict[str, list[Key]]:
        """
        The keys of each member, for a known set of keys, such as partitions. The shares differ by at most one key.

        A key goes to its `owner` unless that member has enough. So use only one of the two methods for the same keys.
        """
        shares: dict[str, list[Key]] = {member: [] for member in self}
        if not shares:
            return shares
        encoded = {encode_key(key): key for key in keys}
        size, larger = divmod(len(encoded), len(shares))
        for data in sorted(encoded):
            with_room = [member for member, share in shares.items() if len(share) < size + (larger > 0)]
            share = shares[max(with_room, key=partial(_score, data))]
            share.append(encoded[data])
            larger -= len(share) > size
        return shares


def _score(key: bytes, member: str) -> bytes:
    # Wire: processes of all versions must compute the same scores.
    return blake2b(member.encode() + b"\0" + key, digest_size=8).digest()


def _roster_of(items: Items) -> Roster:
    return Roster(dict(map(decode_value, items.values())))  # the latest join of a name counts


class _Membership:
    """
    One join, over all sessions of this process.

    The node thread renews it while the caller may end it, and neither waits for the other. The node thread adds a key
    and then reads `is_over`. The caller sets `is_over` and then reads the keys. So one of them withdraws the new one.
    """

    def __init__(self, prefix: KeyPrefix, unique: str, member: str, payload: Any) -> None:
        self.member = member
        self.is_over = False
        self.driver: RequestDriver | None = None  # of its shard
        self._prefix = prefix
        self._unique = unique
        self._numbers = count()
        self._value = encode_value([member, payload])
        self.ephemerals = [self._new_ephemeral_key()]

    def _new_ephemeral_key(self) -> EphemeralKey:
        return EphemeralKey(self._prefix, f"{self._unique}.{next(self._numbers)}", self._value)

    def renew(self, driver: RequestDriver, view: SessionView) -> None:
        """Join in this session, unless that was done."""
        if view.state is not SessionState.CONNECTED or self.ephemerals[-1].request.view is view:
            return
        ephemeral = self._new_ephemeral_key()
        request = ephemeral.request
        request.view, request.is_detached, request.wake = view, True, partial(self._renewed, request)
        self.ephemerals.append(ephemeral)
        del self.ephemerals[:-4]  # older ones have ended with their sessions
        driver.submit(request)
        if self.is_over:
            driver.submit(ephemeral.withdrawal())

    def _renewed(self, request: Request) -> None:
        if isinstance(request.error, QuotaExceeded):
            extra = {"event": "group.join-failed"}
            log.error("member %r could not join its group again: %s", self.member, request.error, extra=extra)

    def end_gen(self) -> OpGen[None]:
        self.is_over = True
        try:
            for ephemeral in self.ephemerals[::-1]:
                yield from ephemeral.remove_gen()
        except BaseException:
            yield from self.withdraw_gen()
            raise

    def withdraw_gen(self) -> OpGen[None]:
        self.is_over = True
        for ephemeral in self.ephemerals.copy():
            yield ephemeral.withdrawal()


class _Memberships:
    """The memberships of this process, by handle. A forked child has none. See `Node.component`."""

    def __init__(self, node: Node) -> None:
        self.by_handle: dict[_GroupBase, _Membership] = {}
        self._listened: dict[NodeDriver, None] = {}  # one for each shard

    def add(self, handle: _GroupBase, membership: _Membership) -> None:
        """Renew it in each new session."""
        driver = membership.driver = handle._node.driver
        self.by_handle[handle] = membership
        if driver not in self._listened:
            self._listened[driver] = None
            driver.add_listener(partial(self._session_changed, driver))
        membership.renew(driver, driver.view)

    def _session_changed(self, driver: RequestDriver, view: SessionView, state: SessionState) -> None:
        for membership in list(self.by_handle.values()):
            if membership.driver is driver:
                membership.renew(driver, view)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        self.by_handle.clear()


class _GroupBase:
    """What `Group` and `AsyncGroup` share."""

    def __init__(self, node: Node, name: str) -> None:
        self.name = plain_name(name)
        self._node = node = shard_for(node, name)
        self._prefix = KeyPrefix(node, "group", name)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def member(self) -> str | None:
        """The name under which this handle has joined in this process, if it has."""
        membership = self._node.component(_Memberships).by_handle.get(self)
        return None if membership is None else membership.member

    def _join_gen(self, payload: Any, member: str | None, unique: str) -> OpGen[str]:
        member = (self.member or unique) if member is None else plain_name(member)
        encode_name(member, "member")  # raises if it is no name
        memberships = self._node.component(_Memberships)
        membership = _Membership(self._prefix, unique, member, payload)
        try:
            yield from membership.ephemerals[0].write_gen()
        except BaseException:
            yield from membership.withdraw_gen()
            raise
        before = memberships.by_handle.get(self)
        memberships.add(self, membership)
        if before is not None:
            with suppress(CoordError):  # the removal goes on in the background, and the later join counts
                yield from before.end_gen()
        return member

    def _leave_gen(self) -> OpGen[None]:
        membership = self._node.component(_Memberships).by_handle.pop(self, None)
        if membership is not None:
            yield from membership.end_gen()

    def _remove_gen(self, member: str) -> OpGen[bool]:
        _, items = yield from self._prefix.read_gen()
        joins = [item for item, value in items.items() if decode_value(value)[0] == member]
        return bool(joins) and (yield from self._prefix.write_gen(dict.fromkeys(joins)))

    def _members_gen(self) -> OpGen[Roster]:
        _, items = yield from self._prefix.read_gen()
        return _roster_of(items)


class Group(_GroupBase):
    """
    Processes that see each other and share out work: `cluster.group("workers")`.

    A handle is at most one member, and one thread at a time may join or leave with it. Looking needs no join.

    .. versionadded:: 0.1
    """

    def join(self, payload: Any = None, *, member: str | None = None) -> str:
        """
        Be a member until `leave()`, or until this process ends. Returns the member's name. Join again to change the payload.

        A process that crashes or is cut off leaves after `session_ttl`. If it gets contact again, it joins again by itself. A
        forked child is no member.

        Args:
            payload: For the others, for example an address. Any value that a map takes.
            member: By default a random name. A process that restarts with the same name keeps its keys. Handles with the same
                name are one member, with the latest payload.

        Raises:
            NoQuorum, CommitTimeout, LeadershipLost: The cluster did not answer. A join that still happens is undone.
        """
        return self._node.run(self._join_gen(payload, member, unique_name()))

    def leave(self) -> None:
        """
        Leave the group, if this handle has joined it.

        Raises:
            NoQuorum, CommitTimeout, LeadershipLost: The cluster did not answer. It is retried in the background.
        """
        self._node.run(self._leave_gen())

    def remove(self, member: str) -> bool:
        """
        Remove a member that is known to be dead, without a wait for its `session_ttl`. Returns whether it was there.

        A living member is not told, and comes back with its next join or session.
        """
        return self._node.run(self._remove_gen(member))

    def members(self) -> Roster:
        """The present members."""
        return self._node.run(self._members_gen())

    def watch(self) -> Observer[Roster]:
        """The present members, and then the members after each change: `for roster in group.watch()`."""
        return Observer(self._node, self._prefix, _roster_of)


class AsyncGroup(_GroupBase):
    """
    `Group` for tasks. A cancelled first `join` is undone, and a cancelled `leave` goes on in the background.

    .. versionadded:: 0.1
    """

    async def join(self, payload: Any = None, *, member: str | None = None) -> str:
        """See `Group.join`."""
        return await self._node.arun(self._join_gen(payload, member, unique_name()))

    async def leave(self) -> None:
        """See `Group.leave`."""
        await self._node.arun(self._leave_gen())

    async def remove(self, member: str) -> bool:
        """See `Group.remove`."""
        return await self._node.arun(self._remove_gen(member))

    async def members(self) -> Roster:
        """The present members."""
        return await self._node.arun(self._members_gen())

    def watch(self) -> AsyncObserver[Roster]:
        """See `Group.watch`: `async for roster in group.watch()`."""
        return AsyncObserver(self._node, self._prefix, _roster_of)
