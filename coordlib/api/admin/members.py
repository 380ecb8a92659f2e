"""Listing, adding, removing, replacing and promoting the members of a running cluster. Changes apply to every shard."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, cast

from coordlib.api.base import Node, ask_gen, deadline_of
from coordlib.api.routing import ask_each_gen, count_gen
from coordlib.config.model import check_endpoint, check_name
from coordlib.errors import CommitTimeout, ConditionFailed, DefiniteError, IndeterminateError, MemberRemoved, UsageError
from coordlib.machine import members as machine
from coordlib.machine.members import LEARNER, LEAVING, REPLACED, VOTER, MemberRecord
from coordlib.operations.request import OpGen, Pause
from coordlib.sharding import endpoint_of
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncMembers", "MemberInfo", "MemberState", "Members"]

POLL_SECONDS: Final = 0.05
INCOMPLETE: Final = "incomplete"
_UNDER_WAY: Final[tuple[MemberState, ...]] = (REPLACED, LEAVING, "joining", INCOMPLETE)

MemberState = Literal["voter", "learner", "joining", "leaving", "replaced", "incomplete"]
"""The values of `MemberInfo.state`."""


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """
    Information about one member of the cluster.

    Attributes:
        endpoint: The member's address. While the member is being replaced, this is the address of the new machine.
        state: Normally "voter" or "learner". During a change it is "joining", "leaving" or "replaced", or "incomplete"
            if the change has only reached some of the shards.
        is_up: True if the member is responding to the leader of every shard.
        since: The revision at which the member was added or last replaced, or 0 for a founding member.

    .. versionadded:: 0.1
    """

    name: str
    endpoint: str
    state: MemberState
    is_up: bool
    since: int = 0


class _MembersBase:
    """The operations shared by `Members` and `AsyncMembers`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__}>"

    def _list_gen(self) -> OpGen[list[MemberInfo]]:
        return _merged((yield from self._shard_lists_gen()))

    def _shard_lists_gen(self) -> OpGen[list[list[MemberInfo]]]:
        replies = yield from ask_each_gen(self._node, RequestKind.QUERY, machine.MemberRegistry.member_list.encode())
        return [_shard_list(*reply) for reply in replies]

    def _change_gen(
        self, add: Mapping[str, str] | None, remove: Collection[str], learner: bool, timeout: float | None
    ) -> OpGen[None]:
        add = {} if add is None else add
        if not isinstance(add, Mapping) or isinstance(remove, str) or not isinstance(remove, Collection):
            raise UsageError("add must be a mapping of names to endpoints, and remove must be a list of names")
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
            # Already removed by an interrupted change.
            gone = {m.name for m in members} - {m.name for m in shard}
            bodies.append(machine.MemberRegistry.request.encode(added, [n for n in remove if n not in gone], (), ()))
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
        yield from self._request_gen([machine.MemberRegistry.request.encode((), (), [(name, at)], ()) for at in places])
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
        """
        Send `bodies[i]` to shard i, one shard at a time.

        Raise CommitTimeout if the change only reaches some of them.
        """
        for index, body in enumerate(bodies):
            try:
                yield from ask_gen(self._node, RequestKind.COMMAND, body, to=index)
            except DefiniteError as error:
                if not index:
                    raise
                raise CommitTimeout(
                    f"the change has reached only {index} of {len(bodies)} shards: repeat it. In the next shard: "
                    f"{error}"
                ) from error

    def _await_gen(
        self, names: Collection[str] | None, states: Collection[str], deadline_ms: int
    ) -> OpGen[list[MemberInfo]]:
        """
        Poll until none of the members in `names` is in one of `states`, and then return the full member list.

        If `names` is None, all members are checked.
        """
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
                raise CommitTimeout(f"the change of members is not complete, and continues in the background: {why}")
            yield Pause(POLL_SECONDS)


def _shard_list(rows: list[Any], contacts: dict[str, Any]) -> list[MemberInfo]:
    members = []
    for record in map(MemberRecord._make, rows):
        endpoint, is_up = contacts.get(record.name, (record.endpoint, False))
        members.append(MemberInfo(record.name, endpoint, cast(MemberState, record.state), is_up, record.since))
    return members


def _merged(shards: Sequence[Sequence[MemberInfo]]) -> list[MemberInfo]:
    """Merge the member lists of all shards. A change counts as in progress until every shard has completed it."""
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
    """Raise ConditionFailed if another caller reverted the change that we waited for before it was complete."""
    names = {member.name for member in members}
    if undone := sorted((set(added) - names) | (set(removed) & names)):
        raise ConditionFailed(
            f"another caller has taken back the change of {', '.join(undone)}: see `coordlib members list`"
        )


def _check_endpoints(members: Sequence[MemberInfo], wanted: Mapping[str, str], shards: int) -> None:
    """
    Raise ConditionFailed if an endpoint in `wanted` would collide with that of another member.

    The state machine cannot check this, because the endpoints of founding members are usually not in the log.
    """
    owners = {endpoint_of(m.endpoint, index): m.name for m in members if m.endpoint for index in range(shards)}
    for name, endpoint in wanted.items():
        for index in range(shards):
            at = check_endpoint(endpoint_of(endpoint, index), f"the endpoint of shard {index} of {name!r}")
            if owners.setdefault(at, name) != name:
                raise ConditionFailed(f"{owners[at]!r} and {name!r} would both listen at {at}; nothing was changed")


