"""
Listing, adding, removing, replacing and promoting the members of a running cluster.

A change has three steps. The caller checks that it is safe, records it in the log of every shard, and then polls the
list of members until the leaders have carried it out. With a timeout of 0, the last step is skipped.

A *voter* takes part in Raft's elections and majorities, while a *learner* only receives the log. During a change, a
member is "joining" (on its way to its new role), "leaving" (being removed) or "replaced" (its old disk is being
retired).

A cluster can be split into *shards*, which are separate Raft groups on the same members. Each shard has its own list of
the members, and this module merges the lists into one. If they disagree about a member, because a change has not
reached all shards, that member is "incomplete".
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, cast

from coordlib.api.base import Node, ask_gen, deadline_of
from coordlib.api.routing import ask_each_gen, count_gen
from coordlib.config.model import check_endpoint, check_name
from coordlib.errors import CommitTimeout, ConditionFailed, DefiniteError, IndeterminateError, MemberRemoved, UsageError
from coordlib.machine.members import LEARNER, LEAVING, REPLACED, VOTER, MemberRecord, MemberRegistry
from coordlib.operations.request import OpGen, Pause
from coordlib.sharding import endpoint_of
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncMembers", "MemberInfo", "MemberState", "Members"]

POLL_SECONDS: Final = 0.05
INCOMPLETE: Final = "incomplete"
_UNDER_WAY: Final[tuple[MemberState, ...]] = (REPLACED, LEAVING, "joining", INCOMPLETE)
"""The states of a member during a change. If the shards give it different states, the earliest one here is reported."""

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
        shard_lists = yield from self._shard_lists_gen()
        return _merged(shard_lists)

    def _shard_lists_gen(self) -> OpGen[list[list[MemberInfo]]]:
        """Return each shard's own list of the members."""
        replies = yield from ask_each_gen(self._node, RequestKind.QUERY, MemberRegistry.member_list.encode())
        return [_shard_list(rows, contacts) for rows, contacts in replies]

    def _change_gen(
        self, add: Mapping[str, str] | None, remove: Collection[str], learner: bool, timeout: float | None
    ) -> OpGen[None]:
        if add is None:
            add = {}
        names = _check_arguments(add, remove)
        deadline_ms = deadline_of(self._node, timeout)
        shard_lists = yield from self._shard_lists_gen()
        members = _merged(shard_lists)
        staying = [member for member in members if member.name not in remove]
        _check_endpoints(staying, add, len(shard_lists))
        new_voter_count = 0 if learner else len(add)
        _check_majority(members, remove, new_voter_count)

        bodies = []  # one command for each shard, because a member has a different endpoint in each
        is_voter = not learner
        for index, shard_list in enumerate(shard_lists):
            additions = [(name, endpoint_of(endpoint, index), is_voter) for name, endpoint in add.items()]
            # An interrupted change may have removed a member from this shard, but not yet from the others. This shard
            # would refuse to remove it again.
            already_removed = _names_of(members) - _names_of(shard_list)
            removals = [name for name in remove if name not in already_removed]
            bodies.append(MemberRegistry.request.encode(add=additions, remove=removals, replace=(), promote=()))
        try:
            yield from self._request_gen(bodies)
            if timeout != 0:
                members = yield from self._await_gen(names, _UNDER_WAY, deadline_ms)
                _check_outcome(members, added=add, removed=remove)
        except MemberRemoved as error:
            # This error is expected if the caller has removed its own member.
            if error.details.get("node") not in remove:
                raise

    def _replace_gen(self, name: str, endpoint: str | None, timeout: float | None) -> OpGen[None]:
        check_name(name, "a member's name")
        new_endpoint = "" if endpoint is None else check_endpoint(endpoint, f"the endpoint of {name!r}")
        deadline_ms = deadline_of(self._node, timeout)
        before = yield from self._list_gen()
        shard_count = yield from count_gen(self._node)
        wanted = {name: new_endpoint} if new_endpoint else {}
        _check_endpoints(before, wanted, shard_count)
        _check_majority(before, leaving=[name], new_voter_count=0)

        bodies = []
        for index in range(shard_count):
            shard_endpoint = endpoint_of(new_endpoint, index) if new_endpoint else ""  # "" keeps the old endpoint
            replacements = [(name, shard_endpoint)]
            bodies.append(MemberRegistry.request.encode(add=(), remove=(), replace=replacements, promote=()))
        yield from self._request_gen(bodies)
        if timeout != 0:
            # Wait only until the old disk is retired. The member stays "joining" until the caller starts it again.
            after = yield from self._await_gen([name], [REPLACED], deadline_ms)
            # The name is in the list whether the replacement has happened or was reverted. Only a replacement changes
            # its `since`, so leave out an entry that still has the old value.
            old_since = {member.since for member in before if member.name == name}
            without_old_record = [member for member in after if member.since not in old_since]
            _check_outcome(without_old_record, added=[name], removed=())

    def _promote_gen(self, name: str, timeout: float | None) -> OpGen[None]:
        check_name(name, "a member's name")
        deadline_ms = deadline_of(self._node, timeout)
        shard_count = yield from count_gen(self._node)
        body = MemberRegistry.request.encode(add=(), remove=(), replace=(), promote=[name])
        yield from self._request_gen([body] * shard_count)
        if timeout != 0:
            members = yield from self._await_gen([name], _UNDER_WAY, deadline_ms)
            _check_outcome(members, added=[name], removed=())

    def _wait_gen(self, timeout: float | None) -> OpGen[None]:
        yield from self._await_gen(names=None, states=_UNDER_WAY, deadline_ms=deadline_of(self._node, timeout))

    def _request_gen(self, bodies: Sequence[bytes]) -> OpGen[None]:
        """
        Send `bodies[i]` to shard i, one shard at a time.

        Raise CommitTimeout if the change only reaches some of them.
        """
        for index, body in enumerate(bodies):
            try:
                yield from ask_gen(self._node, RequestKind.COMMAND, body, to=index)
            except DefiniteError as error:
                if index == 0:  # no shard has been changed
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
                awaited = [member for member in members if names is None or member.name in names]
                if not any(member.state in states for member in awaited):
                    return members
                obstacles = [_obstacle_of(member) for member in members]
                why = "; ".join(text for text in obstacles if text)
            if self._node.clock() >= deadline_ms:
                raise CommitTimeout(f"the change of members is not complete, and continues in the background: {why}")
            yield Pause(POLL_SECONDS)


