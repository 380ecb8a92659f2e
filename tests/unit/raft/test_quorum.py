"""Compare the quorum calculations with brute-force models."""

from __future__ import annotations

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from coordlib.raft.messages import Configuration
from coordlib.raft.progress import ProgressTracker
from coordlib.raft.quorum import VoteResult, is_voter, members, vote_result

NAMES = tuple("abcdefg")
names = st.lists(st.sampled_from(NAMES), max_size=7, unique=True).map(lambda item: tuple(sorted(item)))
configurations = st.builds(Configuration, voters=names, learners=st.just(()), outgoing=names)


def majorities(voters: tuple[str, ...]) -> list[set[str]]:
    """Return every minimal majority of `voters`, or an empty list if there are no voters."""
    if not voters:
        return []
    return [set(chosen) for chosen in combinations(voters, len(voters) // 2 + 1)]


def quorums(configuration: Configuration) -> list[set[str]]:
    """
    Return the quorums of `configuration`.

    In joint consensus, a quorum needs a majority of the old voters and a majority of the new voters.
    """
    first = majorities(configuration.voters)
    if not configuration.outgoing:
        return first
    return [one | other for one in first for other in majorities(configuration.outgoing)]


@given(configurations, st.dictionaries(st.sampled_from(NAMES), st.integers(0, 9)))
def test_a_value_is_reached_when_some_quorum_has_it(configuration: Configuration, values: dict[str, int]) -> None:
    expected = max([min(values.get(n, 0) for n in quorum) for quorum in quorums(configuration)], default=0)
    tracker = ProgressTracker()
    tracker.configure("a", configuration, last_index=0, now=0)
    assert expected == tracker.reached(lambda progress: values.get(progress.node_id, 0))


@given(configurations, st.dictionaries(st.sampled_from(NAMES), st.booleans()))
def test_a_vote_is_decided_when_the_outstanding_votes_cannot_change_it(
    configuration: Configuration, votes: dict[str, bool]
) -> None:
    expected = VoteResult.PENDING
    if any(all(votes.get(name) is True for name in quorum) for quorum in quorums(configuration)):
        expected = VoteResult.WON
    elif all(any(votes.get(name) is False for name in quorum) for quorum in quorums(configuration)):
        expected = VoteResult.LOST
    assert expected == vote_result(configuration, votes)


def test_joint_votes_are_not_counted_over_the_union() -> None:
    joint = Configuration(("a", "b", "c"), (), ("c", "d", "e"))
    # Nodes a, b and d are a majority of all voters, but not of the old configuration (CCF, NSDI'25).
    assert vote_result(joint, {"a": True, "b": True, "d": True}) == VoteResult.PENDING
    assert vote_result(joint, {"a": True, "b": True, "d": True, "c": True}) == VoteResult.WON
    assert vote_result(joint, {"d": False, "e": False}) == VoteResult.LOST


def test_learners_are_members_without_a_vote() -> None:
    configuration = Configuration(("a", "b"), ("d",), ("c",))
    assert members(configuration) == ["a", "b", "c", "d"]
    assert [is_voter(configuration, name) for name in "acd"] == [True, True, False]
    assert vote_result(Configuration(("a", "b"), ("d",)), {"a": True, "d": True}) == VoteResult.PENDING
