"""
A workload in which a consumer group processes the events that `event_streams.py` appends.

Workers join and leave the group, some of them lack the handler, and the handler sometimes fails. In half of the runs,
the group limits its attempts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final

from coordlib.api.consumers import consumer_groups as consumers
from coordlib.api.consumers import parked_events
from coordlib.api.consumers.group_state import ALL_PARTITIONS, WORKER_PREFIX, Claim, HeldEvent, HoldStatus, partition_of
from coordlib.api.consumers.group_worker import GroupWorker
from coordlib.api.consumers.handlers import Handlers
from coordlib.api.streams.events import Event
from coordlib.errors import ConditionFailed, RevisionCompacted
from coordlib.operations.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Task, Worker, WorkloadEnv

__all__ = ["Consumers"]

ROUNDS: Final = (1, 3, 8)
LAST_ROUNDS_MAX: Final = 1000


class _Handlers(Handlers):
    """An adapter that lets an event handler be a generator, so that it can wait in simulated time."""

    def __init__(self, worker: Worker, type: str, call: Callable[[Event], OpGen[None]]) -> None:
        super().__init__(worker.process, {type: id})
        self._call = call

    def call_gen(self, event: Event) -> OpGen[None]:
        return self._call(event)


class _ConsumerGroup(consumers._GroupBase):
    def __init__(
        self, worker: Worker, type: str, after: int, attempts: int | None, call: Callable[[Event], OpGen[None]]
    ) -> None:
        super().__init__(worker.process, "mails", {type: id}, after=after, attempts=attempts, retry_delay=0.001)
        self._spec = self._spec._replace(handlers=_Handlers(worker, type, call))


class _EvictedWorker(GroupWorker):
    """A worker that is removed from the group before its first acknowledgement, as if its session had expired."""

    _was_evicted = False

    def _work_gen(self, owned: list[str]) -> OpGen[None]:
        yield from super()._work_gen(owned)
        if owned and not self._was_evicted:
            self._was_evicted = True
            yield from self._group.keys.claims.write_gen({self._claims.name: None})


class Consumers:
    """
    Runs the workers of a consumer group, and checks that:

    * The events in a partition are handled in order, except for those that are parked or whose stream is held.
    * No event overtakes an earlier one of its stream, unless that was discarded or the group has given it up.
    * Only a current member of the group can claim a partition or update a claim.
    * A worker never takes a partition from another worker that is still in the group.
    * The group's position in a partition never moves backwards.
    * The group has processed every event by the end of the run.

    Args:
        type: The type of event that the group consumes.
        known: A function that returns (position, stream) for each such event seen so far. It omits streams that the
            workload may delete.
    """

    def __init__(self, env: WorkloadEnv, type: str, known: Callable[[], Iterable[tuple[int, str]]]) -> None:
        self._env = env
        self._type = type
        self._known = known
        # The group starts after this position. If it started after 0, it would not notice dropped events.
        self._after = 1
        self._workers = 0
        self._busy: dict[Worker, None] = {}
        self._last: GroupWorker | None = None
        self._skipped: list[int] = []
        self._failed: set[int] = set()
        self._handled: set[int] = set()  # including the discarded events
        self._overtaken: list[int] = []
        self._attempts: int | None = None
        self._first_worker: GroupWorker | None = None  # the latest that has the handler, until the type is recorded
        self._lacking: set[str] = set()  # the workers without the handler, which may hand partitions to others
        self._replays = 0

    def _group(self, worker: Worker, type: str | None = None) -> _ConsumerGroup:
        return _ConsumerGroup(
            worker, type or self._type, self._after, self._attempts, partial(self._handle_gen, worker)
        )

    def _worker(self, worker: Worker, *, may_lack_handler: bool) -> GroupWorker:
        self._workers += 1
        is_recorded = self._first_worker is not None and self._first_worker.is_announced
        lacks_handler = may_lack_handler and is_recorded and self._workers % 4 == 0
        group = self._group(worker, "Obsolete" if lacks_handler else None)
        kind = _EvictedWorker if self._workers % 3 == 1 else GroupWorker
        own = kind(group._spec, str(self._workers), group._warn)
        if lacks_handler:
            self._lacking.add(f"{WORKER_PREFIX}{self._workers}")
        if not is_recorded:
            self._first_worker = own
        return own

    def begin(self, worker: Worker, stream: RandomStream) -> None:
        """Run a consumer for a few rounds, or replay an event that was parked because its handler failed."""
        if not self._workers and not self._replays:
            self._attempts = stream.choice((2, None))
        if worker not in self._busy:
            self._busy[worker] = None
            is_replay = stream.random() < 0.2
            operation = self._replay_gen(worker) if is_replay else self._work_gen(worker, stream.choice(ROUNDS))
            self._env.begin(worker, "event_streams", "replay" if is_replay else "consume", operation, self._ended)

    def _ended(self, task: Task) -> None:
        del self._busy[task.worker]
        if isinstance(task.error, RevisionCompacted):
            self._after = max(self._after, task.error.oldest - 1)

    def _work_gen(self, worker: Worker, rounds: int) -> OpGen[None]:
        own = self._worker(worker, may_lack_handler=True)
        try:
            for _ in range(rounds):
                if not self._env.is_stopped:
                    yield from own.round_gen()
        except GeneratorExit:
            raise  # the process has exited
        except BaseException:
            yield from own.leave_gen()
            raise
        yield from own.leave_gen()

    def _replay_gen(self, worker: Worker) -> OpGen[None]:
        self._replays += 1
        unique = str(self._replays)
        group = _ConsumerGroup(worker, self._type, 0, self._attempts, partial(self._succeed_gen, worker))
        known = dict(self._known())  # a deleted event cannot be replayed
        for parked in [each for each in (yield from group._parked_gen()) if each.position in known][-1:]:
            with suppress(RevisionCompacted):
                if parked.position % 2:
                    yield from parked_events.retry_gen(group._keys, parked.position)
                yield from group._replay_gen(parked.position, unique)
                self._env.marks.hit("consumer_replayed")

    def _handle_gen(self, worker: Worker, event: Event) -> OpGen[None]:
        position = event.position
        self._record_skipped(worker, partition_of(event.stream), position - 1)
        if position % 17 == 0 or (position % 7 == 0 and position not in self._failed):
            self._failed.add(position)
            raise ValueError("the mail server is down")
        yield from self._succeed_gen(worker, event)

    def _succeed_gen(self, worker: Worker, event: Event) -> OpGen[None]:
        if self._env.contents.value(*self._group(worker)._keys.holds.place(str(event.position))) is not None:
            self._env.marks.hit("consumer_resumed_stream")
        if self._attempts is None:
            self._overtaken += [at for at, stream in self._unhandled(event.position - 1) if stream == event.stream]
        if event.position % 5 == 0 and not self._env.is_stopped:
            yield Pause(0.3)
        if event.position in self._handled:
            self._env.marks.hit("consumer_repeated")
        self._handled.add(event.position)

    def _record_skipped(self, worker: Worker, partition: str, up_to: int) -> None:
        """
        Record the events that the group has wrongly skipped in a partition, up to position `up_to`.

        An event was skipped if it was not handled, parked or held. The failure is reported at the end of the run,
        because the consumer would catch an exception raised here.
        """
        contents, keys = self._env.contents, self._group(worker)._keys
        unhandled = [(at, stream) for at, stream in self._unhandled(up_to) if partition_of(stream) == partition]
        stored = {at: contents.value(*keys.holds.place(str(at))) for at in range(up_to + 1) if unhandled}
        holds = [HeldEvent.of(str(at), value) for at, value in stored.items() if value is not None]
        for at, stream in unhandled:
            is_held = any(
                (hold.holds_stream and hold.stream == stream and hold.position < at)
                or (hold.position == at and hold.status is not HoldStatus.DONE)
                for hold in holds
            )
            if not is_held and contents.value(*keys.parked.place(str(at))) is None:
                self._skipped.append(at)

    def _unhandled(self, up_to: int) -> list[tuple[int, str]]:
        return [(at, stream) for at, stream in self._known() if self._after < at <= up_to and at not in self._handled]

    def finish_gen(self, worker: Worker, first: int, newest: int) -> OpGen[None]:
        """Run one worker until it has handled all remaining events, then run the final checks."""
        if not self._workers:
            return
        self._after = max(self._after, first - 1)
        group = self._group(worker)
        for _ in range(LAST_ROUNDS_MAX):
            if (yield from group._position_gen()) >= newest:
                break
            self._last = self._last or self._worker(worker, may_lack_handler=False)
            yield from self._last.round_gen()
            yield from self._discard_hopeless_gen(group)
        else:
            self._env.fail("consumers", f"the group does not reach position {newest}")
        if self._last:
            yield from self._last.leave_gen()
        for partition in ALL_PARTITIONS:
            self._record_skipped(worker, partition, newest)
            self._check_claims(group, partition)
        if self._overtaken:
            self._env.fail("consumers", f"later events of their streams overtook {sorted(set(self._overtaken))}")
        if self._skipped:
            self._env.fail("consumers", f"the group skipped the events at {sorted(set(self._skipped))}")

    def _discard_hopeless_gen(self, group: _ConsumerGroup) -> OpGen[None]:
        """Discard the held events that always fail or have been dropped, as an operator would."""
        for hold in (yield from group._keys.holds_gen()):
            always_fails = hold.error and hold.position % 17 == 0 and self._attempts is None
            if always_fails or hold.status is HoldStatus.LOST:
                self._handled.add(hold.position)
                with suppress(ConditionFailed):  # a process that has died is still its runner
                    yield from group._discard_gen(hold.position)

    def _check_claims(self, group: _ConsumerGroup, partition: str) -> None:
        env, contents, place = self._env, self._env.contents, group._keys.claims.place
        for (_, old), (revision, new) in pairwise(contents.changes_of(place(partition))):
            before, after = Claim.of(old), Claim.of(new)
            present = {
                owner
                for owner in (before.owner, after.owner)
                if contents.first_revision({place(owner): None}, revision) != revision
            }
            may_hand_over = before.owner.partition(".")[0] in self._lacking
            is_by_owner = before.owner in present and (after.owner in (before.owner, "") or may_hand_over)
            is_takeover = present == {after.owner}
            if after.position < before.position or not (is_by_owner or is_takeover):
                env.fail("consumers", f"entry {revision} changes {before} to {after}; present: {sorted(present)}")
            if not after.owner:
                env.marks.hit("consumer_gave_up_partition")
