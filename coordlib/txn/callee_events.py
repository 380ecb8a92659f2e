"""
The events that callees append, on their way into the decision.

A callee buffers its appends, and sends them with its reply to PREPARE, together with the conditions of the streams that
it has read. Its caller merges them with its own and with those of its other callees. The initiator puts the result into
DECIDE, so the events are stored if and only if the transaction commits.

The *parties* to a merge are this process and each of its callees. A callee's own callees count as part of it. No party
can see the events of another, so a merge has to make sure that this made no difference.

Invariant: the events of a stream are stored in the order of the appends and calls that have produced them. The
transaction commits only if all of these hold:

1. No party has read a stream after another's append to it had returned, unless the reader is a call in
   `independent_calls()`. `stale_reads` checks the same for a callee's reads of its caller's appends.
2. No append with `expected=`, such as that of an aggregate, follows another party's events in its stream, because it
   would not get the versions that it has assumed.
3. No two parties have appended to a stream with the same `id=`.

Because the events travel in the reply to PREPARE, they need no command or replicated state of their own, and the events
of a duplicate execution never leave the process that produced them. The drawbacks are that the callee must stay alive
until that reply, and that a service with events never commits in one phase. Storing the events in the log before the
vote would take another write while rows are locked, and would need a way to clean them up.

A read that has missed a callee's events is found at the commit, because only then does the caller know the names of the
callee's streams. A vote has room for only a few dozen names, so a check that was based on the vote would refuse
harmless transactions once they used more streams than that.

This module does no I/O.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, NamedTuple

from coordlib.machine.commands import Part
from coordlib.machine.stream_events import EventFields, id_of
from coordlib.machine.streams import Streams
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import VotedEvents
from coordlib.txn.stale_reads import Fingerprints

__all__ = ["BufferedStreams", "EventHistory", "EventsClash"]

_UNSEEN: Final = "Events stay in the process that has appended them until the commit"


class EventsClash(Exception):
    """The parties' events cannot be merged. The message explains why to the application."""


class BufferedStreams(NamedTuple):
    """
    What a callee has done with streams so far. The terms are those of `api.buffer.write_buffer`.

    Attributes:
        writes: Its appends and their receipts, by subject.
        conditions: The condition of its first read of each subject.
    """

    writes: Mapping[Part, Part] = {}
    conditions: Mapping[Part, Part] = {}


@dataclass(slots=True)
class _Call:
    callee: RemoteParticipant
    sent_at: int
    answered_at: float = math.inf


class _CalleeReads(NamedTuple):
    callee: RemoteParticipant
    sent_at: int
    reads: Collection[str]
    fingerprints: Fingerprints


class _Step(NamedTuple):
    """The writes of one call, or some of this process's own, for which `party` is None."""

    party: RemoteParticipant | None
    writes: Sequence[Part]
    began_at: int
    ended_at: float


