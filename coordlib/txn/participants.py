"""
The interface between the commit protocol and the participants of a transaction.

A participant is either a branch in a database of this process (`LocalParticipant`), or a service in another process,
which has branches of its own (`coordlib.txn.remote_participant.RemoteParticipant`). `commit`, `service_branches` and
`recovery` treat both kinds alike, mostly through `prepare_all_gen` and `finish_all_gen`.

Two-phase commit first asks each participant for its vote. The decision then lists the prepared branches. Finally each
participant finishes, and the log may forget its branches.

A participant does no I/O itself. For each phase, it has one method that returns a *step*, and another that interprets
the step's result. A step is a `Request` to another process, or a `Do` that wraps a call of a database driver. This lets
the caller run the steps of all participants in parallel, on a thread or in an event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from coordlib.errors import ResourceNotTwoPhase
from coordlib.operations.request import Do, Failure, OpGen, Pause, Request, StepResult, Success, Together
from coordlib.txn.branches import (
    AsyncBranch,
    Branch,
    BranchFailed,
    BranchHeuristic,
    Finish,
    LockAwareBranch,
    Recoverable,
    RowLock,
    StagedBranch,
    Vote,
)
from coordlib.txn.orms import FrameworkBranch

__all__ = [
    "RETRY_SECONDS",
    "BranchKey",
    "FinishResult",
    "LocalParticipant",
    "Participant",
    "PrepareResult",
    "abandon_branches",
    "check_all_can_prepare",
    "check_can_prepare",
    "finish_all_gen",
    "finished_branches",
    "framework_branches",
    "label_of",
    "labels_of",
    "needs_event_loop",
    "next_flush",
    "note_failed_request",
    "prepare_all_gen",
]

P = TypeVar("P", bound="Participant")

RETRY_SECONDS: Final = 0.05
"""The pause before a message of the commit protocol is sent again."""

_NOT_ASKED: Final = Success(None)  # what `read_vote` receives if `prepare` has returned no step

BranchKey = tuple[str, str, bytes]
"""The (resource, node, bqual) triple under which the decision lists a prepared branch."""


class PrepareResult(NamedTuple):
    """
    A participant's answer to `prepare` or `commit_one_phase`.

    If there is no error, the participant has prepared the branches in `prepared`. An empty `prepared` means that the
    participant has already ended, because it was read-only or committed in one phase.
    """

    prepared: tuple[BranchKey, ...] = ()
    error: Exception | None = None
    # After an error, True if the participant may have prepared or committed, and False if it has rolled back.
    is_uncertain: bool = False
    # After an error, True if the vote is merely missing, so that asking again may produce it.
    should_resend: bool = False


class FinishResult(NamedTuple):
    """A participant's answer to a request to commit or roll back."""

    is_done: bool  # no branch is left to finish
    heuristics: tuple[tuple[bytes, Finish], ...] = ()  # (bqual, how) of branches that were ended by hand
    finished: tuple[bytes, ...] = ()  # bquals of branches that ended as decided


class Participant(Protocol):
    """
    A database branch or a service that takes part in a transaction.

    Attributes:
        prepared: The branches that it has prepared. Empty before its vote.
    """

    @property
    def label(self) -> str:
        """A description of the participant for use in messages, such as "resource 'orders'"."""

    @property
    def is_remote(self) -> bool:
        """Whether it is in another process."""

    @property
    def prepared(self) -> tuple[BranchKey, ...]: ...

    def prepare(self, deadline_ms: int) -> Request | Do | None:
        """
        Return the step that asks for its vote. `read_vote` follows even if there is no step.

        An application that was called over HTTP has no step, because its vote has arrived with its response.
        """

    def read_vote(self, outcome: StepResult) -> PrepareResult:
        """Interpret the result of the step from `prepare`, and update `prepared`."""

    def secure_gen(self, locks: Collection[RowLock], deadline_ms: int, clock: Callable[[], int]) -> OpGen[bool]:
        """
        Make later holders of `locks` wait for its one-phase commit. Return False if it has to prepare instead.

        This commits nothing. A local branch raises the errors of `Branch.prepare`.
        """

    def commit_one_phase(self, deadline_ms: int) -> Request | Do:
        """Return the step that asks it to commit without a decision, because it is the only participant."""

    def read_one_phase(self, outcome: StepResult) -> PrepareResult:
        """Interpret the result of the step from `commit_one_phase`."""

    def finish(self, commit: bool, deadline_ms: int) -> Request | Do:
        """Return the step that asks it to commit or roll back."""

    def read_finish(self, commit: bool, outcome: StepResult) -> FinishResult:
        """Interpret the result of the step from `finish`."""


