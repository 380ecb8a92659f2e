"""One Raft member as a value: roles, votes, and the surface that callers use.

::

              timeout                   quorum of pre-votes            quorum of votes
    FOLLOWER ---------------> PRE_CANDIDATE --------------> CANDIDATE --------------> LEADER
        ^  ^                       |    ^      (own vote durable) |  |                    |
        |  +-- leader heard -------+    +------ timeout ----------+  |                    |
        +-------- higher term, or a leader of this term -------------+--------------------+
                                                  no quorum heard, disk stuck, removed ---+

`RawNode` holds term, vote, role and leader. It decides who may vote and lead, and in which order decisions, writes
and messages leave. The other parts own their fields, see the package's docstring.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from enum import IntEnum

from coordlib.errors import NotLeader, Overloaded, invariant
from coordlib.raft.config import RaftConfig
from coordlib.raft.election import DEFERRED_MAX, ElectionState
from coordlib.raft.follower import FollowerState
from coordlib.raft.leader import LeaderState
from coordlib.raft.log import ConfigurationDecoder, RaftLog
from coordlib.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RaftMessage,
    RequestVote,
    SnapshotMeta,
    SnapshotStatus,
    TimeoutNow,
    VoteReply,
)
from coordlib.raft.progress import ProgressState, ProgressView
from coordlib.raft.quorum import VoteResult, is_alone, is_voter, members, vote_result
from coordlib.raft.reads import ReadQueue

__all__ = ["RawNode", "Ready", "Role"]

_COMMAND = int(EntryKind.COMMAND)


class Role(IntEnum):
    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class Ready:
    """
    What the caller is to do now. Hand it to `persisted` when it is durable, in order.

    `messages` may leave at once, before the disk: they are a leader's, whose term and vote are durable.
    """

    def __init__(self, term: int, leader: str, role: Role, is_leadership_changed: bool) -> None:
        self.term = term
        self.leader = leader
        self.role = role
        self.is_leadership_changed = is_leadership_changed  # since the last Ready
        self.messages: list[tuple[str, RaftMessage]] = []
        self.hard_state: HardState | None = None
        self.entries: Sequence[Entry] = ()
        self.snapshot: SnapshotMeta | None = None
        self.committed: Sequence[Entry] = ()
        self.reads: Sequence[tuple[object, int]] = ()
        self.failed_reads: Sequence[object] = ()
        self.snapshots_wanted: Sequence[str] = ()
        self._messages_after_write: Sequence[tuple[str, RaftMessage]] = ()
        self._log_rewrites = 0
        self._made_at = 0

    @property
    def must_persist(self) -> bool:
        """Whether there is anything for the disk; if not, `persisted` may be called at once."""
        return bool(self.entries) or self.hard_state is not None or self.snapshot is not None


class RawNode:
    """
    One member of one group. Single-threaded; does no I/O and reads no clock. Attributes are for reading.

    Args:
        config: Settings; validated.
        hard_state: As recovered; `HardState(0, "")` at first.
        snapshot: The newest durable one, to which the machine is already restored; index 0 and term 0 with
            the initial configuration for a group that never had one.
        entries: As recovered, all durable, see `RaftLog`.
        random_ticks: `random_ticks(low, high)`, both inclusive.
        now: The present tick. Votes are granted from `election_ticks_min` later on, see `election`.
        decode_configuration: Reads the data of CONFIGURATION entries.

    Raises:
        InvariantViolation: What was recovered is not a log with its term; the node must not run.
    """

    def __init__(
        self,
        config: RaftConfig,
        *,
        hard_state: HardState,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry] = (),
        random_ticks: Callable[[int, int], int],
        now: int,
        decode_configuration: ConfigurationDecoder,
    ) -> None:
        self.config = config
        self.node_id = config.node_id
        self.now = now
        self.counters: Counter[str] = Counter()
        self.log = log = RaftLog(snapshot, entries, decode_configuration, self.counters)
        self.term, self.vote = hard_state
        invariant(self.term >= log.last_term, "term %d, log has %d", self.term, log.last_term)
        self.role = Role.FOLLOWER
        self.is_leader = False
        self.leader = ""
        self._election = ElectionState(config, random_ticks, now, is_alone(log.configuration, self.node_id))
        self._reads = ReadQueue()
        # Set by the caller: where the configuration has this node's name, it means an earlier node of that name.
        self.is_namesake = False

        self._durable_state = hard_state  # term and vote on the disk
        self._written_state = hard_state  # term and vote on the disk or on their way there
        self._outstanding: deque[Ready] = deque()  # not durable yet
        # These messages leave when all that was decided so far is durable. The parts add to the same list.
        self._after_write: list[tuple[str, RaftMessage]] = []
        self._as_follower = FollowerState(log, self.counters, self._after_write)
        self._as_leader: LeaderState | None = None  # only while this node leads
        self._reported = (self.term, "", self.role)  # term, leader and role in the last Ready
        # Votes are barred until the durable log has reached this (term, index). None: they are not barred.
        self._required_log_end: tuple[int, int] | None = None

    # -- input

    def step(self, sender: str, message: RaftMessage) -> None:
        """
        Take a message that an authenticated `sender` sent to this node in this group.

        No message makes this raise: one that makes no sense is dropped and counted in `counters`. Call `tick`
        after all waiting messages, then `ready`.
        """
        handler = _HANDLERS.get(type(message))
        if handler is None or not sender or sender == self.node_id or message.term < 0:
            self.counters["malformed"] += 1
            return
        handler(self, sender, message)

    def tick(self, now: int) -> None:
        """
        Do what is due at `now`, which must have been read after the last `step`, and never falls.

        Input first, then time: after a stall, waiting messages are heard before any timeout ends.
        """
        if now < self.now:
            now = self.now
        self.now = now
        election = self._election
        if election.is_leader_heard:
            election.begin_silence(now)
        if election.deferred:
            self._answer_deferred_votes()
        if election.is_timer_due:
            election.start_timer(now)
        leader = self._as_leader
        if leader is None:
            if now >= election.deadline:
                if self._can_campaign():
                    self._begin_campaign()
                election.start_timer(now)
        elif not leader.check_quorum(now):
            self.counters["quorum_lost"] += 1
            self._become_follower(self.term, "")
            election.start_timer(now)
        elif self._outstanding and self._is_disk_stuck(now):
            # A leader that cannot write commits nothing, yet its heartbeats keep others from trying.
            self.counters["disk_stuck"] += 1
            self._become_follower(self.term, "")
        else:
            leader.tick(now)

    def _answer_deferred_votes(self) -> None:
        deferred, self._election.deferred = self._election.deferred, {}
        for sender, request in deferred.items():
            if request.term >= self.term and self._is_silent_towards(sender):
                self._refuse_vote(sender, request)
            else:
                self._answer_vote(sender, request)

    def _is_disk_stuck(self, now: int) -> bool:
        ready = self._outstanding[0]
        return ready.must_persist and now - ready._made_at >= self.config.election_ticks_max

    def propose(self, data: bytes, kind: int = _COMMAND) -> Entry:
        """
        Append an entry to the leader's log. It is sent with the next Ready, and may still be lost.

        Returns:
            The entry. It is committed exactly if `Ready.committed` brings an entry with this index *and*
            this term; another term at its index says that it never will be.

        Raises:
            NotLeader: Nothing was appended.
            Overloaded: Nothing was appended: too many bytes are uncommitted, or leadership is
                being transferred, or (CONFIGURATION) an earlier change is not committed.
        """
        if self._as_leader is None:
            raise NotLeader(f"{self.node_id} does not lead", leader_hint=self.leader)
        return self._as_leader.propose(data, kind)

    def request_read(self, context: object, *, by_quorum: bool = False) -> None:
        """
        Ask for a linearizable read; `Ready.reads` or `Ready.failed_reads` will bring `context` back.

        A lease may confirm it at the next `tick`, if leases are on. With `by_quorum`, only a round of heartbeats
        confirms it.

        Raises:
            NotLeader, Overloaded: Nothing was asked.
        """
        if self._as_leader is None:
            raise NotLeader(f"{self.node_id} does not lead", leader_hint=self.leader)
        if self._reads.pending_count >= self.config.reads_pending_max:
            raise Overloaded("too many reads wait for a quorum", reads=self._reads.pending_count)
        self._reads.ask(context, by_quorum=by_quorum)

    @property
    def voters(self) -> tuple[str, ...]:
        return self.configuration.voters

    def successors(self, index: int) -> dict[str, int]:
        """The voters that answer this leader, and have its log up to `index`. Each with the last index that it has."""
        return {
            name: progress.match
            for name, progress in self.progress.items()
            if name in self.voters
            and name != self.node_id
            and progress.is_recent
            and progress.state is ProgressState.REPLICATE
            and progress.match >= index
        }

    def transfer_leadership(self, target: str | None = None) -> bool:
        """
        Hand leadership to `target`, or to the most caught-up voter (Thesis §3.10).

        Proposals are refused until it has happened or `election_ticks_min` have passed. A second call
        names another target. False, and nothing changed: not the leader, or no such voter but itself.
        """
        return self._as_leader is not None and self._as_leader.transfer_to(target)

    def compact(self, index: int, retain: int, hold_bytes_max: int = 0) -> None:
        """
        Note that the machine's snapshot at `index` is durable; drop the log up to `index - retain`.

        Older snapshots than the newest are ignored. Storage may forget what is below `log.start_index`.

        While a snapshot is being sent, the entries after it stay, too, up to `hold_bytes_max`. Without them its receiver needs
        another snapshot, and may never catch up (openraft #1706). The bound is for a receiver that is very slow.
        """
        log = self.log
        if index <= log.snapshot.index:
            return
        invariant(index <= log.commit_index, "snapshot at %d, committed %d", index, log.commit_index)
        meta = SnapshotMeta(index, log.term_at(index), log.configuration_at(index))
        start_index = index - retain
        for progress in self._as_leader.tracker.peers if self._as_leader is not None else ():
            if progress.state is ProgressState.SNAPSHOT:
                held = log.count_before(index, index - progress.pending_snapshot, hold_bytes_max)
                start_index = min(start_index, index - held)
        log.compact(meta, start_index)

    def report_snapshot(self, follower: str, status: SnapshotStatus) -> None:
        """Note that the transfer to `follower` ended. Every transfer that was wanted must be reported."""
        if self._as_leader is not None:
            self._as_leader.snapshot_sent(follower, status.is_success)

    def report_unreachable(self, follower: str) -> None:
        """Note that the connection is down: messages in flight may be lost."""
        if self._as_leader is not None:
            self._as_leader.probe(follower, is_reachable=False)

    def report_reachable(self, follower: str) -> None:
        """Note that a connection was made, or that the follower has started anew: probe its log at once."""
        if self._as_leader is not None:
            self._as_leader.probe(follower, is_reachable=True)

    def report_lost(self, follower: str, last_index: int) -> None:
        """
        Note that a follower has come back with less than it had acknowledged, ending at `last_index` at most.

        Its earlier acknowledgements count no more, because the entries may be gone. Entries that wait for a quorum
        wait for other followers, or for this one to have them again. Call it after `report_reachable`. Committed
        entries stay committed.

        Differs: Raft assumes that a disk keeps all acknowledged entries, and never takes an acknowledgement back.
        Believing less of a follower is always safe.
        """
        if self._as_leader is not None:
            self._as_leader.take_back_match(follower, last_index)

    def campaign(self) -> None:
        """Do not wait for the election timeout. Ignored by a leader, and where it would break a promise."""
        election = self._election
        if self.is_leader or not self._can_campaign() or election.is_leader_heard:
            return
        # A node in term 0 has never answered a leader, so it has promised nothing.
        if self.term == 0 or self.now >= election.silent_until:
            self._begin_campaign()

    def bar_until(self, term: int, index: int) -> None:
        """
        Neither vote nor campaign until the durable log has reached (term, index).

        Peers remember that this disk had acknowledged that much, and it has come back with less.
        """
        self._required_log_end = max((term, index), self._required_log_end or (0, 0))
        self._lift_bar()
        if self.is_barred and self.role is not Role.FOLLOWER:
            self._become_follower(self.term, "")

    def _lift_bar(self) -> None:
        log, required = self.log, self._required_log_end
        if required is not None and (log.term_at(log.stable_index), log.stable_index) >= required:
            self._required_log_end = None

    @property
    def wants_commits(self) -> bool:
        """As a follower, ask the leader to tell at once what is committed. Otherwise the next entries or heartbeat do."""
        return self._as_follower.wants_commits

    @wants_commits.setter
    def wants_commits(self, is_wanted: bool) -> None:
        if is_wanted and not self._as_follower.wants_commits and self.leader not in ("", self.node_id):
            # The leader may be holding back entries and commits that this follower now needs.
            self._after_write.append((self.leader, HeartbeatReply(self.term, 0, wants_commits=True)))
        self._as_follower.wants_commits = is_wanted

    # -- output

    def has_ready(self) -> bool:
        """Whether `ready` would bring anything."""
        log, reads, leader = self.log, self._reads, self._as_leader
        return bool(
            log.writing_index < log.last_index
            or log.applying_index < log.commit_index
            or self._after_write
            or reads.confirmed
            or reads.failed
            or log.restored is not None
            or (leader is not None and (leader.is_send_due or (leader.is_open and reads.is_round_due)))
            or (self.term, self.vote) != self._written_state
            or (self.term, self.leader, self.role) != self._reported
        )

    def ready(self) -> Ready:
        """Take everything that is to be done now; it is not offered again."""
        log, reads, leader = self.log, self._reads, self._as_leader
        reported = (self.term, self.leader, self.role)
        ready = Ready(self.term, self.leader, self.role, reported != self._reported)
        self._reported = reported
        if leader is not None:
            if leader.is_open and reads.is_round_due:
                leader.begin_read_round()
            if leader.is_send_due:
                ready.messages = leader.take_messages()
                ready.snapshots_wanted = leader.snapshots_wanted
        if (self.term, self.vote) != self._written_state:
            ready.hard_state = self._written_state = HardState(self.term, self.vote)
        if log.restored is not None:
            ready.snapshot, log.restored = log.restored, None
        if log.writing_index < log.last_index:
            ready.entries = log.take_unwritten()
        if log.applying_index < log.commit_index:
            ready.committed = log.take_committed(self.config.committed_entries_max)
        if reads.confirmed:
            ready.reads, reads.confirmed = reads.confirmed, []
        if reads.failed:
            ready.failed_reads, reads.failed = reads.failed, []
        if self._after_write:
            ready._messages_after_write = self._after_write.copy()
            self._after_write.clear()
        ready._log_rewrites = log.rewrites
        ready._made_at = self.now
        self._outstanding.append(ready)
        return ready

    def persisted(self, ready: Ready) -> list[tuple[str, RaftMessage]]:
        """
        Note that everything in `ready`, and in all before it, is durable.

        Returns:
            The messages that may leave now. The state that they depend on is durable.
        """
        if not self._outstanding or self._outstanding[0] is not ready:
            invariant(False, "Readies must become durable in order")
        self._outstanding.popleft()
        if ready.entries:
            log, leader = self.log, self._as_leader
            log.stable_to(ready.entries[-1], ready._log_rewrites)
            if leader is not None:
                leader.advance_commit()
                if leader.is_removed:
                    self._become_follower(self.term, "")
        if ready.hard_state is not None:
            self._durable_state = ready.hard_state
            self._count_own_vote()
        if self._required_log_end is not None:
            self._lift_bar()
        if not ready._messages_after_write:
            return []
        # Messages of an earlier term are dropped. Nobody needs them, and the entries that they acknowledge may have
        # been replaced since, even by a later message of the same round.
        return [item for item in ready._messages_after_write if item[1].term >= self.term]

    # -- roles

    def _become_follower(self, term: int, leader: str) -> None:
        """
        Follow `leader` ("" = not known yet) in `term`, which is not below the present one.

        Within a term the vote is kept: a former candidate must not vote a second time (Raft §5.2).
        """
        invariant(term >= self.term, "term falls from %d to %d", self.term, term)
        if term > self.term:
            self.term = term
            self.vote = ""
        if self.role is not Role.FOLLOWER:
            if self.is_leader:
                self.counters["stepped_down"] += 1
                self.is_leader = False
                self._as_leader = None
                self._reads.fail_all()
            self.role = Role.FOLLOWER
            self._election.restart()
        self.leader = leader

    def _begin_campaign(self) -> None:
        """Ask whether this node could win an election, without deposing a leader (Thesis §9.6)."""
        self.counters["pre_campaigns"] += 1
        self.role = Role.PRE_CANDIDATE
        self.leader = ""
        self._election.restart(self.node_id)
        # Only the message has the next term. Our own term changes when a quorum would vote for us.
        self._ask_for_votes(self.term + 1, is_pre_vote=True)
        self._tally()

    def _become_candidate(self, *, is_transfer: bool = False) -> None:
        """Ask for votes in the next term. Our own counts when it is durable, see `_count_own_vote`."""
        self.counters["campaigns"] += 1
        self.role = Role.CANDIDATE
        self.term += 1
        self.vote = self.node_id
        self.leader = ""
        self._election.restart()
        self._ask_for_votes(self.term, is_transfer=is_transfer)

    def _become_leader(self) -> None:
        self.counters["elected"] += 1
        self.role = Role.LEADER
        self.is_leader = True
        self.leader = self.node_id
        self._election.win()
        self._as_leader = LeaderState(
            self.term, self.config, self.log, self._reads, self.counters, self._after_write, self.now
        )

    # -- campaigns

    def _can_campaign(self) -> bool:
        if self.is_barred:
            return False
        log = self.log
        if self.is_namesake:
            return False
        if is_voter(log.configuration, self.node_id):
            return True
        # Its log says that it is removed, but until that is committed, it may be the only one whose log is
        # long enough to lead (Thesis §4.2.2). It counts no vote of its own then.
        return log.configuration_index > log.commit_index and is_voter(
            log.previous_configuration, self.node_id
        )

    def _ask_for_votes(self, term: int, *, is_pre_vote: bool = False, is_transfer: bool = False) -> None:
        log = self.log
        request = RequestVote(term, log.last_index, log.last_term, is_pre_vote, is_transfer)
        for name in members(log.configuration):
            if name != self.node_id and is_voter(log.configuration, name):
                self._after_write.append((name, request))

    def _count_own_vote(self) -> None:
        """Count our own vote once it is durable. Before that, a crash could make us vote for another."""
        if (
            self.role is Role.CANDIDATE
            and self.node_id not in self._election.votes
            and self._durable_state == (self.term, self.node_id)
        ):
            self._election.votes[self.node_id] = True
            self._tally()

    def _handle_vote_reply(self, sender: str, message: VoteReply) -> None:
        # A granted pre-vote carries the requested term, which no node has yet.
        if message.term > self.term and not (message.is_pre_vote and message.is_granted):
            self._meet_later_term(sender, message.term)
            return
        if message.is_pre_vote:
            is_awaited = self.role is Role.PRE_CANDIDATE and message.request_term == self.term + 1
        else:
            is_awaited = self.role is Role.CANDIDATE and message.request_term == self.term
        if not is_awaited:
            self.counters["stale_votes"] += 1
        elif not is_voter(self.log.configuration, sender):
            self.counters["not_a_member"] += 1
        elif sender not in self._election.votes:  # the first answer counts, however often it arrives
            self._election.votes[sender] = message.is_granted
            self._tally()

    def _tally(self) -> None:
        result = vote_result(self.log.configuration, self._election.votes)
        if result is VoteResult.LOST:
            self._become_follower(self.term, "")
        elif result is VoteResult.WON:
            if self.role is Role.PRE_CANDIDATE:
                self._become_candidate()
            else:
                self._become_leader()

    def _handle_timeout_now(self, sender: str, message: TimeoutNow) -> None:
        if message.term != self.term or sender != self.leader or self.role is not Role.FOLLOWER:
            self.counters["stale_transfers"] += 1
        elif self._can_campaign():
            # No pre-vote: the leader knows that this node can win, and the others still hear that leader.
            self._become_candidate(is_transfer=True)

    # -- votes for others

    def _is_silent_towards(self, candidate: str) -> bool:
        """Whether a vote now would break a promise. A leader votes for nobody: its quorum check deposes it."""
        return self.is_leader or self._election.is_silent_towards(candidate, self.now)

    def _handle_request_vote(self, sender: str, message: RequestVote) -> None:
        if message.last_index < 0 or message.last_term < 0 or message.last_term >= message.term:
            self.counters["malformed"] += 1
            return
        is_repeated = self.vote == sender and message.term == self.term and not message.is_pre_vote
        if (
            message.term < self.term
            or message.is_transfer
            or is_repeated
            or not self._is_silent_towards(sender)
        ):
            self._answer_vote(sender, message)
        elif self.is_leader or len(self._election.deferred) >= DEFERRED_MAX:
            self._refuse_vote(sender, message)
        else:
            # The silence may be over by now; the next tick knows.
            self._election.deferred[sender] = message

    def _refuse_vote(self, sender: str, message: RequestVote) -> None:
        # A refusal carries our term, so that a candidate with a longer log and a lower term learns it. Else a node
        # with the long log and one with the high term refuse each other for ever (openraft #1796).
        reply = VoteReply(self.term, message.term, False, message.is_pre_vote)
        self._after_write.append((sender, reply))

    def _answer_vote(self, sender: str, message: RequestVote) -> None:
        """
        Vote by term, log and earlier vote alone. The caller has checked the promised silence.

        The next Ready has the vote in its `hard_state`. The answer leaves when that is durable, see `persisted`.

        `sender` need not be in our configuration, and we may be a learner there: the candidate may have a newer
        configuration (etcd #10998). It counts only the votes of its voters.
        """
        log = self.log
        if message.term > self.term and not message.is_pre_vote:
            self._become_follower(message.term, "")
        is_free = message.term > self.term or self.vote == sender or not (self.vote or self.leader)
        is_up_to_date = (message.last_term, message.last_index) >= (log.last_term, log.last_index)
        if message.term < self.term or not (is_free and is_up_to_date) or self.is_barred or self.is_leader:
            self._refuse_vote(sender, message)
            return
        if not message.is_pre_vote:
            self.vote = sender
            self._election.is_timer_due = True
        self._after_write.append((sender, VoteReply(message.term, message.term, True, message.is_pre_vote)))

    # -- messages of a leader

    def _accept_leader(self, sender: str, term: int, is_valid: bool) -> bool:
        """Follow the sender of a leader's message, unless the message is old or makes no sense."""
        if term < self.term:
            # Tell the old leader the present term, or it would go on for ever (etcd #8501).
            reply = AppendReply(self.term, 0, False, 0, 0, 0, self.log.last_index)
            self._after_write.append((sender, reply))
            return False
        if term < 1 or not is_valid:
            self.counters["malformed"] += 1
            return False
        if term > self.term or self.role is not Role.FOLLOWER or self.leader != sender:
            if term == self.term and (self.is_leader or self.leader not in ("", sender)):
                self.counters["two_leaders"] += 1  # some node voted twice; never follow both
                return False
            self._become_follower(term, sender)
        self._election.hear(sender)
        return True

    def _handle_append(self, sender: str, message: AppendEntries) -> None:
        if self._accept_leader(sender, message.term, self._as_follower.can_append(message)):
            self._as_follower.handle_append(sender, message)

    def _handle_heartbeat(self, sender: str, message: Heartbeat) -> None:
        if self._accept_leader(sender, message.term, message.commit >= 0 and message.round >= 0):
            self._as_follower.handle_heartbeat(sender, message)

    def _handle_install_snapshot(self, sender: str, message: InstallSnapshot) -> None:
        meta = message.meta
        if self._accept_leader(sender, message.term, meta.index >= 1 and 1 <= meta.term <= message.term):
            self._as_follower.handle_install_snapshot(sender, message)

    # -- answers to a leader

    def _meet_later_term(self, sender: str, term: int) -> None:
        """Handle an answer of a later term. Only a member's counts: a removed node may be in any term."""
        log = self.log
        if is_voter(log.configuration, sender) or sender in log.configuration.learners:
            self._become_follower(term, "")
        else:
            self.counters["not_a_member"] += 1

    def _handle_append_reply(self, sender: str, message: AppendReply) -> None:
        if message.term > self.term:
            self._meet_later_term(sender, message.term)
        elif message.term == self.term and self._as_leader is not None:
            self._as_leader.handle_append_reply(sender, message)
            if self._as_leader.is_removed:
                self._become_follower(self.term, "")

    def _handle_heartbeat_reply(self, sender: str, message: HeartbeatReply) -> None:
        if message.term > self.term:
            self._meet_later_term(sender, message.term)
        elif message.term == self.term and self._as_leader is not None:
            self._as_leader.handle_heartbeat_reply(sender, message)

    # -- views

    @property
    def commit_index(self) -> int:
        return self.log.commit_index

    @property
    def last_index(self) -> int:
        return self.log.last_index

    @property
    def configuration(self) -> Configuration:
        """The newest in the log, in force from the moment it was appended (Thesis §4.1)."""
        return self.log.configuration

    @property
    def is_barred(self) -> bool:
        """Whether this disk has come back with less than it had acknowledged, and has not caught up yet."""
        return self._required_log_end is not None

    @property
    def is_transferring(self) -> bool:
        return self._as_leader is not None and bool(self._as_leader.transfer_target)

    @property
    def progress(self) -> dict[str, ProgressView]:
        """What a leader knows of each member, itself included; empty for others."""
        return self._as_leader.progress() if self._as_leader is not None else {}

    @property
    def deadline(self) -> int:
        """The next tick value at which `tick` must be called. It may be past: then at once."""
        election, leader = self._election, self._as_leader
        if election.is_timer_due or election.is_leader_heard or election.deferred:
            return self.now
        if leader is None:
            return election.deadline
        deadline = leader.deadline
        if self._outstanding and self._outstanding[0].must_persist:
            deadline = min(deadline, self._outstanding[0]._made_at + self.config.election_ticks_max)
        return deadline

    def check_invariants(self) -> None:
        """
        Check everything that must always hold within one node.

        Raises:
            InvariantViolation: A bug. The node must stop.
        """
        self.log.check_invariants()
        invariant(self.term >= self.log.last_term, "log has a later term than the node")
        invariant(self._durable_state.term <= self._written_state.term <= self.term, "terms out of order")
        invariant(self.is_leader == (self.role is Role.LEADER), "leader in another role")
        invariant(self.is_leader == (self._as_leader is not None), "leader without a leader's state")
        if self._as_leader is not None:
            invariant(
                self._durable_state == (self.term, self.node_id), "leader whose own vote is not durable"
            )
            invariant(self.leader == self.node_id, "leader that follows another")
            invariant(self._as_leader.term == self.term, "leader of an earlier term")
            self._as_leader.check_invariants()
        else:
            invariant(not self._reads.pending_count, "reads without a leader")
        if self.role in (Role.CANDIDATE, Role.PRE_CANDIDATE):
            invariant(not self.leader, "candidate that knows a leader")
            invariant(self._can_campaign(), "candidate that may not lead")
        if self.role is Role.CANDIDATE:
            invariant(self.vote == self.node_id, "candidate that did not vote for itself")


_HANDLERS: dict[type, Callable[[RawNode, str, object], None]] = {
    AppendEntries: RawNode._handle_append,  # type: ignore[dict-item]
    AppendReply: RawNode._handle_append_reply,  # type: ignore[dict-item]
    Heartbeat: RawNode._handle_heartbeat,  # type: ignore[dict-item]
    HeartbeatReply: RawNode._handle_heartbeat_reply,  # type: ignore[dict-item]
    InstallSnapshot: RawNode._handle_install_snapshot,  # type: ignore[dict-item]
    RequestVote: RawNode._handle_request_vote,  # type: ignore[dict-item]
    TimeoutNow: RawNode._handle_timeout_now,  # type: ignore[dict-item]
    VoteReply: RawNode._handle_vote_reply,  # type: ignore[dict-item]
}
