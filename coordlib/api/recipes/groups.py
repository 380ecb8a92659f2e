"""
Process groups, which track their live members and distribute keys among them. `Cluster.group` returns one.

A group is a range of keys in an internal map. Each join writes an `EphemeralKey` with the value [member, payload]. The
cluster deletes the key when the session of its process expires. A process that is still alive then opens a new session,
and joins again.

Every join uses a new key, so a delayed request can never overwrite or remove a later join. In this module, a *member*
is a member of the group, and has nothing to do with the members of the cluster.

Source: keys are distributed by rendezvous hashing (Thaler and Ravishankar, 1998).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import count
from typing import Any, Final, TypeVar

from coordlib.api.base import Node, NodeDriver, encode_name
from coordlib.api.encoding.codec import decode_value, encode_key, encode_value
from coordlib.api.recipes.prefixes import AsyncObserver, EphemeralKey, Items, KeyPrefix, Observer, unique_name
from coordlib.api.routing import shard_for
from coordlib.config.model import plain_name
from coordlib.errors import CoordError, QuotaExceeded
from coordlib.operations.pool import clean_up
from coordlib.operations.request import OpGen, Request, RequestDriver, SessionState, SessionView

__all__ = ["AsyncGroup", "Group", "Roster"]

Key = TypeVar("Key", bound=str | bytes | int)
log = logging.getLogger("coordlib")

_RECENT_KEYS_MAX: Final = 4
"""
The number of keys, one per session, that a membership remembers so that leaving the group can remove them.

