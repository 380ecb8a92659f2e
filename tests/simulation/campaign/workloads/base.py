"""Shared parts of all services: running and recording operations, and knowledge about values.

A *worker* is the application in one process. A *task* is one of its operations, until its outcome is known or the
process has ended. The promises of a single service do not belong here.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable, Generator
from typing import Any, Final, NoReturn

from coordlib.api.base import Node
from coordlib.api.maps.base import _MapBase
from coordlib.errors import ClusterClosed, DefiniteError, FatalError, IndeterminateError, LeadershipLost
from coordlib.operations.request import OpGen, Request
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.processes import ClientProcess, ImpatientNode, MemberProcess, RunningOperation
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World
from tests.simulation.campaign.workloads.load import Load
from tests.simulation.checks.map_model import Contents
from tests.simulation.checks.marks import Marks
from tests.support.linearizability.history import HistoryWriter

__all__ = ["Outcome", "Service", "Site", "Task", "Worker", "Write"]


class Outcome:
    """The conclusion that a caller may draw from the end of its operation."""

    OPEN: Final = "open"
    DONE: Final = "done"
    REFUSED: Final = "refused"  # a definite error: it has not happened and will not
    UNKNOWN: Final = "unknown"


class Write:
    """An attempt to write a value. Each value is unique."""

    def __init__(self, key: str, who: str) -> None:
        self.key = key
        self.who = who
        self.outcome = Outcome.OPEN
        self.is_seen = False
        self.revision = 0  # 0: unknown


class Worker:
    """The application in one process."""

    def __init__(self, site: Site, process: ClientProcess, start_number: int) -> None:
        self.process = process
        self.name = process.host
        self.arrivals = site.world.choices.stream(f"workload:{process.name}:arrivals")
        self.credit = 0.0
        self.next_ms = float(site.world.now)
        self.outstanding = 0
        self.is_ended = False
        self.tasks: dict[Task, None] = {}
        self._start_number = start_number
        self._names = 0
        self._idle: list[str] = []
        self._streams: dict[str, RandomStream] = {}

    def stream(self, site: Site, service: str) -> RandomStream:
        stream = self._streams.get(service)
        if stream is None:
            stream = self._streams[service] = site.world.choices.stream(f"workload:{self.name}:{service}")
        return stream

    def take_client(self) -> str:
        """Return the name of an idle thread of this application."""
        if self._idle:
            return self._idle.pop()
        self._names += 1
        return f"{self.name}.{self._start_number}/{self._names}"

    def give_client(self, client: str) -> None:
        self._idle.append(client)


class Task:
    """
    One API operation, or a few in a row with a common outcome.

    At the end, `outcome` has the conclusion, and `result` or `error` the details.
    """

    def __init__(self, site: Site, worker: Worker, service: str, what: str, client: str, cost: int = 1) -> None:
        self.site = site
        self.worker = worker
        self.service = service
        self.what = what
        self.client = client
        self.cost = cost
        self.began_ns = site.time_ns()
        self.operation: RunningOperation | None = None
        self.outcome = Outcome.OPEN
        self.result: Any = None
        self.error: BaseException | None = None
        self.ended: Callable[[Task], None] | None = None
        self.token = -1  # of its entry in the history
        self.steps = 0
        self.detached: list[Request] = []  # requests that continue in the background

    def __str__(self) -> str:
        began = f"begun at {self.began_ns // 1_000_000} ms"
        return f"{self.service} {self.what} by {self.client} ({began}, {self.outcome} {self.error or self.result!r})"

    def watched(self, generator: OpGen[Any]) -> OpGen[Any]:
        """Run the same operation, and record its steps."""
        try:
            step = self._resume(generator.send, None)
            while True:
                self.steps += 1
                if isinstance(step, Request) and step.is_detached:
                    self.detached.append(step)
                try:
                    reply = yield step
                except GeneratorExit:
                    generator.close()
                    raise
                except BaseException as error:
                    step = self._resume(generator.throw, error)
                else:
                    step = self._resume(generator.send, reply)
        except StopIteration as stop:
            return stop.value

    def _resume(self, resume: Callable[[Any], Any], value: Any) -> Any:
        """Run the operation up to its next step, and record the requests that it submits without yielding them."""
        submitted = self.worker.process._submitted
        count = len(submitted)
        try:
            return resume(value)
        finally:
            self.detached += [request for request in list(submitted)[count:] if request.is_detached]

    # -- the history -------------------------------------------------------------------------------------------------

    def record(self, op: str, key: str, input: Any) -> None:
        """Record the start of the operation in the history."""
        self.token = self.site.history.invoke(self.client, op, key, input, self.began_ns)

    def record_as(self, op: str, key: str, input: Any, output: Any) -> None:
        """Record a finished operation in the history."""
        self.record(op, key, input)
        self.answered(output)

    def answered(self, output: Any) -> None:
        self.site.history.ok(self.token, output, self.site.time_ns())

    def refused(self) -> None:
        self.site.history.fail(self.token, self.site.time_ns())

    # -- the end -----------------------------------------------------------------------------------------------------

    def _done(self) -> None:
        if self.operation is not None:  # otherwise it ended before `start_operation` returned
            self.finish()

    def start(self, generator: Generator[Any, bytes, Any]) -> None:
        operation = self.worker.process.start_operation(generator, self._done)
        self.operation = operation
        if operation.is_done:
            self.finish()

    def finish(self) -> None:
        operation = self.operation
        assert operation is not None
        if self.outcome is Outcome.OPEN:
            self.result, self.error = operation.result, operation.error
            self.site.task_ended(self)

    def cancel(self) -> None:
        """Cancel the operation, if its process is running."""
        process, operation = self.worker.process, self.operation
        if self.outcome is Outcome.OPEN and operation is not None and process.is_up and not process.is_paused:
            self.site.marks.hit("cancelled_operation")
            operation.cancel()


class Site:
    """The workload as its services see it."""

    def __init__(self, world: World, load: Load, *, history: HistoryWriter, marks: Marks) -> None:
        self.world = world
        self.load = load
        self.history = history
        self.marks = marks
        # With bounded clocks, grants and lease reads are reliable.
        self.are_clocks_bounded = world.are_clocks_bounded
        self.are_reads_current = self.are_clocks_bounded or not world.reads_by_lease
        self.workers: dict[ClientProcess, Worker] = {}
        self.writes: dict[int, Write] = {}
        self.is_stopped = False
        self.known = 0
        self.open_tasks = 0
        self._last_value = 0
        self._time_ns = -1

    # -- facts -------------------------------------------------------------------------------------------------------

    def time_ns(self) -> int:
        """Return the current time. Later calls return greater numbers, also within a millisecond."""
        self._time_ns = max(self._time_ns + 1, self.world.now * 1_000_000)
        return self._time_ns

    def broken(self, check: str, message: str) -> NoReturn:
        raise Violation(check, f"{message} [at {self.world.now} ms]")

    @property
    def contents(self) -> Contents:
        """The model of the maps."""
        contents: Contents = self.world.observer.decisions.contents
        return contents

    @property
    def revision_min(self) -> int:
        """The lowest revision that a linearizable read may return now."""
        return self.contents.revision if self.are_reads_current else 0

    def map(self, name: str, worker: Worker, stream: RandomStream | None = None) -> _MapBase:
        """Return a handle of a map. With a stream, it sometimes has a short timeout."""
        node: Node = worker.process
        share = self.load.share_short_timeouts
        if stream is not None and share and stream.random() < share:
            node = ImpatientNode(node.clock, stream.choice((20, 100, 400)), node.cluster_uuid)
        return _MapBase(node, name)

    # -- values ------------------------------------------------------------------------------------------------------

    def new_value(self, key: str, who: str) -> int:
        """Return a new unique value. `writes` has a `Write` for it."""
        self._last_value += 1
        self.writes[self._last_value] = Write(key, who)
        return self._last_value

    def saw(self, value: Any, key: str, who: object) -> Write:
        """
        Check a value that was read.

        Raises:
            Violation: Nobody wrote it to this key, or its writer got a definite error.
        """
        write = self.writes.get(value) if type(value) is int else None
        if write is None:
            self.broken("values", f"{who} read {value!r} from {key}, but nobody wrote it")
        if write.key != key:
            self.broken("values", f"{who} read {value} from {key}, but {write.who} wrote it to {write.key}")
        if write.outcome is Outcome.REFUSED:
            self.broken(
                "definite errors", f"{who} read {value} from {key}, but {write.who} got a definite error for its write"
            )
        if not write.is_seen:
            write.is_seen = True
            if write.outcome is Outcome.UNKNOWN:
                self.marks.hit("unknown_outcome_later_seen")
        return write

    def wrote(self, value: int, outcome: str, who: object) -> Write:
        """
        Record the outcome of a write.

        Raises:
            Violation: The write has definitely failed, but its value was read.
        """
        write = self.writes[value]
        write.outcome = outcome
        if outcome is Outcome.REFUSED and write.is_seen:
            self.broken(
                "definite errors",
                f"{value} was read from {write.key}, but then {write.who} got a definite error for its write: {who}",
            )
        return write

    # -- tasks -------------------------------------------------------------------------------------------------------

    def begin(
        self,
        worker: Worker,
        service: str,
        what: str,
        generator: OpGen[Any] | Callable[[Task], OpGen[Any]],
        ended: Callable[[Task], None],
        *,
        record: tuple[str, str, Any] | None = None,
        client: str = "",
        cost: int = 1,
    ) -> Task:
        """
        Begin an operation.

        Args:
            generator: The operation, or a function that creates it from its task. In this case its steps are recorded.
            ended: Called once, when the outcome is known or the process has ended.
            record: Operation, key and input for the start in the history.
            client: The thread for the operation, if the caller has already taken one. The caller keeps it.
            cost: The number of API operations in it.
        """
        is_counted = not client
        task = Task(self, worker, service, what, client or worker.take_client(), cost)

        def finished(task: Task) -> None:
            worker.outstanding -= is_counted
            if is_counted and task.outcome is not Outcome.UNKNOWN:
                worker.give_client(task.client)
            ended(task)

        task.ended = finished
        if record is not None:
            task.record(*record)
        worker.outstanding += is_counted
        worker.credit -= cost
        worker.tasks[task] = None
        self.open_tasks += 1
        task.start(task.watched(generator(task)) if callable(generator) else generator)
        self._cancel_some(task)
        return task

    def _cancel_some(self, task: Task) -> None:
        share = self.load.share_cancelled
        if share and not self.is_stopped:
            stream = task.worker.stream(self, "cancel")
            if stream.random() < share:
                self.world.after(stream.choice((0, 1, 5, 30, 300, 2000)), task.cancel)

    def task_ended(self, task: Task) -> None:
        """Handle the end of a task's operation."""
        error = task.error
        if error is None:
            outcome = Outcome.DONE
        elif isinstance(error, DefiniteError | ClusterClosed):
            outcome = Outcome.REFUSED
        elif isinstance(error, IndeterminateError | FatalError | CancelledError):
            # A node that stops reports its own error, not that of the operation.
            outcome = Outcome.UNKNOWN
            if isinstance(error, LeadershipLost) and "session ended" in error.message:
                self.marks.hit("session_expired_with_retry")
        else:
            self.broken("outcomes", f"{task} ended with an error that does not tell its outcome")
        if error is not None:
            self.marks.hit(f"error_{getattr(error, 'code', 'cancelled')}")
            limit = getattr(error, "details", {}).get("limit")
            if limit:
                self.marks.hit(f"limit_{limit}")
        self._end(task, outcome)

    def worker_ended(self, worker: Worker) -> None:
        """Handle the end of a process. The outcome of its unfinished tasks stays unknown."""
        worker.is_ended = True
        for task in list(worker.tasks):
            self._end(task, Outcome.UNKNOWN)

    def _end(self, task: Task, outcome: str) -> None:
        task.outcome = outcome
        del task.worker.tasks[task]
        self.open_tasks -= 1
        if outcome is not Outcome.UNKNOWN:
            self.known += task.cost
        assert task.ended is not None
        task.ended(task)


class Service:
    """
    The use of one kind of object by applications, and the checks of its promises.

    `name` is the key of its weight, and `weight` its usual frequency.
    """

    name: str
    weight: float

    def __init__(self, site: Site) -> None:
        self.site = site

    def begin(self, worker: Worker) -> None:
        """Begin an operation of this service in a process."""
        raise NotImplementedError

    def check(self) -> None:
        """Check promises after an event. Must be fast."""

    def member_started(self, member: MemberProcess) -> None:
        """A member has started."""

    def member_ended(self, member: MemberProcess) -> None:
        """A member has ended."""

    def worker_started(self, worker: Worker) -> None:
        """Handle the start of an application in a process."""

    def worker_ended(self, worker: Worker) -> None:
        """Handle the end of a process. Its tasks have already ended."""

    @property
    def is_quiet(self) -> bool:
        """Whether nothing more happens without `begin`, apart from running tasks."""
        return True

    def describe(self) -> str:
        """Return the unfinished work as text."""
        return f"{self.name} are not finished"

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        """An operation that reads the final data in this process, as the thread `client`."""
        yield from ()

    def judge(self) -> None:
        """
        Compare the final data with the promises.

        Raises:
            Violation: They differ.
        """
