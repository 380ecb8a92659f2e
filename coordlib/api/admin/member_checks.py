"""The checks that `members` makes before it requests a change of members, and after it has waited for one."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from coordlib.api.admin.member_lists import (
    MemberInfo,
    names_of,
)
from coordlib.config.model import check_endpoint, check_name, with_scheme
from coordlib.errors import ConditionFailed, UsageError
from coordlib.machine.members import VOTER
from coordlib.sharding import endpoint_of

__all__ = ["check_arguments", "check_endpoints", "check_majority", "check_outcome"]


def check_arguments(add: Mapping[str, str], remove: Collection[str]) -> list[str]:
    """Validate the arguments of `Members.change`, and return the names of all members that they mention."""
    is_list_of_names = isinstance(remove, Collection) and not isinstance(remove, str)
    if not isinstance(add, Mapping) or not is_list_of_names:
        raise UsageError("add must be a mapping of names to endpoints, and remove must be a list of names")
    names = [check_name(name, "a member's name") for name in (*add, *remove)]
    if len(set(names)) < len(names):
        raise UsageError("a member is named twice: use `replace` to give a name to a new disk")
    for name, endpoint in add.items():
        check_endpoint(with_scheme(endpoint), f"the endpoint of {name!r}")
    return names


def check_endpoints(members: Sequence[MemberInfo], new_endpoints: Mapping[str, str], shard_count: int) -> None:
    """
    Raise ConditionFailed if one of `new_endpoints` would collide with that of another member.

    A member listens on one port for each shard, so two endpoints can collide without being equal. The state machine
    cannot check this, because the endpoints of the members that founded the cluster are usually not in the log.
    """
    owners: dict[str, str] = {}  # the name of the member that listens at each endpoint
    for member in members:
        if member.endpoint:
            for index in range(shard_count):
                owners[endpoint_of(member.endpoint, index)] = member.name
    for name, endpoint in new_endpoints.items():
        for index in range(shard_count):
            shard_endpoint = check_endpoint(endpoint_of(endpoint, index), f"the endpoint of shard {index} of {name!r}")
            owner = owners.setdefault(shard_endpoint, name)
            if owner != name:
                raise ConditionFailed(
                    f"{owner!r} and {name!r} would both listen at {shard_endpoint}; nothing was changed"
                )


def check_majority(members: Sequence[MemberInfo], leaving: Collection[str], new_voter_count: int) -> None:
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


def check_outcome(members: Sequence[MemberInfo], added: Collection[str], removed: Collection[str]) -> None:
    """
    Raise ConditionFailed unless `members` includes all the names in `added` and none of those in `removed`.

    A wait ends when the change is no longer in progress, which also happens if another caller has reverted it.
    """
    names = names_of(members)
    not_added = set(added) - names
    not_removed = set(removed) & names
    if undone := sorted(not_added | not_removed):
        raise ConditionFailed(
            f"another caller has taken back the change of {', '.join(undone)}: see `coordlib members list`"
        )