def _names_of(members: Sequence[MemberInfo]) -> set[str]:
    return {member.name for member in members}


def _shard_list(rows: list[Any], contacts: dict[str, Any]) -> list[MemberInfo]:
    """
    Return the members according to one shard, given its reply to the query `MemberRegistry.member_list`.

    Args:
        rows: The fields of each `MemberRecord` in the replicated state.
        contacts: The endpoint that the leader uses for each member and whether that member responds, by name.
    """
    members = []
    for record in map(MemberRecord._make, rows):
        endpoint, is_up = contacts.get(record.name, (record.endpoint, False))
        members.append(MemberInfo(record.name, endpoint, cast(MemberState, record.state), is_up, record.since))
    return members


def _merged(shard_lists: Sequence[Sequence[MemberInfo]]) -> list[MemberInfo]:
    """Merge the member lists of all shards. A change counts as in progress until every shard has completed it."""
    records_by_name: dict[str, list[MemberInfo]] = {}
    for shard_list in shard_lists:
        for member in shard_list:
            records_by_name.setdefault(member.name, []).append(member)
    members = []
    for name in sorted(records_by_name):
        records = records_by_name[name]
        state = _merged_state(records, len(shard_lists))
        is_up = all(record.is_up for record in records)
        members.append(replace(records[0], state=state, is_up=is_up))
    return members


def _merged_state(records: Sequence[MemberInfo], shard_count: int) -> MemberState:
    """Return the state of one member in the whole cluster, given its record in each shard that has one."""
    states = {record.state for record in records}
    if len(states) > 1 or len(records) < shard_count:
        states.add(INCOMPLETE)
    for state in _UNDER_WAY:
        if state in states:
            return state
    return records[0].state  # all shards agree


def _obstacle_of(member: MemberInfo) -> str:
    """Explain how `member` may be holding up a change, or return "" if it is not."""
    if member.state == INCOMPLETE:
        return f"the change of {member.name!r} has reached only some shards: repeat it"
    if member.state in (LEAVING, REPLACED):
        return f"{member.name!r} has not left yet"
    if not member.is_up:
        return f"{member.name!r} does not answer at {member.endpoint}: start it, or remove it"
    return "" if member.state in (VOTER, LEARNER) else f"{member.name!r} is catching up"


