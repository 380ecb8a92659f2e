"""
Membership changes, in which the leader brings Raft's configuration in line with the member list.

The member list (`machine.members`) is part of the replicated state, and records what an operator has requested. Raft's
configuration is what is in force. While the voters change, the configuration is joint: it also lists the old voters as
`outgoing`, and every decision needs a majority of both sets.

The leader takes one step at a time, each after the previous step has been applied. Everything that it needs is in the
log, so a new leader continues where the previous one stopped:

1. A new member becomes a learner, once it has connected and the id of its disk is recorded in the member list.
2. When the new members have caught up, the old and the new voters decide together (joint consensus).
3. The new voters decide alone. A leader that is not among them hands over first.

Invariant: the voters change only through a committed joint configuration.
Invariant: a member gets its vote only when it has caught up, and a change begins only when most new voters have.

This module performs no I/O.

Source: Ongaro's dissertation, §4.3 (joint consensus), §4.2.1 (catching up), §4.2.2 (removing the leader).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

from coordlib import cbor
from coordlib.errors import Overloaded
from coordlib.machine.members import REPLACED, MemberRecord, MemberRegistry
from coordlib.node.actions import Actions
from coordlib.node.disk_log.configuration import ConfigurationEntry
from coordlib.node.member.group import ConsensusGroup
from coordlib.raft.messages import Configuration, EntryKind
from coordlib.raft.rawnode import RawNode

__all__ = ["Reconfiguration", "next_configuration"]

STEP_EVERY_MS: Final = 20  # the minimum interval between two checks for a possible step


def next_configuration(
    present: Configuration, records: Sequence[MemberRecord], caught_up: Collection[str]
) -> Configuration:
    """
    Return the next configuration on the way to the requested membership, or `present` if no step is possible now.

    Args:
        present: The configuration that is in force.
        records: The member records, sorted by name.
        caught_up: The names of the members that are responding and have caught up.
    """
    if present.outgoing:
        return present._replace(outgoing=())  # leave the joint configuration
    # Members that were added together get their votes together, because two voters cannot survive any failure.
    # Such a batch of members is identified by `since`, the index of the log entry that added their records.
    lagging_batches = {
        record.since
        for record in records
        if record.will_vote and record.name not in present.voters and record.name not in caught_up
    }

    def should_vote(record: MemberRecord) -> bool:
        if record.name not in present.voters:
            return record.will_vote and record.since not in lagging_batches
        if not record.removal:
            return True  # a voter that is staying
        if record.removal == REPLACED:
            return False  # its new disk will join under the same name, which has to be free first
        return bool(lagging_batches)  # a voter that is leaving keeps its vote until all new voters have caught up

    voters = tuple(record.name for record in records if should_vote(record))
    caught_up_voters = [name for name in voters if name in caught_up]
    if len(caught_up_voters) <= len(voters) // 2:
        voters = present.voters  # the new voters would have no quorum, so the cluster would stop
    learners = tuple(
        record.name for record in records if record.disk_id and not record.removal and record.name not in voters
    )
    outgoing = () if voters == present.voters else present.voters
    return Configuration(voters, learners, outgoing)


class Reconfiguration:
    """
    Carries out membership changes step by step while this member is the leader.

    Args:
        is_ready: Returns True if another member is responding and has received the eventually consistent maps, which
            are replicated by gossip and not through the log.
        hand_over: Starts transferring the leadership to a remaining voter, if there is one.
    """

    def __init__(
        self,
        raft: RawNode,
        group: ConsensusGroup,
        out: Actions,
        is_ready: Callable[[str], bool],
        hand_over: Callable[[RawNode], None],
    ) -> None:
        self._raft = raft
        self._group = group
        self._out = out
        self._is_ready = is_ready
        self._hand_over = hand_over
        self._term = 0  # the term for which `_begin_term` was last called
        self._next_ms = 0  # the earliest time of the next step

    def _begin_term(self, now: int) -> None:
        """Initialize the state that is valid for one term as leader."""
        self._term = self._raft.term
        self._step_index = 0  # the log index of the last step
        self._has_tried_handover = False  # a leader that is about to lose its vote tries only once
        # Under load, a follower is always slightly behind, so it counts as caught up if it has the entries that were
        # committed one or two election timeouts ago. Once per timeout, `tick` copies `_noted_index` to
        # `_required_index`, and then notes the current commit index.
        self._required_index = self._raft.commit_index
        self._noted_index = self._raft.commit_index
        self._noted_ms = now

    def tick(self, now: int) -> None:
        """
        Take the next step of a membership change, if one is due.

        This needs no timer of its own, because the leader wakes up regularly to send heartbeats.
        """
        raft = self._raft
        service = self._group.service
        machine = self._group.machine
        if now < self._next_ms:
            return
        # A new leader serves requests only once it has applied the entries of earlier terms.
        is_serving = raft.is_leader and service.is_ready and service.term == raft.term
        if not is_serving:
            return
        self._next_ms = now + STEP_EVERY_MS
        if self._term != raft.term:
            self._begin_term(now)
        if now - self._noted_ms >= raft.config.election_ticks_max:  # a tick is a millisecond
            self._required_index = self._noted_index
            self._noted_index = raft.commit_index
            self._noted_ms = now
        if machine.applied_index < self._step_index or raft.is_transferring:
            return  # wait for the previous step, or for the transfer of the leadership
        members = machine.kind(MemberRegistry)
        voters, learners, outgoing = raft.configuration
        # After each completed change, the command `settle` writes the members' new roles into the member list, and
        # drops the members that have left. `settled` returns what the list would then be.
        is_list_outdated = not outgoing and members.settled(voters, learners) != members.records()
        if is_list_outdated:
            entry = service.propose_internal(MemberRegistry.settle.encode(voters, learners), now)
            self._step_index = entry.index if entry is not None else 0
        else:
            self._configure(members)

    def _configure(self, members: MemberRegistry) -> None:
        """Append the next configuration to the log, if the member list calls for one."""
        raft = self._raft
        records = members.records()
        caught_up = []
        for name, progress in raft.progress.items():
            # The member's log must also include the entry that added it, whose index is `since`.
            has_log = progress.match >= max(self._required_index, records[name].since)
            if has_log and (name == raft.node_id or self._is_ready(name)):
                caught_up.append(name)
        wanted = next_configuration(raft.configuration, list(records.values()), caught_up)
        if wanted == raft.configuration:
            return
        is_losing_vote = raft.node_id not in (*wanted.voters, *wanted.outgoing)
        if is_losing_vote and not self._has_tried_handover:
            # Handing over first saves an election timeout. If it fails, this leader commits its own removal and then
            # steps down.
            self._has_tried_handover = True
            self._hand_over(raft)
            if raft.is_transferring:
                return
        data = cbor.encode(ConfigurationEntry(wanted, members.version, list(records.values())))
        with suppress(Overloaded):  # the next step tries again
            self._step_index = raft.propose(data, int(EntryKind.CONFIGURATION)).index
            text = "; ".join(f"{part} {', '.join(names)}" for part, names in wanted._asdict().items() if names)
            self._out.log(logging.INFO, "members.configured", f"new configuration: {text}")
