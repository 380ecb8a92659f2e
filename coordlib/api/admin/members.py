"""The members of a running cluster: list, add, remove, replace and promote them. A change goes to every shard."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from coordlib.api.core.base import Node, ask_gen, deadline_of
from coordlib.api.core.routing import ask_each_gen, count_gen
from coordlib.config import check_endpoint, check_name
from coordlib.errors import (
    CommitTimeout,
    ConditionFailed,
    DefiniteError,
    IndeterminateError,
    MemberRemoved,
    UsageError,
)
from coordlib.machine import members as machine
from coordlib.machine.members import LEARNER, LEAVING, REPLACED, VOTER, MemberRecord
from coordlib.ops.request import OpGen, Pause
from coordlib.sharding import endpoint_of
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncMembers", "MemberInfo", "Members"]

LOOK_SECONDS: Final = 0.05
INCOMPLETE: Final = "incomplete"
_UNDER_WAY: Final = (REPLACED, LEAVING, "joining", INCOMPLETE)


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """
    One member of the cluster.

    Attributes:
        endpoint: Where the leader looks for it.
        state: "voter" or "learner"; during a change "joining", "leaving" or "replaced". "incomplete": a change has
            reached only some shards.
        is_up: Whether it answers the leader, in every shard.
        since: The revision at which it was added or last replaced. 0: it is a founding member.

    .. versionadded:: 0.1
    """

    name: str
    endpoint: str
    state: str
    is_up: bool
    since: int = 0


class _MembersBase:
    """What `Members` and `AsyncMembers` share."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__}>"

    def _list_gen(self) -> OpGen[list[MemberInfo]]:
        return _merged((yield from self._shard_lists_gen()))

    def _shard_lists_gen(self) -> OpGen[list[list[MemberInfo]]]:
        replies = yield from ask_each_gen(
            self._node, RequestKind.QUERY, machine.MemberRegistry.member_list.encode()
        )
        return [_shard_list(*reply) for reply in replies]

    def _change_gen(
        self, add: Mapping[str, str] | None, remove: Collection[str], learner: bool, timeout: float | None
    ) -> OpGen[None]:
        add = {} if add is None else add
        if not isinstance(add, Mapping) or isinstance(remove, str) or not isinstance(remove, Collection):
            raise UsageError("add is a mapping of names to endpoints, and remove is a list of names")
        names = [check_name(name, "a member's name") for name in (*add, *remove)]
        if len(set(names)) < len(names):
            raise UsageError("a member is named twice: use `replace` to give a name to a new disk")
        for name, endpoint in add.items():
            check_endpoint(endpoint, f"the endpoint of {name!r}")
        deadline_ms = deadline_of(self._node, timeout)
        shards = yield from self._shard_lists_gen()
        members = _merged(shards)
        _check_endpoints([member for member in members if member.name not in remove], add, len(shards))
        _check_majority(members, remove, 0 if learner else len(add))
        bodies = []
        for index, shard in enumerate(shards):
            added = [(name, endpoint_of(endpoint, index), not learner) for name, endpoint in add.items()]
            gone = {m.name for m in members} - {m.name for m in shard}  # by an interrupted change
            bodies.append(
                machine.MemberRegistry.request.encode(added, [n for n in remove if n not in gone], (), ())
            )
        try:
            yield from self._request_gen(bodies)
            if timeout != 0:
                members = yield from self._await_gen(names, _UNDER_WAY, deadline_ms)
                _check_outcome(members, add, remove)
        except MemberRemoved as removed:
            if removed.details.get("node") not in remove:
                raise

    def _replace_gen(self, name: str, endpoint: str | None, timeout: float | None) -> OpGen[None]:
        check_name(name, "a member's name")
        place = "" if endpoint is None else check_endpoint(endpoint, f"the endpoint of {name!r}")
        deadline_ms = deadline_of(self._node, timeout)
        members = yield from self._list_gen()
        count = yield from count_gen(self._node)
        _check_endpoints(members, {name: place} if place else {}, count)
        _check_majority(members, [name], 0)
        places = [place and endpoint_of(place, index) for index in range(count)]
        yield from self._request_gen(
            [machine.MemberRegistry.request.encode((), (), [(name, at)], ()) for at in places]
        )
        if timeout != 0:
            after = yield from self._await_gen([name], [REPLACED], deadline_ms)
            known = {member.since for member in members if member.name == name}
            _check_outcome([member for member in after if member.since not in known], [name], ())

    def _promote_gen(self, name: str, timeout: float | None) -> OpGen[None]:
        check_name(name, "a member's name")
        deadline_ms = deadline_of(self._node, timeout)
        count = yield from count_gen(self._node)
        yield from self._request_gen([machine.MemberRegistry.request.encode((), (), (), [name])] * count)
        if timeout != 0:
            members = yield from self._await_gen([name], _UNDER_WAY, deadline_ms)
            _check_outcome(members, [name], ())

    def _wait_gen(self, timeout: float | None) -> OpGen[None]:
        yield from self._await_gen(None, _UNDER_WAY, deadline_of(self._node, timeout))

    def _request_gen(self, bodies: Sequence[bytes]) -> OpGen[None]:
        """Send each shard its command."""
        for index, body in enumerate(bodies):
            try:
                yield from ask_gen(self._node, RequestKind.COMMAND, body, to=index)
            except DefiniteError as error:
                if not index:
                    raise
                raise CommitTimeout(
                    f"the change has reached only {index} of {len(bodies)} shards: repeat it. In the next shard: {error}"
                ) from error

    def _await_gen(
        self, names: Collection[str] | None, states: Collection[str], deadline_ms: int
    ) -> OpGen[list[MemberInfo]]:
        """Wait while one of these members is in one of these states. None: any member. Returns all members."""
        while True:
            try:
                members = yield from self._list_gen()
            except (DefiniteError, IndeterminateError) as error:
                why = f"its progress is unknown ({error})"  # the change itself has not failed
            else:
                if not any(m.state in states and (names is None or m.name in names) for m in members):
                    return members
                why = "; ".join(filter(None, map(_describe, members)))
            if self._node.clock() >= deadline_ms:
                raise CommitTimeout(f"the change of members is not complete, and goes on by itself: {why}")
            yield Pause(LOOK_SECONDS)