def _check_arguments(add: Mapping[str, str], remove: Collection[str]) -> list[str]:
    """Validate the arguments of `Members.change`, and return the names of all members that they mention."""
    is_list_of_names = isinstance(remove, Collection) and not isinstance(remove, str)
    if not isinstance(add, Mapping) or not is_list_of_names:
        raise UsageError("add must be a mapping of names to endpoints, and remove must be a list of names")
    names = [check_name(name, "a member's name") for name in (*add, *remove)]
    if len(set(names)) < len(names):
        raise UsageError("a member is named twice: use `replace` to give a name to a new disk")
    for name, endpoint in add.items():
        check_endpoint(endpoint, f"the endpoint of {name!r}")
    return names


def _check_outcome(members: Sequence[MemberInfo], added: Collection[str], removed: Collection[str]) -> None:
    """
    Raise ConditionFailed unless `members` includes all the names in `added` and none of those in `removed`.

    A wait ends when the change is no longer in progress, which also happens if another caller has reverted it.
    """
    names = _names_of(members)
    not_added = set(added) - names
    not_removed = set(removed) & names
    if undone := sorted(not_added | not_removed):
        raise ConditionFailed(
            f"another caller has taken back the change of {', '.join(undone)}: see `coordlib members list`"
        )


def _check_endpoints(members: Sequence[MemberInfo], wanted: Mapping[str, str], shard_count: int) -> None:
    """
    Raise ConditionFailed if an endpoint in `wanted` would collide with that of another member.

    `wanted` maps names to their new endpoints. A member listens on one port for each shard, so two endpoints can
    collide without being equal. The state machine cannot check this, because the endpoints of the members that founded
    the cluster are usually not in the log.
    """
    owners: dict[str, str] = {}  # the name of the member that listens at each endpoint
    for member in members:
        if member.endpoint:
            for index in range(shard_count):
                owners[endpoint_of(member.endpoint, index)] = member.name
    for name, endpoint in wanted.items():
        for index in range(shard_count):
            shard_endpoint = check_endpoint(endpoint_of(endpoint, index), f"the endpoint of shard {index} of {name!r}")
            owner = owners.setdefault(shard_endpoint, name)
            if owner != name:
                raise ConditionFailed(
                    f"{owner!r} and {name!r} would both listen at {shard_endpoint}; nothing was changed"
                )


def _check_majority(members: Sequence[MemberInfo], leaving: Collection[str], new_voter_count: int) -> None:
    """
    Raise `ConditionFailed` if removing the members in `leaving` would leave the cluster without a quorum.

    A quorum needs more than half of the voters to be up. For example, if one of three voters is down and a healthy one
    is removed, only one of the remaining two responds. The caller has then probably named the wrong member.

    Args:
        new_voter_count: The number of voters that the same change adds. They are assumed to be up.
    """
    voters = [member for member in members if member.state == VOTER]
    staying = [member for member in voters if member.name not in leaving]
    silent = [member.name for member in staying if not member.is_up]
    removes_a_voter = staying != voters
    half_would_be_silent = 2 * len(silent) >= len(staying) + new_voter_count
    if removes_a_voter and silent and half_would_be_silent:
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
        self._node.run(
            self._change_gen({name: endpoint}, remove=(), learner=learner, timeout=timeout), "members.change"
        )

    def remove(self, name: str, *, timeout: float | None = 60.0) -> None:
        """
        Remove a member, whether or not it is running.

        You can remove any member, including the leader and the calling node. The removed node stops with MemberRemoved.

        Raises:
            ConditionFailed: There is no such member, or the remaining members would have no quorum. Nothing was
                changed.
        """
        self._node.run(self._change_gen(add=None, remove=[name], learner=False, timeout=timeout), "members.change")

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
        await self._node.arun(
            self._change_gen({name: endpoint}, remove=(), learner=learner, timeout=timeout), "members.change"
        )

    async def remove(self, name: str, *, timeout: float | None = 60.0) -> None:
        """Remove a member, whether or not it is running. See `Members.remove`."""
        await self._node.arun(
            self._change_gen(add=None, remove=[name], learner=False, timeout=timeout), "members.change"
        )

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
