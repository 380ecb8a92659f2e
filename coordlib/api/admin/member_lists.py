"""
The list of a cluster's members, as `Members.list` returns it.

Each shard has its own list of the members, and this module merges those lists into one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, cast

from coordlib.machine.members import LEAVING, REPLACED, MemberRecord

__all__ = [
    "INCOMPLETE",
    "IN_TRANSITION",
    "MemberInfo",
    "MemberState",
    "decode_shard_list",
    "merge_shard_lists",
    "names_of",
]

MemberState = Literal["voter", "learner", "joining", "leaving", "replaced", "incomplete"]
"""
The values of `MemberInfo.state`.

A voter takes part in Raft's elections and majorities, while a learner only receives the log. During a change, a member
is "joining" (on its way to its new role), "leaving" (being removed) or "replaced" (its old disk is being retired). It
is "incomplete" if the shards disagree about it, because a change has not reached all of them.
"""

INCOMPLETE: Final = "incomplete"
IN_TRANSITION: Final[tuple[MemberState, ...]] = (REPLACED, LEAVING, "joining", INCOMPLETE)
"""The states of a member during a change. If the shards give it different states, the earliest one here is reported."""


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
    """

    name: str
    endpoint: str
    state: MemberState
    is_up: bool
    since: int = 0


def names_of(members: Sequence[MemberInfo]) -> set[str]:
    return {member.name for member in members}


def decode_shard_list(rows: list[Any], contacts: dict[str, Any]) -> list[MemberInfo]:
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


def merge_shard_lists(shard_lists: Sequence[Sequence[MemberInfo]]) -> list[MemberInfo]:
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
    for state in IN_TRANSITION:
        if state in states:
            return state
    return records[0].state  # all shards agree