def _shard_list(rows: list[Any], contacts: dict[str, Any]) -> list[MemberInfo]:
    members = []
    for record in map(MemberRecord._make, rows):
        endpoint, is_up = contacts.get(record.name, (record.endpoint, False))
        members.append(MemberInfo(record.name, endpoint, record.state, is_up, record.since))
    return members


def _merged(shards: Sequence[Sequence[MemberInfo]]) -> list[MemberInfo]:
    """One list from those of all shards. A change is under way until every shard has completed it."""
    members = []
    for name in sorted({member.name for shard in shards for member in shard}):
        records = [member for shard in shards for member in shard if member.name == name]
        states = {record.state for record in records}
        if len(states) > 1 or len(records) < len(shards):
            states.add(INCOMPLETE)
        state = next((state for state in _UNDER_WAY if state in states), records[0].state)
        members.append(replace(records[0], state=state, is_up=all(record.is_up for record in records)))
    return members


def _describe(member: MemberInfo) -> str:
    if member.state == INCOMPLETE:
        return f"the change of {member.name!r} has reached only some shards: repeat it"
    if member.state in (LEAVING, REPLACED):
        return f"{member.name!r} has not left yet"
    if not member.is_up:
        return f"{member.name!r} does not answer at {member.endpoint}: start it, or remove it"
    return "" if member.state in (VOTER, LEARNER) else f"{member.name!r} is catching up"


def _check_outcome(members: Sequence[MemberInfo], added: Collection[str], removed: Collection[str]) -> None:
    """A wait also ends if somebody takes the change back. That is no success."""
    names = {member.name for member in members}
    if undone := sorted((set(added) - names) | (set(removed) & names)):
        raise ConditionFailed(
            f"another caller has taken back the change of {', '.join(undone)}: see `coordlib members list`"
        )


def _check_endpoints(members: Sequence[MemberInfo], wanted: Mapping[str, str], shards: int) -> None:
    """The log does not know the endpoints of founding members, but the leader does."""
    owners = {
        endpoint_of(m.endpoint, index): m.name for m in members if m.endpoint for index in range(shards)
    }
    for name, endpoint in wanted.items():
        for index in range(shards):
            at = check_endpoint(endpoint_of(endpoint, index), f"the endpoint of shard {index} of {name!r}")
            if owners.setdefault(at, name) != name:
                raise ConditionFailed(
                    f"{owners[at]!r} and {name!r} would both listen at {at}; nothing was changed"
                )


def _check_majority(members: Sequence[MemberInfo], leaving: Collection[str], added_count: int) -> None:
    """Refuse a change that the leader would not begin: most likely it names the wrong member."""
    voters = [member for member in members if member.state == VOTER]
    staying = [member for member in voters if member.name not in leaving]
    silent = [member.name for member in staying if not member.is_up]
    if silent and staying != voters and 2 * len(silent) >= len(staying) + added_count:
        raise ConditionFailed(
            f"without {', '.join(leaving)} the cluster would have no quorum; nothing was changed. "
            f"First start, replace or remove the members that do not answer: {', '.join(silent)}"
        )