def check_can_prepare(resource: Recoverable) -> None:
    """Raise ResourceNotTwoPhase if the resource cannot take part in two-phase commit."""
    if not resource.can_prepare:
        raise ResourceNotTwoPhase(
            f"resource {resource.name!r} does not support two-phase commit, so it must be alone in its "
            "transaction. That transaction cannot use other databases, services or HTTP calls, read or write maps, "
            "counters or streams, or have a guard. Use a separate transaction for those, or a database that can "
            "prepare, such as PostgreSQL"
        )


def check_all_can_prepare(participants: Sequence[Participant]) -> None:
    """Raise ResourceNotTwoPhase if any of the participants cannot take part in two-phase commit."""
    for participant in participants:
        if isinstance(participant, LocalParticipant):
            check_can_prepare(participant.branch.resource)


def framework_branches(participants: Sequence[Participant]) -> list[FrameworkBranch]:
    """Return the participants' branches that run on an ORM's connection."""
    return [
        participant.branch
        for participant in participants
        if isinstance(participant, LocalParticipant) and isinstance(participant.branch, FrameworkBranch)
    ]


def label_of(resource_name: str) -> str:
    """Return the label of the participant that is a branch in the resource with this name."""
    return f"resource {resource_name!r}"


def labels_of(participants: Sequence[Participant]) -> str:
    return ", ".join(participant.label for participant in participants)


def needs_event_loop(participants: Sequence[Participant]) -> bool:
    """Return True if any of the participants is a branch on an asynchronous connection."""
    return any(
        isinstance(participant, LocalParticipant) and isinstance(participant.branch, AsyncBranch)
        for participant in participants
    )


def next_flush(participants: Sequence[Participant]) -> Do | None:
    """Return a step that completes one ORM branch's pending work before the vote, or None if no branch has any."""
    for branch in framework_branches(participants):
        step = branch.flush_step()
        if step is not None:
            return step
    return None


def note_failed_request(participants: Sequence[Participant]) -> None:
    """Tell the ORM branches that the web request has failed. One that has only locked rows may then roll back early."""
    for branch in framework_branches(participants):
        branch.has_request_failed = True


def abandon_branches(participants: Sequence[Participant]) -> None:
    """Detach the local branches from the application's connections, so that they can be finished in the background."""
    for participant in participants:
        if isinstance(participant, LocalParticipant):
            participant.branch.abandon()


def prepare_all_gen(
    participants: Sequence[Participant], deadline_ms: int, clock: Callable[[], int]
) -> OpGen[list[tuple[Participant, PrepareResult]]]:
    """
    Ask all `participants` to prepare, in parallel, and return each of them with its vote.

    If a service's vote is lost, PREPARE is sent again until the deadline, unless another participant has failed. Those
    whose votes never arrive are listed last, each with an error.

    Resending is safe, because the service recognises a copy by its sequence number, and prepares only once. It answers
    BUSY while it is preparing, and afterwards repeats its vote. PREPARE never begins a branch, so a service that has
    rolled the branch back or forgotten it cannot vote YES.
    """
    received: list[tuple[Participant, PrepareResult]] = []
    voters = list(participants)
    while True:
        steps: dict[Participant, Request | Do] = {}
        for voter in voters:
            step = voter.prepare(deadline_ms)
            if step is not None:
                steps[voter] = step
        results: list[StepResult] = yield Together(list(steps.values()))
        outcomes = dict(zip(steps, results, strict=True))
        missing: list[tuple[Participant, PrepareResult]] = []
        for voter in voters:
            vote = voter.read_vote(outcomes.get(voter, _NOT_ASKED))
            if vote.should_resend:
                missing.append((voter, vote))
            else:
                received.append((voter, vote))
        has_failed = any(vote.error is not None for _, vote in received)
        if not missing or has_failed or clock() + RETRY_SECONDS * 1000 >= deadline_ms:
            return received + missing
        voters = [voter for voter, _ in missing]
        yield Pause(RETRY_SECONDS)


def finish_all_gen(
    participants: Sequence[P], commit: bool, deadline_ms: int
) -> OpGen[tuple[list[P], list[bytes], list[tuple[bytes, Finish]]]]:
    """
    Ask all `participants` to commit or roll back, in parallel.

    Return three lists: the participants that have not finished, the bquals that the log may forget, and a (bqual,
    `Finish`) pair for each branch that did not end as decided.
    """
    request = Together([participant.finish(commit, deadline_ms) for participant in participants])
    outcomes: list[StepResult] = yield request
    waiting: list[P] = []
    finished: list[bytes] = []
    heuristics: list[tuple[bytes, Finish]] = []
    for participant, outcome in zip(participants, outcomes, strict=True):
        result = participant.read_finish(commit, outcome)
        if not result.is_done:
            waiting.append(participant)
        finished += finished_branches(participant, result)
        heuristics += result.heuristics
    return waiting, finished, heuristics