The latest key is not enough, because the cluster may not have expired a session that this process has already replaced.
Older keys are left to expire with their sessions.
"""


class Roster(Mapping[str, Any]):
    """
    An immutable snapshot of a group, which maps member names to payloads and is sorted by name.

    Processes that have the same roster distribute keys in the same way. However, they receive a new roster at different
    times, so two members may briefly work on the same key. If that is not acceptable, acquire a lock for the key.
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
        Return the member that is responsible for `key`, or None if the group is empty.

        Use this for large or open-ended sets of keys, such as customer ids. A key only moves to a member that has just
        joined, or away from a member that has left.
        """
        return max(self, key=partial(_score, encode_key(key)), default=None)

    def share(self, keys: Iterable[Key]) -> dict[str, list[Key]]:
        """
        Distribute a fixed set of keys, such as partitions, evenly among the members. Return each member's keys.

        The sizes of the shares differ by at most one. A key goes to its `owner` unless that member's share is full, so
        the two methods can disagree and should not be mixed for the same keys.
        """
        shares: dict[str, list[Key]] = {member: [] for member in self}
        if not shares:
            return shares
        encoded = {encode_key(key): key for key in keys}
        # Every member gets `base_size` keys. The remainder goes to the first members that exceed this, one key each.
        base_size, extras_left = divmod(len(encoded), len(shares))
        for encoded_key in sorted(encoded):
            capacity = base_size + 1 if extras_left > 0 else base_size
            with_room = [member for member, share in shares.items() if len(share) < capacity]
            chosen = max(with_room, key=partial(_score, encoded_key))
            shares[chosen].append(encoded[encoded_key])
            if len(shares[chosen]) > base_size:
                extras_left -= 1
        return shares


def _score(key: bytes, member: str) -> bytes:
    """Return the pseudo-random score of a member for a key. The member with the highest score owns the key."""
    # Processes of all versions must compute the same scores, so this formula must not change.
    return blake2b(member.encode() + b"\0" + key, digest_size=8).digest()


def _roster_of(items: Items) -> Roster:
    joins = [decode_value(value) for value in items.values()]  # [member, payload] pairs, oldest first
    return Roster(dict(joins))  # the latest join under a name wins


class _Membership:
    """
    A group membership, which is renewed in each new session of this process.

    The node thread (coordlib's background thread) may renew the membership while the caller is ending it, and neither
    takes a lock. The node thread adds a key and then reads `is_over`, whereas the caller sets `is_over` and then reads
    the keys, so at least one of them removes the new key.

    Args:
        join_id: A globally unique name for this call of `join`. The keys are named `join_id.0`, `join_id.1` and so on.
    """

    def __init__(self, prefix: KeyPrefix, join_id: str, member: str, payload: Any) -> None:
        self.member = member
        self.is_over = False
        self.driver: RequestDriver | None = None  # submits requests to the group's shard; set by `_Memberships.add`
        self._prefix = prefix
        self._unique = join_id
        self._numbers = count()
        self._value = encode_value([member, payload])
        self.ephemerals = [self._new_ephemeral_key()]  # a key for each recent session, oldest first

    def _new_ephemeral_key(self) -> EphemeralKey:
        return EphemeralKey(self._prefix, f"{self._unique}.{next(self._numbers)}", self._value)

    def renew(self, driver: RequestDriver, session: SessionView) -> None:
        """Rejoin the group in `session`, unless this membership has already joined in that session."""
        if session.state is not SessionState.CONNECTED:
            return
        session_of_latest_key = self.ephemerals[-1].request.view
        if session_of_latest_key is session:
            return
        ephemeral = self._new_ephemeral_key()
        # This may run in the node thread, which must not wait for a reply, so send the write in the background.
        request = ephemeral.request
        request.view = session  # send it only in this session
        request.is_detached = True  # retransmit it until it is answered or the session expires
        request.wake = partial(self._log_if_refused, request)  # called when the request completes
        self.ephemerals.append(ephemeral)
        del self.ephemerals[:-_RECENT_KEYS_MAX]
        driver.submit(request)
        if self.is_over:
            driver.submit(ephemeral.withdrawal())

    def _log_if_refused(self, request: Request) -> None:
        if isinstance(request.error, QuotaExceeded):
            extra = {"event": "group.join-failed"}
            log.error("member %r could not join its group again: %s", self.member, request.error, extra=extra)

    def end_gen(self) -> OpGen[None]:
        """Remove the membership's keys, newest first, and wait for the confirmations."""
        self.is_over = True
        try:
            for ephemeral in self.ephemerals[::-1]:
                yield from ephemeral.remove_gen()
        except BaseException:
            yield from self.withdraw_gen()
            raise

    def withdraw_gen(self) -> OpGen[None]:
        """Remove the membership's keys in the background."""
        self.is_over = True
        for ephemeral in self.ephemerals.copy():
            yield ephemeral.withdrawal()


class _Memberships:
    """
    The membership of each group object that has joined in this process. It renews them whenever a session opens.

    `Node.component` creates one instance for each cluster object and process, and dictates the signatures of `__init__`
    and `close`. A forked child therefore starts with no memberships.
    """

    def __init__(self, node: Node) -> None:
        self.by_group: dict[_GroupBase, _Membership] = {}
        self._subscribed_drivers: dict[NodeDriver, None] = {}  # one per shard; they call `_session_changed`

    def add(self, group: _GroupBase, membership: _Membership) -> None:
        """Register `membership`, so that it is renewed in every new session."""
        driver = group._node.driver
        membership.driver = driver
        self.by_group[group] = membership
        if driver not in self._subscribed_drivers:
            self._subscribed_drivers[driver] = None
            driver.add_listener(partial(self._session_changed, driver))
        # The session may have changed since the first key was written, before the listener could renew this membership.
        membership.renew(driver, driver.view)

    def _session_changed(self, driver: RequestDriver, session: SessionView, state: SessionState) -> None:
        for membership in list(self.by_group.values()):
            if membership.driver is driver:
                membership.renew(driver, session)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        self.by_group.clear()


class _GroupBase:
    """The operations shared by `Group` and `AsyncGroup`."""

    def __init__(self, node: Node, name: str) -> None:
        self.name = plain_name(name)
        self._node = shard_for(node, name)
        self._prefix = KeyPrefix(self._node, "group", name)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def member(self) -> str | None:
        """The name under which this object has joined the group in this process, or None if it has not joined."""
        membership = self._node.component(_Memberships).by_group.get(self)
        return None if membership is None else membership.member

    def _join_gen(self, payload: Any, member: str | None, join_id: str) -> OpGen[str]:
        if member is None:
            member = self.member or join_id  # a repeated join keeps its name
        else:
            member = plain_name(member)
        encode_name(member, "member")  # validates the name
        memberships = self._node.component(_Memberships)
        membership = _Membership(self._prefix, join_id, member, payload)
        try:
            yield from membership.ephemerals[0].write_gen()
        except BaseException:
            yield from membership.withdraw_gen()
            raise
        previous = memberships.by_group.get(self)
        memberships.add(self, membership)
        if previous is not None:
            # End the previous membership only now, so that the member is never missing from the roster. If this fails,
            # the removal continues in the background, and the join has still succeeded.
            with suppress(CoordError):
                yield from previous.end_gen()
        return member

    def _leave_gen(self) -> OpGen[None]:
        membership = self._node.component(_Memberships).by_group.pop(self, None)
        if membership is not None:
            yield from membership.end_gen()

    def _remove_gen(self, member: str) -> OpGen[bool]:
        _revision, items = yield from self._prefix.read_gen()
        keys_of_member = []
        for key, value in items.items():
            joined_as, *_ = decode_value(value)
            if joined_as == member:
                keys_of_member.append(key)
        if not keys_of_member:
            return False
        return (yield from self._prefix.delete_gen(keys_of_member))

    def _members_gen(self) -> OpGen[Roster]:
        _revision, items = yield from self._prefix.read_gen()
        return _roster_of(items)


class Group(_GroupBase):
    """
    A group of processes that can discover each other and divide work among themselves.

    Join the group, and use its roster to decide which keys this process is responsible for::

        group = cluster.group("workers")
        me = group.join({"host": "10.0.0.7"})
        my_partitions = group.members().share(range(16))[me]

    A `Group` object represents at most one member, and only one thread at a time may call its `join` or `leave`. You
    can call `members` and `watch` without joining.
    """

    def join(self, payload: Any = None, *, member: str | None = None) -> str:
        """
        Join the group and return the member's name. Call this again to change the payload.

        The membership lasts until `leave()` is called or the process exits. A process that crashes or is partitioned
        from the cluster is removed after `session_ttl`, and rejoins automatically if it reconnects. A forked child does
        not inherit the membership.

        Args:
            payload: Information for the other members, such as an address. It can be any value that a map accepts.
            member: The member's name, which is random by default. A process that restarts under the same name keeps its
                keys. Several joins under one name count as a single member with the latest payload.

        Raises:
            NoQuorum, CommitTimeout, LeadershipLost: The cluster did not respond. If the join takes effect later, it is
                undone.
        """
        return self._node.run(self._join_gen(payload, member, unique_name()), "groups.join", self.name)

    def leave(self) -> None:
        """
        Leave the group. This does nothing if this object has not joined.

        Raises:
            NoQuorum, CommitTimeout, LeadershipLost: The cluster did not respond. The request is retried in the
                background.
        """
        # `clean_up` normally just makes the call. On a thread that must not wait, it does so in the background.
        clean_up(partial(self._node.run, self._leave_gen(), "groups.leave", self.name))

    def remove(self, member: str) -> bool:
        """
        Remove a member that is known to be dead, without waiting for its `session_ttl`.

        Return True if the member was in the group.

        If the member is in fact alive, it is not notified, and it reappears with its next join or session.
        """
        return self._node.run(self._remove_gen(member), "groups.remove", self.name)

    def members(self) -> Roster:
        """Return the current members of the group and their payloads."""
        return self._node.run(self._members_gen(), "groups.members", self.name)

    def watch(self) -> Observer[Roster]:
        """Return an iterator that yields the current roster, and then a new roster after each change."""
        return Observer(self._node, self._prefix, _roster_of)


class AsyncGroup(_GroupBase):
    """
    The asyncio version of `Group`.

    If the first `join` is cancelled, it is undone. If `leave` is cancelled, it continues in the background.
    """

    async def join(self, payload: Any = None, *, member: str | None = None) -> str:
        """Join the group and return the member's name. See `Group.join`."""
        return await self._node.arun(self._join_gen(payload, member, unique_name()), "groups.join", self.name)

    async def leave(self) -> None:
        """Leave the group, if this object has joined it. See `Group.leave`."""
        await self._node.arun(self._leave_gen(), "groups.leave", self.name)

    async def remove(self, member: str) -> bool:
        """Remove a member that is known to be dead. See `Group.remove`."""
        return await self._node.arun(self._remove_gen(member), "groups.remove", self.name)

    async def members(self) -> Roster:
        """Return the current members of the group and their payloads."""
        return await self._node.arun(self._members_gen(), "groups.members", self.name)

    def watch(self) -> AsyncObserver[Roster]:
        """Return an asynchronous iterator that yields the current roster, and then a new roster after each change."""
        return AsyncObserver(self._node, self._prefix, _roster_of)
