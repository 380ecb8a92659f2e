"""
The `Service` base class, and the code that all services use to run, record and check operations.

A *worker* is the application in one process. A *task* tracks one of its operations until the operation finishes or the
process exits.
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
from coordlib.testing.simulation.client_process import ClientProcess, RunningOperation
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World
from tests.simulation.campaign.workloads.load import Load
from tests.simulation.checks.map_model import MapModel
from tests.simulation.checks.marks import Marks
from tests.support.linearizability.history import HistoryWriter

__all__ = ["Outcome", "Service", "Task", "Worker", "WorkloadEnv", "Write"]


class Outcome:
    """What a caller can conclude about whether its operation took effect."""

    OPEN: Final = "open"
    DONE: Final = "done"
    REFUSED: Final = "refused"  # a definite error: the operation has had no effect and never will
    UNKNOWN: Final = "unknown"


class Write:
    """An attempt to write a value. Each value is unique."""

    def __init__(self, key: str, who: str) -> None:
        self.key = key
        self.who = who
        self.outcome = Outcome.OPEN
        self.is_seen = False
        self.revision = 0  # 0 if unknown


class Worker:
    """The simulated application that runs in one client process."""

    def __init__(self, env: WorkloadEnv, process: ClientProcess, start_number: int) -> None:
        self.process = process
        self.name = process.host
        self.arrivals = env.world.choices.stream(f"workload:{process.name}:arrivals")
        self.credit = 0.0
        self.next_ms = float(env.world.now)
        self.outstanding = 0
        self.is_ended = False
        self.tasks: dict[Task, None] = {}
        self._start_number = start_number
        self._names = 0
        self._idle: list[str] = []
        self._streams: dict[str, RandomStream] = {}

    def stream(self, env: WorkloadEnv, service: str) -> RandomStream:
        stream = self._streams.get(service)
        if stream is None:
            stream = self._streams[service] = env.world.choices.stream(f"workload:{self.name}:{service}")
        return stream

    def take_client(self) -> str:
        """
        Reserve a client name under which to record an operation in the history.

        Each name stands for one thread of this application, so concurrent operations need different names.
        """
        if self._idle:
            return self._idle.pop()
        self._names += 1
        return f"{self.name}.{self._start_number}/{self._names}"

    def return_client(self, client: str) -> None:
        self._idle.append(client)


class Task:
    """
    One API operation, or a short sequence of operations with a single outcome.

    When the task has finished, `outcome` says whether it took effect, and `result` or `error` has the details.
    """

    def __init__(self, env: WorkloadEnv, worker: Worker, service: str, what: str, client: str, cost: int = 1) -> None:
        self.env = env
        self.worker = worker
        self.service = service
        self.what = what
        self.client = client
        self.cost = cost
        self.began_ns = env.time_ns()
        self.operation: RunningOperation | None = None
        self.outcome = Outcome.OPEN
        self.result: Any = None
        self.error: BaseException | None = None
        self.ended: Callable[[Task], None] | None = None
        self.token = -1  # identifies the task's entry in the history, if it has one
        self.steps = 0
        self.detached: list[Request] = []  # requests that continue in the background

    @property
    def began_ms(self) -> int:
        return self.began_ns // 1_000_000

    def __str__(self) -> str:
        began = f"begun at {self.began_ms} ms"
        return f"{self.service} {self.what} by {self.client} ({began}, {self.outcome} {self.error or self.result!r})"

    def record_steps(self, generator: OpGen[Any]) -> OpGen[Any]:
        """Run `generator`, counting its steps and recording its background requests."""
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
        """Run the operation until it next yields, and record any background requests that it submits on the way."""
        submitted = self.worker.process._submitted
        count = len(submitted)
        try:
            return resume(value)
        finally:
            self.detached += [request for request in list(submitted)[count:] if request.is_detached]

    # -- the history -------------------------------------------------------------------------------------------------

    def record(self, op: str, key: str, input: Any) -> None:
        """Record the start of the operation in the history."""
        self.token = self.env.history.invoke(self.client, op, key, input, self.began_ns)

    def record_as(self, op: str, key: str, input: Any, output: Any) -> None:
        """Record a finished operation in the history."""
        self.record(op, key, input)
        self.record_result(output)

    def record_result(self, output: Any) -> None:
        self.env.history.ok(self.token, output, self.env.time_ns())

    def record_failure(self) -> None:
        self.env.history.fail(self.token, self.env.time_ns())

    # -- completion ----------------------------------------------------------------------------------------------------

    def _done(self) -> None:
        if self.operation is not None:  # otherwise it finished synchronously, which `start` handles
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
            self.env.task_ended(self)

    def cancel(self) -> None:
        """Cancel the operation, if its process is running."""
        process, operation = self.worker.process, self.operation
        if self.outcome is Outcome.OPEN and operation is not None and process.is_up and not process.is_paused:
            self.env.marks.hit("cancelled_operation")
            operation.cancel()


class WorkloadEnv:
    """The environment that all services share: the world, the history, the running tasks and the written values."""

    def __init__(self, world: World, load: Load, *, history: HistoryWriter, marks: Marks) -> None:
        self.world = world
        self.load = load
        self.history = history
        self.marks = marks
        # Grants and lease reads are only reliable if the clock drift is bounded.
        self.are_clocks_bounded = world.are_clocks_bounded
        self.are_reads_current = self.are_clocks_bounded or not world.reads_by_lease
        self.workers: dict[ClientProcess, Worker] = {}
        self.writes: dict[int, Write] = {}
        self.is_stopped = False
        self.completed_operations = 0
        self.open_tasks = 0
        self._last_value = 0
        self._time_ns = -1

    # -- helpers -------------------------------------------------------------------------------------------------------

    def time_ns(self) -> int:
        """Return the simulated time in nanoseconds, adjusted so that it increases with every call."""
        self._time_ns = max(self._time_ns + 1, self.world.now * 1_000_000)
        return self._time_ns

    def fail(self, check: str, message: str) -> NoReturn:
        raise Violation(check, f"{message} [at {self.world.now} ms]")

    @property
    def contents(self) -> MapModel:
        """The reference model of the cluster's maps."""
        contents: MapModel = self.world.observer.decisions.contents
        return contents

    @property
    def revision_min(self) -> int:
        """The lowest revision that a linearizable read may return now."""
        return self.contents.revision if self.are_reads_current else 0

    def map(self, name: str, worker: Worker, stream: RandomStream | None = None) -> _MapBase:
        """
        Return the map `name` for `worker` to use.

        If a random `stream` is given, the map sometimes gets a very short request timeout.
        """
        node: Node = worker.process
        share = self.load.share_short_timeouts
        if stream is not None and share and stream.random() < share:
            node = ImpatientNode(node.clock, stream.choice((20, 100, 400)), node.cluster_uuid)
        return _MapBase(node, name)

    # -- values ------------------------------------------------------------------------------------------------------

    def new_value(self, key: str, who: str) -> int:
        """Return a unique value to write to `key`, and register it in `writes`."""
        self._last_value += 1
        self.writes[self._last_value] = Write(key, who)
        return self._last_value

    def check_read(self, value: Any, key: str, who: object) -> Write:
        """
        Check a value that was read.

        Raises:
            Violation: The value was never written to this key, or its writer got a definite error.
        """
        write = self.writes.get(value) if type(value) is int else None
        if write is None:
            self.fail("values", f"{who} read {value!r} from {key}, but it was never written")
        if write.key != key:
            self.fail("values", f"{who} read {value} from {key}, but {write.who} wrote it to {write.key}")
        if write.outcome is Outcome.REFUSED:
            self.fail(
                "definite errors", f"{who} read {value} from {key}, but {write.who} got a definite error for its write"
            )
        if not write.is_seen:
            write.is_seen = True
            if write.outcome is Outcome.UNKNOWN:
                self.marks.hit("unknown_outcome_later_seen")
        return write

    def record_write(self, value: int, outcome: str, who: object) -> Write:
        """
        Record the outcome of a write.

        Raises:
            Violation: The write has definitely failed, but its value was read.
        """
        write = self.writes[value]
        write.outcome = outcome
        if outcome is Outcome.REFUSED and write.is_seen:
            self.fail(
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
        Start an operation in a worker, and return its task.

        Args:
            generator: The operation, or a function that takes the task and returns the operation. Pass a function if
                the task should count the operation's steps and record its background requests.
            ended: Called once, when the operation finishes or the process exits.
            record: The (operation, key, input) to record in the history.
            client: The client name to use in the history. By default, a name is reserved automatically. If you pass a
                name from `Worker.take_client`, release it afterwards with `Worker.return_client`.
            cost: The number of API operations that the task counts as.
        """
        is_counted = not client
        task = Task(self, worker, service, what, client or worker.take_client(), cost)

        def finished(task: Task) -> None:
            worker.outstanding -= is_counted
            if is_counted and task.outcome is not Outcome.UNKNOWN:
                worker.return_client(task.client)
            ended(task)

        task.ended = finished
        if record is not None:
            task.record(*record)
        worker.outstanding += is_counted
        worker.credit -= cost
        worker.tasks[task] = None
        self.open_tasks += 1
        task.start(task.record_steps(generator(task)) if callable(generator) else generator)
        self._maybe_cancel(task)
        return task

    def _maybe_cancel(self, task: Task) -> None:
        share = self.load.share_cancelled
        if share and not self.is_stopped:
            stream = task.worker.stream(self, "cancel")
            if stream.random() < share:
                self.world.after(stream.choice((0, 1, 5, 30, 300, 2000)), task.cancel)

    def task_ended(self, task: Task) -> None:
        """Derive the outcome of a finished task from its error, and complete the task."""
        error = task.error
        if error is None:
            outcome = Outcome.DONE
        elif isinstance(error, DefiniteError | ClusterClosed):
            outcome = Outcome.REFUSED
        elif isinstance(error, IndeterminateError | FatalError | CancelledError):
            # A fatal error describes why the node stopped, and says nothing about the operation.
            outcome = Outcome.UNKNOWN
            if isinstance(error, LeadershipLost) and "session ended" in error.message:
                self.marks.hit("session_expired_with_retry")
        else:
            self.fail("outcomes", f"{task} ended with an error that does not indicate its outcome")
        if error is not None:
            self.marks.hit(f"error_{getattr(error, 'code', 'cancelled')}")
            limit = getattr(error, "details", {}).get("limit")
            if limit:
                self.marks.hit(f"limit_{limit}")
        self._end(task, outcome)

    def worker_ended(self, worker: Worker) -> None:
        """Handle the exit of a worker's process by giving each unfinished task the outcome `UNKNOWN`."""
        worker.is_ended = True
        for task in list(worker.tasks):
            self._end(task, Outcome.UNKNOWN)

    def _end(self, task: Task, outcome: str) -> None:
        task.outcome = outcome
        del task.worker.tasks[task]
        self.open_tasks -= 1
        if outcome is not Outcome.UNKNOWN:
            self.completed_operations += task.cost
        assert task.ended is not None
        task.ended(task)


class Service:
    """
    The base class for a part of the workload that exercises one feature and checks its guarantees.

    Attributes:
        name: The service's key in `Load.weights`. The service's random numbers depend on this name, so after a
            rename the same seed produces a different run.
        weight: The default frequency of the service's operations, relative to other services.
    """

    name: str
    weight: float

    def __init__(self, env: WorkloadEnv) -> None:
        self.env = env

    def begin(self, worker: Worker) -> None:
        """Start a random operation of this service in `worker`."""
        raise NotImplementedError

    def check(self) -> None:
        """Check the guarantees that must hold at all times. This is called often, so it must be fast."""

    def member_started(self, member: MemberProcess) -> None:
        """Handle the start of a member process."""

    def member_ended(self, member: MemberProcess) -> None:
        """Handle the exit of a member process."""

    def worker_started(self, worker: Worker) -> None:
        """Handle the start of an application in a process."""

    def worker_ended(self, worker: Worker) -> None:
        """Handle the exit of an application, after its tasks have been completed."""

    @property
    def is_quiet(self) -> bool:
        """Whether the service has finished its background work. Running tasks are tracked separately."""
        return True

    def describe(self) -> str:
        """Describe the unfinished work, for use in a failure message."""
        return f"{self.name} has unfinished work"

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        """Read the service's final data through `worker`. Any reads added to the history are attributed to `client`."""
        yield from ()

    def judge(self) -> None:
        """Check the final data, and raise `Violation` if it contradicts a guarantee."""
