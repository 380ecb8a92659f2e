"""
Listing, adding, removing, replacing and promoting the members of a running cluster.

A change has three steps. The caller checks that it is safe, records it in the log of every shard, and then polls the
list of members until the leaders have carried it out.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from coordlib.api.admin.member_checks import check_arguments, check_endpoints, check_majority, check_outcome
from coordlib.api.admin.member_lists import (
    IN_TRANSITION,
    INCOMPLETE,
    MemberInfo,
    decode_shard_list,
    merge_shard_lists,
    names_of,
)
from coordlib.api.base import Node, ask_gen, deadline_of
from coordlib.api.routing import ask_each_gen, count_gen
from coordlib.config.model import check_endpoint, check_name, with_scheme
from coordlib.errors import CommitTimeout, DefiniteError, IndeterminateError, MemberRemoved
from coordlib.machine.members import LEARNER, LEAVING, REPLACED, VOTER, MemberRegistry
from coordlib.operations.request import OpGen, Pause
from coordlib.sharding import endpoint_of
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncMembers", "Members"]

POLL_SECONDS: Final = 0.05
"""The interval at which the list of members is read while a change is in progress."""

_DO_NOT_WAIT: Final = 0
"""The `timeout` with which a method returns as soon as its change is in the log."""

_SAME_ENDPOINT: Final = ""
"""In the command that replaces a member, the endpoint that stands for the member's current one."""


class _MembersBase:
    """The operations shared by `Members` and `AsyncMembers`."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__}>"

    def _list_gen(self) -> OpGen[list[MemberInfo]]:
        shard_lists = yield from self._shard_lists_gen()
        return merge_shard_lists(shard_lists)

    def _change_gen(
        self, add: Mapping[str, str] | None, remove: Collection[str], learner: bool, timeout: float | None
    ) -> OpGen[None]:
        if add is None:
            add = {}
        names = check_arguments(add, remove)
        add = {name: with_scheme(endpoint) for name, endpoint in add.items()}
        deadline_ms = deadline_of(self._node, timeout)
        shard_lists = yield from self._shard_lists_gen()
        members = merge_shard_lists(shard_lists)
        staying = [member for member in members if member.name not in remove]
        check_endpoints(staying, add, len(shard_lists))
        new_voter_count = 0 if learner else len(add)
        check_majority(members, remove, new_voter_count)

        bodies = []  # one command for each shard, because a member has a different endpoint in each
        is_voter = not learner
        for index, shard_list in enumerate(shard_lists):
            additions = [(name, endpoint_of(endpoint, index), is_voter) for name, endpoint in add.items()]
            # An interrupted change may have removed a member from this shard, but not yet from the others. This shard
            # would refuse to remove it again.
            already_removed = names_of(members) - names_of(shard_list)
            removals = [name for name in remove if name not in already_removed]
            bodies.append(MemberRegistry.request.encode(add=additions, remove=removals, replace=(), promote=()))
        try:
            yield from self._record_in_shards_gen(bodies)
            if timeout != _DO_NOT_WAIT:
                members = yield from self._poll_while_gen(names, IN_TRANSITION, deadline_ms)
                check_outcome(members, added=add, removed=remove)
        except MemberRemoved as error:
            # This error is expected if the caller has removed its own member.
            if error.details.get("node") not in remove:
                raise

    def _replace_gen(self, name: str, endpoint: str | None, timeout: float | None) -> OpGen[None]:
        check_name(name, "a member's name")
        new_endpoint = None if endpoint is None else check_endpoint(with_scheme(endpoint), f"the endpoint of {name!r}")
        deadline_ms = deadline_of(self._node, timeout)
        before = yield from self._list_gen()
        shard_count = yield from count_gen(self._node)
        new_endpoints = {name: new_endpoint} if new_endpoint else {}
        check_endpoints(before, new_endpoints, shard_count)
        check_majority(before, leaving=[name], new_voter_count=0)

        bodies = []
        for index in range(shard_count):
            shard_endpoint = endpoint_of(new_endpoint, index) if new_endpoint else _SAME_ENDPOINT
            replacements = [(name, shard_endpoint)]
            bodies.append(MemberRegistry.request.encode(add=(), remove=(), replace=replacements, promote=()))
        yield from self._record_in_shards_gen(bodies)
        if timeout != _DO_NOT_WAIT:
            # Wait only until the old disk is retired. The member stays "joining" until the caller starts it again.
            after = yield from self._poll_while_gen([name], [REPLACED], deadline_ms)
            # The name is in the list whether the replacement has happened or was reverted. Only a replacement changes
            # its `since`, so leave out an entry that still has the old value.
            old_since = {member.since for member in before if member.name == name}
            without_old_record = [member for member in after if member.since not in old_since]
            check_outcome(without_old_record, added=[name], removed=())

    def _promote_gen(self, name: str, timeout: float | None) -> OpGen[None]:
        check_name(name, "a member's name")
        deadline_ms = deadline_of(self._node, timeout)
        shard_count = yield from count_gen(self._node)
        body = MemberRegistry.request.encode(add=(), remove=(), replace=(), promote=[name])
        yield from self._record_in_shards_gen([body] * shard_count)
        if timeout != _DO_NOT_WAIT:
            members = yield from self._poll_while_gen([name], IN_TRANSITION, deadline_ms)
            check_outcome(members, added=[name], removed=())

    def _wait_gen(self, timeout: float | None) -> OpGen[None]:
        yield from self._poll_while_gen(names=None, states=IN_TRANSITION, deadline_ms=deadline_of(self._node, timeout))

    # -- the steps that these operations share

    def _shard_lists_gen(self) -> OpGen[list[list[MemberInfo]]]:
        """Return each shard's own list of the members."""
        replies = yield from ask_each_gen(self._node, RequestKind.QUERY, MemberRegistry.member_list.encode())
        return [decode_shard_list(rows, contacts) for rows, contacts in replies]

    def _record_in_shards_gen(self, bodies: Sequence[bytes]) -> OpGen[None]:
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

    def _poll_while_gen(
        self, names: Collection[str] | None, states: Collection[str], deadline_ms: int
    ) -> OpGen[list[MemberInfo]]:
        """
        Poll while any of the members in `names` is in one of `states`, and then return the full member list.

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


def _obstacle_of(member: MemberInfo) -> str | None:
    """Explain how `member` may be holding up a change, or return None if it is not."""
    if member.state == INCOMPLETE:
        return f"the change of {member.name!r} has reached only some shards: repeat it"
    if member.state in (LEAVING, REPLACED):
        return f"{member.name!r} has not left yet"
    if not member.is_up:
        return f"{member.name!r} does not answer at {member.endpoint}: start it, or remove it"
    return None if member.state in (VOTER, LEARNER) else f"{member.name!r} is catching up"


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
    """

    def add(self, name: str, endpoint: str, *, learner: bool = False, timeout: float | None = 60.0) -> None:
        """
        Add a member, which becomes a voter once it has caught up.

        Start the new member with an empty data directory, either before or after this call.

        Args:
            learner: If True, the member receives all data but does not vote until `promote` is called. Its
                applications can still use every feature.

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

        The new members become voters together, once all of them have caught up. No voter is removed before that.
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