class EventHistory:
    """
    The order of one process's appends, reads of streams and calls in a transaction. Any thread may record them.

    Its times are not clock times, but numbers from a counter.

    Attributes:
        own: In a callee, what its handlers have buffered up to the end of the latest call that it has served.
        has_appending_callee: True once a callee has reported that it has events.
    """

    def __init__(self) -> None:
        self.own = BufferedStreams()
        self.has_appending_callee = False
        self._clock = itertools.count(1)
        self._calls: dict[RemoteParticipant, list[_Call]] = {}
        self._served_at: list[int] = []  # when each call to this process has ended
        self._appended_at: dict[tuple[bytes, bytes], int] = {}  # by stream and id of the append's first event
        self._versioned: dict[tuple[bytes, bytes], None] = {}  # the appends with `expected=`, named in the same way
        self._read_at: dict[bytes, int] = {}  # this process's latest read of each stream
        self._callee_reads: list[_CalleeReads] = []

    @property
    def has_events(self) -> bool:
        """In a callee, True if it or one of its own callees has appended."""
        return bool(self.own.writes) or self.has_appending_callee

    # -- recording

    def now(self) -> int:
        return next(self._clock)

    def note_append(self, stream: bytes, first_id: bytes, *, expects_version: bool) -> None:
        if expects_version:
            self._versioned[stream, first_id] = None
        if self._calls or self._served_at:  # until then, every append has the time 0
            self._appended_at[stream, first_id] = self.now()

    def note_read(self, stream: bytes) -> None:
        if self.has_appending_callee:
            self._read_at[stream] = self.now()

    def note_sent(self, callee: RemoteParticipant) -> None:
        self._calls.setdefault(callee, []).append(_Call(callee, self.now()))

    def note_answered(self, callee: RemoteParticipant, *, has_events: bool) -> None:
        self.has_appending_callee |= has_events
        self._calls[callee][-1].answered_at = self.now()  # the calls to one callee never overlap

    def note_callee_reads(
        self, callee: RemoteParticipant, sent_at: int, reads: Collection[str], fingerprints: Fingerprints
    ) -> None:
        """Record the `reads` of a call that needs to see the events of the calls that had returned by `sent_at`."""
        self._callee_reads.append(_CalleeReads(callee, sent_at, reads, fingerprints))

    def note_served(self, own: BufferedStreams) -> None:
        """Record the end of a call to this process, whose buffer has continued from the previous value of `own`."""
        self.own = own
        self._served_at.append(self.now())

    # -- merging, once all callees have voted

    def appending_callee(self) -> RemoteParticipant | None:
        """Return one of the callees whose votes have brought events, or None if there is none."""
        return next((callee for callee in self._calls if callee.events is not None), None)

    def merge_for_decision(self, writes: Sequence[Part], conditions: Sequence[Part]) -> tuple[list[Part], list[Part]]:
        """
        Return the initiator's `writes` merged with its callees' events, and its `conditions` together with theirs.

        Raises:
            EventsClash: The merge would break the invariant.
        """
        return [write for step in self._merge(writes) for write in step.writes], self._all_conditions(conditions)

    def merge_for_vote(self) -> VotedEvents | None:
        """
        Return the events of this callee and of its own callees, or None if there are none.

        Raises:
            EventsClash: The merge would break the invariant.
        """
        if not self.own.writes and self.appending_callee() is None:
            return None
        # The reads of a callee that appends nothing are not validated, whether they concern maps or streams.
        conditions = self.own.conditions.values() if self.own.writes else ()
        batches: list[list[Part]] = [[] for _ in self._served_at]
        index = 0
        for step in self._merge(self.own.writes.values()):
            while index < len(batches) - 1 and step.began_at > self._served_at[index]:
                index += 1
            batches[index] += step.writes
        return VotedEvents(batches, self._all_conditions(conditions), self._all_versioned())

    def _votes(self) -> list[VotedEvents]:
        return [callee.events for callee in self._calls if callee.events is not None]

    def _all_conditions(self, own: Iterable[Part]) -> list[Part]:
        return list(dict.fromkeys(itertools.chain(own, *(vote.conditions for vote in self._votes()))))

    def _all_versioned(self) -> list[tuple[bytes, bytes]]:
        return list(itertools.chain(self._versioned, *(vote.versioned for vote in self._votes())))

    def _merge(self, own_writes: Iterable[Part]) -> list[_Step]:
        callee_steps = list(self._callee_steps())
        steps = sorted([*self._own_steps(own_writes), *callee_steps], key=attrgetter("began_at"))
        self._check_reads(callee_steps)
        _check_ids(steps)
        _check_versions(steps, set(self._all_versioned()))
        return steps

    def _callee_steps(self) -> Iterator[_Step]:
        for callee, calls in self._calls.items():
            if callee.events is None:
                continue
            if len(callee.events.batches) != len(calls):
                raise EventsClash(f"the events of {callee.label} do not match the calls that were made to it")
            for call, batch in zip(calls, callee.events.batches, strict=True):
                yield _Step(callee, batch, call.sent_at, call.answered_at)

    def _own_steps(self, writes: Iterable[Part]) -> Iterator[_Step]:
        """Split this process's writes, of which each stream has only one, wherever a call came between two appends."""
        call_times = sorted([*self._served_at, *(call.sent_at for calls in self._calls.values() for call in calls)])
        for write in writes:
            match write:
                case (Streams.append_events.number, stream, events):
                    for time, run in self._runs_of(stream, events, call_times).items():
                        yield _Step(None, [Streams.append_events.part(stream, run)], time, time)
                case (Streams.remember.number, stream, append_id, *_):
                    time = self._appended_at.get((stream, append_id), 0)
                    yield _Step(None, [write], time, time)
                case _:  # the initiator's change to a map or counter
                    yield _Step(None, [write], 0, 0)

    def _runs_of(
        self, stream: bytes, events: Sequence[EventFields], call_times: Sequence[int]
    ) -> dict[int, list[EventFields]]:
        """Return each run of `events` that no call has interrupted, under the time of its first append."""
        runs: dict[int, list[EventFields]] = {}
        run_at = 0
        for event in events:
            appended_at = self._appended_at.get((stream, id_of(event)), run_at)
            if not runs or bisect(call_times, appended_at) != bisect(call_times, run_at):
                run_at = appended_at
            runs.setdefault(run_at, []).append(event)
        return runs

    def _check_reads(self, callee_steps: Sequence[_Step]) -> None:
        """Check rule 1."""
        for step in callee_steps:
            for stream, _events in _appends_in(step.writes):
                if self._read_at.get(stream, 0) > step.ended_at:
                    raise EventsClash(
                        f"{_label(step.party)} has appended to {_describe(stream)}, and its caller has then read that "
                        f"stream without those events. {_UNSEEN}, so read the stream before the call, or let the "
                        "callee return what you need"
                    )
        for reader, step in itertools.product(self._callee_reads, callee_steps):
            if step.party is not reader.callee and step.ended_at < reader.sent_at:
                overlap = reader.fingerprints.describe_overlap(step.writes, reader.reads)
                if overlap:
                    raise EventsClash(
                        f"{reader.callee.label} has read {overlap}, without the events that {_label(step.party)} had "
                        f"appended in an earlier call. {_UNSEEN}, so do both steps in one call or in one "
                        "cluster.service. If the later call does not need the events, make it in "
                        "`with independent_calls():`, from coordlib.contrib.web"
                    )