def _check_majority(members: Sequence[MemberInfo], leaving: Collection[str], added_count: int) -> None:
    """
    Raise `ConditionFailed` if removing the members in `leaving` would leave the cluster without a quorum.

    In that case, the caller has probably named the wrong member.
    """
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
    The interface for listing and changing the members of a running cluster.

    It is available as `cluster.admin.members`, on both members and clients::

        cluster.admin.members.add("n4", "tcp://10.0.0.4:7400")
        for member in cluster.admin.members.list():
            print(member.name, member.state, member.is_up)

    The cluster stays available during a change. Each change is recorded in the log before it starts, so the cluster
    completes it even if the caller or the leader dies. `timeout` is the number of seconds that a method waits for
    completion. With a timeout of 0, it returns as soon as the change is in the log.

    Every method may raise NoQuorum or Overloaded, in which case nothing happened. After CommitTimeout or
    LeadershipLost, the change may be in progress, which you can check with `list`. A method that waits for an addition
    or a removal raises ConditionFailed if another caller reverts it.

    In a sharded cluster, the change is submitted to one shard after another. If the call is interrupted, repeat it.

    .. versionadded:: 0.1
    """

    def add(self, name: str, endpoint: str, *, learner: bool = False, timeout: float | None = 60.0) -> None:
        """
        Add a member, which becomes a voter once it has caught up.

        Start the new member with an empty data directory, either before or after this call.

        Args:
            learner: If True, the member receives all data but does not vote until `promote` is called.

        Raises:
            ConditionFailed: Another member already has this name or endpoint. Nothing was changed.
        """
        self._node.run(self._change_gen({name: endpoint}, (), learner, timeout), "members.change")

    def remove(self, name: str, *, timeout: float | None = 60.0) -> None:
        """
        Remove a member, whether or not it is running.

        You can remove any member, including the leader and the calling node. The removed node stops with MemberRemoved.

        Raises:
            ConditionFailed: There is no such member, or the remaining members would have no quorum. Nothing was
                changed.
        """
        self._node.run(self._change_gen(None, [name], False, timeout), "members.change")

    def change(
        self,
        *,
        add: Mapping[str, str] | None = None,
        remove: Collection[str] = (),
        learner: bool = False,
        timeout: float | None = 60.0,
    ) -> None:
        """
        Add and remove several members in a single step. See `add` and `remove`.

        No voter is removed until all new members have caught up.
        """
        self._node.run(self._change_gen(add, remove, learner, timeout), "members.change")

    def replace(self, name: str, *, endpoint: str | None = None, timeout: float | None = 60.0) -> None:
        """
        Permanently retire a member's disk, so that the member can rejoin under the same name with a new one.

        After this returns, start the member with an empty data directory. It becomes a voter again once it has caught
        up.

        Args:
            endpoint: The address of the new machine, or None to keep the current address.

        Raises:
            ConditionFailed: There is no such member, or the remaining members would have no quorum. Nothing was
                changed.
        """
        self._node.run(self._replace_gen(name, endpoint, timeout), "members.replace")

    def promote(self, name: str, *, timeout: float | None = 60.0) -> None:
        """
        Make a learner a voter as soon as it has caught up. This also cancels a pending removal of the member.

        Raises:
            ConditionFailed: There is no such member.
        """
        self._node.run(self._promote_gen(name, timeout), "members.promote")

    def wait(self, *, timeout: float | None = 60.0) -> None:
        """
        Wait until all membership changes are complete.

        Raises:
            CommitTimeout: The timeout expired. The message names the members that are holding up the changes.
        """
        self._node.run(self._wait_gen(timeout), "members.wait")

    def list(self) -> list[MemberInfo]:
        """Return all members of the cluster, sorted by name."""
        return self._node.run(self._list_gen(), "members.list")


class AsyncMembers(_MembersBase):
    """
    The asyncio version of `Members`. A change that is cancelled may still take effect, as after a CommitTimeout.

    .. versionadded:: 0.1
    """

    async def add(self, name: str, endpoint: str, *, learner: bool = False, timeout: float | None = 60.0) -> None:
        """Add a member, which becomes a voter once it has caught up. See `Members.add`."""
        await self._node.arun(self._change_gen({name: endpoint}, (), learner, timeout), "members.change")

    async def remove(self, name: str, *, timeout: float | None = 60.0) -> None:
        """Remove a member, whether or not it is running. See `Members.remove`."""
        await self._node.arun(self._change_gen(None, [name], False, timeout), "members.change")

    async def change(
        self,
        *,
        add: Mapping[str, str] | None = None,
        remove: Collection[str] = (),
        learner: bool = False,
        timeout: float | None = 60.0,
    ) -> None:
        """Add and remove several members in a single step. See `Members.change`."""
        await self._node.arun(self._change_gen(add, remove, learner, timeout), "members.change")

    async def replace(self, name: str, *, endpoint: str | None = None, timeout: float | None = 60.0) -> None:
        """Retire a member's disk, so that the member can rejoin with a new one. See `Members.replace`."""
        await self._node.arun(self._replace_gen(name, endpoint, timeout), "members.replace")

    async def promote(self, name: str, *, timeout: float | None = 60.0) -> None:
        """Make a learner a voter as soon as it has caught up. See `Members.promote`."""
        await self._node.arun(self._promote_gen(name, timeout), "members.promote")

    async def wait(self, *, timeout: float | None = 60.0) -> None:
        """Wait until all membership changes are complete. See `Members.wait`."""
        await self._node.arun(self._wait_gen(timeout), "members.wait")

    async def list(self) -> list[MemberInfo]:
        """Return all members of the cluster, sorted by name."""
        return await self._node.arun(self._list_gen(), "members.list")
