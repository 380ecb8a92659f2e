"""
The kernel of a member that keeps the log on its own disk. This module performs no I/O.

`DiskKernel`, which `MemberDriver` runs, adds to `MemberKernel` what Raft and a disk need:

* A new member first forms or joins a cluster. Until then, its log is a `Formation`.
* The member list is replicated in the log, along with each member's disk id and endpoint. The leader records those, and
  changes Raft's configuration to match the list.
* The release of a lock may return before it is committed, once every member has a copy of it (see `witness`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from coordlib.config.model import Timing, Tuning
from coordlib.errors import StartError
from coordlib.eventual.replica import Replica
from coordlib.machine.limits import Limits
from coordlib.machine.members import MemberRegistry
from coordlib.node.actions import Actions
from coordlib.node.disk_log.disk_identity import OwnDisk
from coordlib.node.disk_log.endpoint_search import EndpointSearch
from coordlib.node.disk_log.formation import Formation
from coordlib.node.disk_log.peers import DiskPeers
from coordlib.node.disk_log.replicated_log import LogReader, ReplicatedLog
from coordlib.node.gossip.saving import SavedMaps
from coordlib.node.member.group import AppliedListener
from coordlib.node.member.kernel import MemberKernel
from coordlib.node.member.reconfiguration import Reconfiguration
from coordlib.node.member.witness import EarlyReleases
from coordlib.node.membership import Membership
from coordlib.quotas import Quotas
from coordlib.raft.rawnode import RawNode
from coordlib.storage.base import DiskIdentity, EventStorage, RecoveredGroup
from coordlib.wire.messages import Announce, MemberList, Refusal

__all__ = ["DiskKernel"]


class DiskKernel(MemberKernel):
    """
    The kernel of a member whose log is replicated with Raft. `MemberKernel` describes the remaining arguments.

    Args:
        members: The configured endpoint of each member, including this node.
        identity, recovered, reader, events: The group's data as found on disk.
        random_ticks: Returns a random election timeout between its two arguments.
        group: The number of the Raft group.
        reads_by_lease: If True, the leader may answer reads without asking a quorum while its lease is valid.
        wants_bootstrap: If True, form a cluster without waiting for all members (see `Formation`).
        core_type: The class of the Raft core, which tests may replace.

    Attributes:
        log: Until this member belongs to a cluster, a `Formation`, which has no entries and no leader. Afterwards it is
            a `ReplicatedLog`.
        raft_log: The same object as `log`, with its concrete type. It is set once this member belongs to a cluster.
    """

    peers: DiskPeers
    raft_log: ReplicatedLog

    def __init__(
        self,
        *,
        node_id: str,
        members: Mapping[str, str],
        timing: Timing,
        tuning: Tuning,
        limits: Limits,
        identity: DiskIdentity,
        recovered: RecoveredGroup | None,
        reader: LogReader,
        events: EventStorage,
        replica: Replica,
        saved_maps: SavedMaps | None = None,
        random_bytes: Callable[[int], bytes],
        random_ticks: Callable[[int, int], int],
        watch_process: Callable[[str], bool],
        wall_offset_ms: Callable[[], int],
        wire_status: Callable[[], dict[str, Any]],
        why_no_quorum: Callable[[], list[str]],
        clock: Callable[[], int],
        now: int,
        group: int = 0,
        memory_limit: Callable[[], int] = int,
        reads_by_lease: bool = False,
        wants_bootstrap: bool = False,
        on_applied: AppliedListener | None = None,
        core_type: Callable[..., RawNode] = RawNode,
    ) -> None:
        out = Actions(group)
        self._own_disk = OwnDisk(identity, out)
        super().__init__(
            peers=DiskPeers(Membership(node_id, members), self._own_disk, out),
            out=out,
            timing=timing,
            tuning=tuning,
            limits=limits,
            events=events,
            replica=replica,
            saved_maps=saved_maps,
            random_bytes=random_bytes,
            watch_process=watch_process,
            wall_offset_ms=wall_offset_ms,
            clock=clock,
            now=now,
            memory_limit=memory_limit,
            wire_status=wire_status,
            why_no_quorum=why_no_quorum,
            on_applied=on_applied,
        )
        self._endpoint_search = EndpointSearch(self.peers, out)
        self._has_warned_of_stranger = False
        # The arguments that are needed when this member joins a cluster.
        self._random_ticks = self._leadership.election_timeouts(random_ticks)
        self._reader = reader
        self._reads_by_lease = reads_by_lease
        self._core_type = core_type
        if identity.cluster_uuid:
            self._enter_cluster(recovered, has_restarted=True)
        else:
            self.log = Formation(self.peers, out, random_bytes, wants_bootstrap=wants_bootstrap)
            machine = self._make_machine((), self._disk_space.admit)
            check_known = partial(self.profiles.check_known, machine)
            self.group = self._make_group(self.log, machine, check_known=check_known, early_releases=None)

    def _enter_cluster(self, recovered: RecoveredGroup | None, *, has_restarted: bool) -> None:
        """Create the replicated log, the state machine and the group, once this member belongs to a cluster."""
        disks = self._own_disk.identity.disks
        # The state starts with the founding members, as (name, endpoint, disk id). Leave the endpoints empty, because
        # members may reach each other at different addresses, and the state must be the same everywhere.
        founders = tuple((name, "", disk) for name, disk in disks)
        machine = self._make_machine(founders, self._disk_space.admit)
        self.raft_log = ReplicatedLog(
            timing=self._timing,
            tuning=self._tuning,
            peers=self.peers,
            out=self.out,
            recovered=recovered,
            reader=self._reader,
            machine=machine,
            events=self._events,
            random_ticks=self._random_ticks,
            now=self._now,
            reads_by_lease=self._reads_by_lease,
            core_type=self._core_type,
        )
        self.log = self.raft_log
        has_seen_all_copies = not has_restarted and (self.node_id, self.disk_id) in disks
        self.group = self._make_group(
            self.log,
            machine,
            check_known=partial(self.profiles.check_known, machine),
            early_releases=EarlyReleases(self._list_witnesses, self.raft_log.postpone_write, has_seen_all_copies),
        )
        self._consensus = self.raft_log.raft
        self._reconfiguration = Reconfiguration(
            self.raft_log.raft,
            self.group,
            self.out,
            is_ready=lambda name: self._is_responding(name) and self.gossip.has_read_all(name),
            hand_over=self._leadership.leave,
        )
        self.peers.check_membership()
        self._adopt_membership()

    @property
    def cluster_uuid(self) -> bytes:
        return self._own_disk.identity.cluster_uuid

    @property
    def disk_id(self) -> bytes:
        return self._own_disk.identity.disk_id

    def _maintain_log(self, now: int) -> None:
        if self.is_formed:
            self.raft_log.is_disk_low = self._disk_space.is_low
        self._endpoint_search.search()  # try other endpoints for unreachable members

    def _log_quotas(self) -> Quotas:
        return {}

    def _try_to_leave(self, *, is_overdue: bool) -> bool:
        """Return True if this closing member has no leadership to hand over, or has run out of time to do so."""
        if is_overdue:
            return True
        is_handing_over = self._hand_over()
        return not is_handing_over

    # -- reports from the disk ---------------------------------------------------------------------------

    def identity_stored(self, identity: DiskIdentity, now: int) -> None:
        """Handle a completed write of the identity file: join the cluster if one was recorded, and notify the peers."""
        self._now = now
        if identity.cluster_uuid and not self.is_formed:
            self.timers.remove(self.group.timers)  # the group that was built on `Formation` is replaced
            self._enter_cluster(None, has_restarted=False)
        elif self.is_formed:
            # This raises `MemberRemoved` if the new member list excludes this member. The check comes after the write,
            # so that the member still knows of its removal at its next start.
            self.peers.check_membership()
        self.peers.announce_to_all()

    def log_written(self, duration_ms: int, now: int) -> None:
        """Handle a completed write to the log. If it was slow enough to affect timeouts, report it to every member."""
        if self.raft_log.report_write(duration_ms, now):
            self.was_late(duration_ms, now)
            self._send_member_status(self.reachable_members(), now)
        self.raft_log.persisted()

    # -- input from peers and strangers ------------------------------------------------------------------

    def _take_membership_message(self, name: str, message: MemberList | Refusal) -> None:
        if isinstance(message, MemberList):
            self._take_member_list(name, message)
        else:
            self._take_refusal(name, message)

    def _take_member_list(self, name: str, members: MemberList) -> None:
        """Merge a peer's member list into ours, and send ours back if the peer's is incomplete or older."""
        if self.peers.check_cluster(name, members.cluster_uuid):
            self._endpoint_search.note_reported_endpoints(name, members)
            if self.peers.merge_member_list(members):
                self.out.send(name, self.membership.member_list)
        self._adopt_membership()

    def _take_refusal(self, name: str, refusal: Refusal) -> None:
        """Stop this node if a peer has rejected its disk, unless the refusal is out of date."""
        have_members_changed = self.membership.version != 0
        if have_members_changed:
            return  # the peer may have missed a change, so the newest member list decides whether this node belongs
        if not self.is_formed:
            return  # `Formation` checks this node's disk against the peers' lists, and raises if they differ
        if not self.peers.knows_this_disk(name):
            raise StartError(f"member {name!r} refused this node: {refusal.message}")
        # The peer has our current disk on record, so it refused an earlier run of this node, on another disk.
        self.counters["stale_refusals"] += 1

    def stranger_messages(self, name: str, route: bytes, messages: Sequence[tuple[int, Any]]) -> None:
        """
        Handle messages from a node that is not in the member list, and reply with that list.

        The node may want to join, or may have been removed. It may also have joined while this member was down, in
        which case it sends a newer member list that includes it.
        """
        for group, message in messages:
            if group != self.out.group:
                self.counters["untrusted_messages"] += 1
            elif type(message) is MemberList:
                self.peers.merge_member_list(message)
                self._adopt_membership()
            elif type(message) is Announce and self.peers.accept_offered_disk(name, message):
                self._record_disks(self._now)
        if self.is_formed:
            # This member has no connection of its own to a stranger, so it replies by route, as it would to a client.
            self.out.send_client(route, self.membership.member_list)
            return
        is_missing_from_settings = name not in self.membership.records and not self.membership.cluster_uuid
        if is_missing_from_settings and not self._has_warned_of_stranger:
            self._has_warned_of_stranger = True
            text = (
                f"member {name!r} is not in this node's list of members: a new cluster needs the same list everywhere"
            )
            self.out.log(logging.WARNING, "members.unknown", text, peer=name)

    def _note_answer(self, name: str) -> None:
        self._endpoint_search.note_answer(name)

    def _note_delay(self, name: str, late_ms: int, now: int) -> None:
        if self.is_formed:
            self.raft_log.raft.report_stall(name, late_ms, now)

    # -- membership changes ------------------------------------------------------------------------------

    def _note_new_members(self) -> None:
        if isinstance(self.log, Formation):
            self.log.members_changed()

    def _reconfigure(self, now: int) -> None:
        self._reconfiguration.tick(now)

    def _record_members(self, now: int) -> None:
        self._record_disks(now)
        self._record_endpoints(now)

    def _record_disks(self, now: int) -> None:
        """If this member is the leader, append the disk ids of joining members to the log."""
        for name, disk_id in self.peers.unrecorded_disks():
            self.group.service.propose_internal(MemberRegistry.record_disk.encode(name, disk_id), now)

    def _record_endpoints(self, now: int) -> None:
        """If this member is the leader, append the new endpoints of members that have moved to the log."""
        for name, disk_id, endpoint in self._endpoint_search.unrecorded_endpoints():
            command = MemberRegistry.record_endpoint.encode(name, disk_id, endpoint)
            if self.profiles.is_known_to_all(self.group.machine, command):
                self.group.service.propose_internal(command, now)

    # -- which members are available ---------------------------------------------------------------------

    def _is_responding(self, name: str) -> bool:
        """Return True if the member `name` is connected and, when this member is the leader, has responded recently."""
        if not self.can_reach(name):
            return name == self.node_id  # a member has no connection to itself
        progress = self.raft_log.raft.progress.get(name)  # only the leader tracks progress
        return progress is None or progress.is_recent

    def _is_staying(self, name: str) -> bool:
        """Return True if the member `name` is reachable and is not being removed."""
        return self.can_reach(name) and name in self.membership.records and not self.membership.records[name].removal

    def _list_witnesses(self) -> tuple[str, ...]:
        """Return the members if their list is not changing and all of them are reachable, or else ()."""
        raft = self.raft_log.raft
        voters, learners, outgoing = raft.configuration
        is_configuring = outgoing or raft.log.configuration_index > raft.commit_index
        is_changing = is_configuring or any(record.state != record.goal for record in self.membership.records.values())
        if is_changing or len(voters) == 1 or not self._reads_by_lease:
            return ()
        members = voters + learners
        followers = [name for name in members if name != self.node_id]
        # A reachable member is trusted, so its profile has shown that it keeps copies.
        return members if all(self.can_reach(name) for name in followers) else ()