class Members(_MembersBase):
    """
    The members of the cluster. Members and clients may change them, while the cluster works on.

    A change is in the log before it begins. The cluster completes it by itself, even if the caller or the leader dies.
    `timeout` is how long a method waits for that, in seconds. With 0 it returns as soon as the change is in the log.

    Every method may raise NoQuorum and Overloaded: nothing happened. After CommitTimeout and LeadershipLost the change may
    be under way: `list` shows it. A method that waits for an addition or a removal raises ConditionFailed if another
    caller takes that back.

    With shards, the caller puts the change into one log after the other. If it is interrupted, repeat the call.

    .. versionadded:: 0.1
    """

    def add(self, name: str, endpoint: str, *, learner: bool = False, timeout: float | None = 60.0) -> None:
        """
        Add a member. Start it on an empty directory, before or after this call. It votes when it has caught up.

        Args:
            learner: It gets all data, but no vote before `promote`.

        Raises:
            ConditionFailed: Another member has this name or endpoint; nothing was changed.
        """
        self._node.run(self._change_gen({name: endpoint}, (), learner, timeout))

    def remove(self, name: str, *, timeout: float | None = 60.0) -> None:
        """
        Remove a member, running or not. It may be the leader, or this very node. Its node stops with MemberRemoved.

        Raises:
            ConditionFailed: It is no member, or the others would have no quorum; nothing was changed.
        """
        self._node.run(self._change_gen(None, [name], False, timeout))

    def change(
        self,
        *,
        add: Mapping[str, str] | None = None,
        remove: Collection[str] = (),
        learner: bool = False,
        timeout: float | None = 60.0,
    ) -> None:
        """Add and remove any members in one step. No voter leaves before all new ones have caught up. See `add`, `remove`."""
        self._node.run(self._change_gen(add, remove, learner, timeout))

    def replace(self, name: str, *, endpoint: str | None = None, timeout: float | None = 60.0) -> None:
        """
        Give up a member's disk for good, and keep its name for a new one.

        When this returns, start the member on an empty directory. It gets its vote back when it has caught up.

        Args:
            endpoint: Of the new machine; None: the same as before.

        Raises:
            ConditionFailed: It is no member, or the others would have no quorum; nothing was changed.
        """
        self._node.run(self._replace_gen(name, endpoint, timeout))

    def promote(self, name: str, *, timeout: float | None = 60.0) -> None:
        """
        Let a learner vote when it has caught up. This also takes back a removal that still waits.

        Raises:
            ConditionFailed: It is no member.
        """
        self._node.run(self._promote_gen(name, timeout))

    def wait(self, *, timeout: float | None = 60.0) -> None:
        """
        Wait until all changes are complete.

        Raises:
            CommitTimeout: The message says for which members they wait.
        """
        self._node.run(self._wait_gen(timeout))

    def list(self) -> list[MemberInfo]:
        """All members, sorted by name."""
        return self._node.run(self._list_gen())


class AsyncMembers(_MembersBase):
    """
    `Members` for tasks. A cancelled change may still happen, as after a CommitTimeout.

    .. versionadded:: 0.1
    """

    async def add(
        self, name: str, endpoint: str, *, learner: bool = False, timeout: float | None = 60.0
    ) -> None:
        """See `Members.add`."""
        await self._node.arun(self._change_gen({name: endpoint}, (), learner, timeout))

    async def remove(self, name: str, *, timeout: float | None = 60.0) -> None:
        """See `Members.remove`."""
        await self._node.arun(self._change_gen(None, [name], False, timeout))

    async def change(
        self,
        *,
        add: Mapping[str, str] | None = None,
        remove: Collection[str] = (),
        learner: bool = False,
        timeout: float | None = 60.0,
    ) -> None:
        """See `Members.change`."""
        await self._node.arun(self._change_gen(add, remove, learner, timeout))

    async def replace(self, name: str, *, endpoint: str | None = None, timeout: float | None = 60.0) -> None:
        """See `Members.replace`."""
        await self._node.arun(self._replace_gen(name, endpoint, timeout))

    async def promote(self, name: str, *, timeout: float | None = 60.0) -> None:
        """See `Members.promote`."""
        await self._node.arun(self._promote_gen(name, timeout))

    async def wait(self, *, timeout: float | None = 60.0) -> None:
        """See `Members.wait`."""
        await self._node.arun(self._wait_gen(timeout))

    async def list(self) -> list[MemberInfo]:
        """See `Members.list`."""
        return await self._node.arun(self._list_gen())