def _check_versions(steps: Sequence[_Step], versioned: Collection[tuple[bytes, bytes]]) -> None:
    """Check rule 2."""
    writers: dict[bytes, dict[RemoteParticipant | None, None]] = {}  # an ordered set for each stream
    for step in steps:
        for stream, events in _appends_in(step.writes):
            parties = writers.setdefault(stream, {})
            parties[step.party] = None
            if len(parties) > 1 and any((stream, id_of(event)) in versioned for event in events):
                other = next(party for party in parties if party is not step.party)
                raise EventsClash(
                    f"{_label(step.party)} has appended to {_describe(stream)} with expected= or through an aggregate, "
                    f"but could not see the events that {_label(other)} has appended before. {_UNSEEN}, so make all "
                    "appends to that stream in one place"
                )


def _check_ids(steps: Sequence[_Step]) -> None:
    """Check rule 3. A party's own buffer has already dropped the appends that it has repeated."""
    first_users: dict[tuple[bytes, bytes], RemoteParticipant | None] = {}
    for step in steps:
        for number, stream, append_id, *_ in step.writes:
            if number == Streams.remember.number:
                first = first_users.setdefault((stream, append_id), step.party)
                if first is not step.party:
                    raise EventsClash(
                        f"{_label(first)} and {_label(step.party)} have both appended to {_describe(stream)} with the "
                        f"same id. {_UNSEEN}, so neither could recognise the repeat. Give each append its own id"
                    )


def _appends_in(writes: Iterable[Part]) -> list[tuple[bytes, Sequence[EventFields]]]:
    """Return the stream and the events of each of the `writes` that appends."""
    return [(write[1], write[2]) for write in writes if write[0] == Streams.append_events.number]


def _label(party: RemoteParticipant | None) -> str:
    return "the caller" if party is None else party.label


def _describe(stream: bytes) -> str:
    return f"stream {stream.decode(errors='backslashreplace')!r}"