def finished_branches(participant: Participant, result: FinishResult) -> tuple[bytes, ...]:
    """
    Return the bquals of a participant's finished branches, which the log may forget after a commit.

    A reply may omit the branches that had finished earlier, and the reply that listed them may have been lost. For a
    participant that is done, the result is therefore based on the branches that it had prepared.
    """
    if not result.is_done:
        return result.finished
    heuristic = {bqual for bqual, _ in result.heuristics}
    return tuple(bqual for _resource, _node, bqual in participant.prepared if bqual not in heuristic)


class LocalParticipant:
    """A transaction participant that wraps a branch in this process."""

    __slots__ = ("_async", "_staged", "_was_asked_to_prepare", "branch", "node", "prepared")

    is_remote = False

    def __init__(self, branch: Branch[Any], node: str) -> None:
        self.branch = branch
        self.node = node
        self.prepared: tuple[BranchKey, ...] = ()
        self._was_asked_to_prepare = False
        # A `Do` step takes a blocking function, and up to two alternatives to it. An `AsyncBranch` offers a coroutine,
        # for event loops. A `StagedBranch` offers *stages*, which send without waiting for the reply, so that one
        # thread can drive several databases at once.
        self._async = branch if isinstance(branch, AsyncBranch) else None
        self._staged = branch if isinstance(branch, StagedBranch) else None

    @property
    def label(self) -> str:
        return label_of(self.branch.resource.name)

    @property
    def databases_read(self) -> Sequence[str]:
        """
        The name of the branch's database if the branch has voted without preparing, and so has only read.

        `coordlib.txn.calls` uses this to detect a read that may have missed another participant's uncommitted writes.
        """
        return () if self.prepared else (self.branch.resource.name,)

    def prepare(self, deadline_ms: int) -> Do:
        self._was_asked_to_prepare = True
        aprepare = None if self._async is None else self._async.aprepare
        stages = None if self._staged is None else self._staged.prepare_stages
        return Do(self.branch.prepare, aprepare, stages)

    def read_vote(self, outcome: StepResult) -> PrepareResult:
        if isinstance(outcome, Failure):
            # BranchFailed is a NO vote, after which the branch has rolled back. After any other error it may be
            # prepared.
            return PrepareResult(error=outcome.error, is_uncertain=not isinstance(outcome.error, BranchFailed))
        if outcome.value is Vote.READ_ONLY:
            return PrepareResult()
        self.prepared = ((self.branch.resource.name, self.node, self.branch.bqual),)
        return PrepareResult(self.prepared)

    def secure_gen(self, locks: Collection[RowLock], deadline_ms: int, clock: Callable[[], int]) -> OpGen[bool]:
        if not isinstance(self.branch, LockAwareBranch):
            # There is no alternative if it cannot prepare. SQLite is safe, because its transactions never overlap.
            return not self.branch.resource.can_prepare
        is_secure: bool = yield self.branch.secure_step(locks)
        return is_secure

    def commit_one_phase(self, deadline_ms: int) -> Do:
        acommit_one_phase = None if self._async is None else self._async.acommit_one_phase
        return Do(self.branch.commit_one_phase, acommit_one_phase)

    def read_one_phase(self, outcome: StepResult) -> PrepareResult:
        if isinstance(outcome, Failure):
            # Any error but BranchFailed means a lost connection or an adapter bug, so the branch may have committed.
            return PrepareResult(error=outcome.error, is_uncertain=not isinstance(outcome.error, BranchFailed))
        return PrepareResult()

    def finish(self, commit: bool, deadline_ms: int) -> Do:
        if not commit:
            arollback = None if self._async is None else self._async.arollback
            return Do(self.branch.rollback, arollback)
        acommit = None if self._async is None else self._async.acommit
        stages = None if self._staged is None else self._staged.commit_stages
        return Do(self.branch.commit, acommit, stages)

    def has_snapshot_gen(self) -> OpGen[bool]:
        """Return True if the branch reads from a snapshot, and so could miss recent commits of other transactions."""
        ahas_snapshot = None if self._async is None else self._async.ahas_snapshot
        has_snapshot = yield Do(self.branch.has_snapshot, ahas_snapshot)
        return bool(has_snapshot)

    def read_finish(self, commit: bool, outcome: StepResult) -> FinishResult:
        bqual = self.branch.bqual
        if not isinstance(outcome, Failure):
            return FinishResult(is_done=True, finished=(bqual,))
        error = outcome.error
        if isinstance(error, BranchHeuristic):
            return FinishResult(is_done=True, heuristics=((bqual, error.finish),))
        if commit or self._was_asked_to_prepare:
            return FinishResult(is_done=False)  # the branch may still be prepared
        # The rollback has failed, but a branch that never prepared disappears with its connection.
        return FinishResult(is_done=True)
