"""Run application code in a simulated cluster: the normal handles, with faults, in virtual time, from one seed.

An application is a function with a started `Cluster` (`def`) or `AsyncCluster` (`async def`) as its argument. It runs in
a client process of the simulated world, uses that process's clock, and ends with it. Only the layers below the handles are
simulated: `coordlib.api` is the production code.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Final, Self

from coordlib.api.cluster.async_cluster import AsyncCluster
from coordlib.api.cluster.cluster import Cluster
from coordlib.api.cluster.node import ClusterNode
from coordlib.config import ClientSettings, Timing
from coordlib.errors import ClusterClosed, ConfigError, CoordError, UsageError
from coordlib.node.client.copies import CopiedMaps
from coordlib.node.common.calls import CallHandler
from coordlib.node.common.effects import InboundCall
from coordlib.ops.request import Request, SessionListener, SessionView, wake_all
from coordlib.testing.simulation.choices import Choices
from coordlib.testing.simulation.fault_kinds import FAULT_KINDS, draw_faults
from coordlib.testing.simulation.faults import FaultInjector
from coordlib.testing.simulation.loop import SimulatedEventLoop
from coordlib.testing.simulation.processes import ClientProcess, Process
from coordlib.testing.simulation.standard import Standard
from coordlib.testing.simulation.surroundings import ClockProfile, DiskProfile, NetworkProfile
from coordlib.testing.simulation.threads import Stalled, ThreadScheduler
from coordlib.testing.simulation.world import World
from coordlib.wire.keys import Claims, generate_secret

__all__ = ["Application", "SimulatedDriver", "Simulation", "SimulationFailed", "Summary", "simulate"]

log = logging.getLogger("coordlib")
POLL_SECONDS: Final = 0.005
BEGIN_MS: Final = 3000  # time without faults, in which the cluster forms
RESTART_MS: Final = 1000
RESTART_MS_MAX: Final = 4000


def _reject(record: logging.LogRecord) -> bool:
    return False


def _kinds(faults: str | Iterable[str]) -> list[str]:
    if isinstance(faults, str):
        if faults not in ("none", "all"):
            raise ConfigError(f"faults must be 'none', 'all' or a list of kinds; got {faults!r}")
        return list(FAULT_KINDS) if faults == "all" else []
    wanted = set(faults)
    unknown = sorted(wanted - set(FAULT_KINDS))
    if unknown:
        raise ConfigError(f"unknown fault {unknown[0]!r}; the kinds are {', '.join(FAULT_KINDS)}")
    return [kind for kind in FAULT_KINDS if kind in wanted]


def _status(process: Process) -> dict[str, Any]:
    return {**process.kernel.status(process.clock()), "wire": dict(process._links.counters)}


class SimulationFailed(AssertionError):
    """An application or the simulation failed. The message has the seed and the time."""


class Application:
    """The code of an application in one simulated process, across its restarts."""

    def __init__(
        self,
        simulation: Simulation,
        name: str,
        main: Callable[..., Any],
        arguments: tuple[Any, ...],
        restart_on: tuple[type[BaseException], ...],
    ) -> None:
        self.name = name
        self.starts = 0  # number of starts of the code
        self.is_done = False  # whether the code has returned
        self.result: Any = None
        self._simulation = simulation
        self._main = main
        self._arguments = arguments
        self._restart_on = restart_on
        self._current_run: _Run | None = None

    def __repr__(self) -> str:
        return f"<Application {self.name}, {'done' if self.is_done else f'started {self.starts} times'}>"

    def _begin(self, process: ClientProcess) -> None:
        self._current_run = run = _Run(self._simulation, self, process)
        process.guest = run
        self._simulation._scheduler.spawn(run, run.main)


class SimulatedDriver:
    """A simulated process, as the threads and the handle of its application use it."""

    def __init__(self, scheduler: ThreadScheduler, process: ClientProcess) -> None:
        self.name = process.host
        self.start_error: CoordError | None = None
        self.fatal: CoordError | None = None
        self.replica = process.replica
        self.read_only_claims: Claims | None = None
        self._scheduler = scheduler
        self._process = process
        self.has_left = False  # the code has closed the node, and continues without it
        self._is_ending = False

    # -- for its threads

    @property
    def is_running(self) -> bool:
        return self._process.is_up or self.has_left

    @property
    def is_paused(self) -> bool:
        return self._process.is_paused

    def clock(self) -> int:
        return self._process.clock()

    def wall_clock(self) -> int:
        return self._process.wall_clock()

    def world_time(self, clock_ms: int) -> int:
        return self._process._world_time(clock_ms)

    def thread_failed(self, error: BaseException) -> BaseException | None:
        return error

    # -- for its process

    @contextmanager
    def visited(self) -> Iterator[None]:
        scheduler = self._scheduler
        before, scheduler.callback_host = scheduler.callback_host, self
        try:
            yield
        finally:
            scheduler.callback_host = before

    def resumed(self) -> None:
        self._scheduler.unpark(self)

    # -- for its handle; see `coordlib.api.core.base.NodeDriver`

    def begin(self) -> None:
        pass  # its process runs already

    def start(self) -> None:
        # Wait without a limit: an application test does not check how fast a cluster forms.
        while not self._process.kernel.has_usable_leader:
            self._scheduler.wait(POLL_SECONDS)

    def stop(self, timeout_seconds: float) -> None:
        if self._is_ending or not self._process.is_up or self._scheduler.thread() is None:
            return
        self._is_ending = True
        process, kernel = self._process, self._process.kernel
        now = process.clock()
        kernel.begin_close(now, now + max(0, round(timeout_seconds * 1000)))
        process.wake()
        while process.is_up and not kernel.has_left(process.clock()):
            self._scheduler.wait(POLL_SECONDS)
            process.wake()
        self.has_left = True
        process._deliver(kernel.fail(ClusterClosed("the node is closed")))
        process.end()
        for member in self._members():  # it stops with its last handle
            member.leave()
            while member.is_up:
                self._scheduler.wait(POLL_SECONDS)
                member.wake()

    def _members(self) -> list[Process]:
        """The member of this host, if one runs."""
        process = self._process
        return [
            other for other in process.world.on_host(process.host) if other is not process and other.is_up
        ]

    def add_listener(self, listener: SessionListener) -> None:
        self._process.add_listener(listener)

    @property
    def view(self) -> SessionView:
        return self._process.view

    def submit(self, request: Request) -> None:
        if self._process.is_up:
            self._process.submit(request)
            return
        request.error = ClusterClosed("the node has stopped; the request was not sent")
        wake_all([request])

    def set_call_handler(self, handler: CallHandler | None) -> None:
        self._process.set_call_handler(handler)

    def answer(self, inbound: InboundCall, status: int, body: bytes) -> None:
        self._process.answer(inbound, status, body)

    @property
    def cluster_uuid(self) -> bytes:
        return self._process.kernel.cluster_uuid

    @property
    def shard_count(self) -> int:
        return self._process.shard_count

    @property
    def maps(self) -> CopiedMaps:
        return self._process.maps

    @property
    def fresh_ms(self) -> int | None:
        return self._process.fresh_ms

    def stats(self) -> dict[str, Any]:
        own = _status(self._process)
        if self._process.host == self._process.name:
            return own
        return {**next(map(_status, self._members()), {}), "client": own}

    def make_node(self, **more: Any) -> ClusterNode:
        return ClusterNode(
            lambda _: self,
            self._process.timing,
            clock=self.clock,
            journal_directory=None,
            closes_at_exit=False,  # `atexit` would keep the whole world in memory
            **more,
        )


class _Run(SimulatedDriver):
    """One run of an application, from the start to the end of its process."""

    def __init__(self, simulation: Simulation, application: Application, process: ClientProcess) -> None:
        super().__init__(simulation._scheduler, process)
        self._simulation = simulation
        self._application = application

    def thread_failed(self, error: BaseException) -> BaseException | None:
        if isinstance(error, self._application._restart_on):
            # Like a supervisor: end this process, and start a new one.
            self._simulation._restart_soon(self._process)
            return None
        failure = self._simulation._failure(f"{type(error).__name__} in {self.name}: {error}")
        failure.__cause__ = error
        return failure

    def main(self) -> None:
        application = self._application
        application.starts += 1
        # Exported transactions need the cluster's secret. Nothing connects to the endpoint.
        settings = ClientSettings(
            cluster="simulated",
            endpoints=("memory://simulated",),
            secrets=(generate_secret(bytes),),
            transport="simulated",
        )
        node = self.make_node(observer_settings=settings)
        if inspect.iscoroutinefunction(application._main):
            loop = SimulatedEventLoop(self._scheduler)
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                result = runner.run(self._run_async(AsyncCluster._of(node)))
            forgotten = loop.forgotten_error()
            if forgotten is not None:
                raise forgotten
        else:
            cluster = Cluster._of(node)
            cluster.start()
            result = application._main(cluster, *application._arguments)
        application.result, application.is_done = result, True

    async def _run_async(self, cluster: AsyncCluster) -> Any:
        await cluster.start()
        return await self._application._main(cluster, *self._application._arguments)


class Simulation:
    """
    A cluster of simulated members with applications, in virtual time. Use it as a context manager.

    The seed decides everything that depends on chance. The same seed, code and Python version give the same run,
    down to the order of threads and tasks. Time passes only inside `run` and `run_until`, and only one thread runs
    at a time. The members are n1, n2, ...

    Inside the `with` block, the clocks, sleeps, locks and threads of the standard library use simulated time for the
    applications (`coordlib.testing.simulation.standard`). Other code is not affected.

    .. versionadded:: 0.1
    """

    def __init__(
        self,
        seed: int = 0,
        *,
        members: int = 3,
        faults: str | Iterable[str] = "none",
        fault_seconds: float = 60.0,
        session_ttl: float = 10.0,
        request_timeout: float = 10.0,
        heartbeat: float = 0.05,
        election_timeout: tuple[float, float] = (0.3, 0.6),
        reads: str = "lease",
        stall_seconds: float = 20.0,
    ) -> None:
        """
        Describe a simulation. It starts when the `with` block begins.

        Args:
            seed: Decides everything that depends on chance.
            members: From 1 to 7.
            faults: "none"; "all", which also makes network and disks unreliable; or a list of kinds
                (`coordlib.testing.FAULT_KINDS`). The seed decides which faults happen, when, and how severe they are.
                Processes that a fault has ended are restarted after some time.
            fault_seconds: Faults begin only within this time, in simulated seconds from the start. `heal` ends them.
            session_ttl, request_timeout, heartbeat, election_timeout, reads: As for `coordlib.Cluster`.
            stall_seconds: Limit in real seconds for application code that does not return control.

        Raises:
            ConfigError: A setting is wrong.
        """
        if not 1 <= members <= 7:
            raise ConfigError(f"members must be from 1 to 7; got {members}")
        if reads not in ("lease", "quorum"):
            raise ConfigError(f"reads must be 'lease' or 'quorum'; got {reads!r}")
        timing = Timing.from_seconds(
            heartbeat=heartbeat,
            election_timeout=election_timeout,
            session_ttl=session_ttl,
            drift_bound=0.01,
            request_timeout=request_timeout,
            start_timeout=30.0,
        )
        kinds = _kinds(faults)
        self.seed = seed
        self.repeat_with = f"Simulation(seed={seed}, ...)"  # shown in the message of a failure
        chance = Choices(seed).stream("surroundings") if faults == "all" else None
        self.world = world = World(
            seed,
            members=members,
            timing=timing,
            network=NetworkProfile.draw(chance) if chance else None,
            disk=DiskProfile.draw(chance) if chance else None,
            clock=ClockProfile.draw(chance) if chance else None,
            reads_by_lease=reads == "lease",
        )
        self.applications: dict[str, Application] = {}
        self._scheduler = ThreadScheduler(world, stall_seconds=stall_seconds)
        drawn = draw_faults(
            world.choices.stream("faults"),
            members=members,
            clients=1,  # if there are any
            from_ms=BEGIN_MS,
            to_ms=round(fault_seconds * 1000),
            kinds=kinds,
        )
        self._injector = FaultInjector(world, drawn if kinds else (), self._restarted)
        self._injector_ended = world.on_end
        world.on_end = self._restart_later
        self._is_ended_by_caller = False
        self._standard = Standard()
        self._surroundings = ExitStack()
        self._is_entered = False

    # -- start and end

    def __enter__(self) -> Self:
        """
        Start the simulation.

        Raises:
            UsageError: Another simulation is running.
        """
        scheduler = self._scheduler
        with ExitStack() as stack:
            self._standard.enter(scheduler)
            stack.callback(self._standard.leave)
            stack.enter_context(self.world)
            scheduler.is_running = True
            self.world.start_all()
            self._injector.schedule()
            scheduler.is_running = False
            self._surroundings = stack.pop_all()
        self._is_entered = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """End the simulation. When this returns, no application code runs any more."""
        self._is_entered = False
        failure: BaseException | None = None
        if error is None:
            failure = self._forgotten_error()
        elif not isinstance(error, SimulationFailed):
            error.add_note(self._describe_run())
        log.addFilter(_reject)  # log lines of code that is being ended do not belong to the simulation
        left = self._scheduler.end()
        log.removeFilter(_reject)
        self._surroundings.close()
        if failure is None and left and error is None:
            failure = self._failure(
                f"these threads catch every exception and could not be ended: {', '.join(left)}"
            )
        if failure is not None:
            raise failure

    def _forgotten_error(self) -> BaseException | None:
        for run, loop in self._scheduler.loops:
            error = loop.forgotten_error() if run.is_running else None
            if error is not None:
                failure = self._failure(
                    f"{type(error).__name__} in a task of {run.name}, which nobody awaited: {error}"
                )
                failure.__cause__ = error
                return failure
        return None

    def _describe_run(self) -> str:
        return f"simulated with seed {self.seed}, at {self.now:.3f} s. Repeat it: {self.repeat_with}"

    def _failure(self, what: str) -> SimulationFailed:
        return SimulationFailed(f"{what}\n  {self._describe_run()}")

    # -- applications

    def start(
        self,
        name: str,
        main: Callable[..., Any],
        *arguments: Any,
        restart_on: tuple[type[BaseException], ...] = (),
    ) -> Application:
        """
        Run `main(cluster, *arguments)` in a new process on the host `name`: that of a member (n1, ...), otherwise a new one.

        For an `async def`, the cluster is a started `AsyncCluster`, otherwise a started `Cluster`. After a crash and a
        restart of the process, `main` is called again with a new cluster, unless it had returned. Objects that several
        processes share, such as globals and arguments, stand for the world outside the cluster.

        Args:
            restart_on: Exceptions of `main` after which the process restarts a second later, as a supervisor would do.
                Any other exception fails the simulation.

        Raises:
            UsageError: The host already runs an application, or is down, or the simulation has not started.
        """
        self._check_entered()
        if name in self.applications:
            raise UsageError(f"{name!r} already runs an application; use threads or tasks in it")
        if name in self.world.processes and not self.is_up(name):
            raise UsageError(f"{name!r} is down: restart it first")
        application = self.applications[name] = Application(self, name, main, arguments, tuple(restart_on))
        application._begin(self._start_client(name))
        return application

    def _start_client(self, name: str) -> ClientProcess:
        world = self.world
        if name in world.members:
            return world.application(name)
        return world.start_client(name, list(world.members.values()))

    # -- time

    @property
    def now(self) -> float:
        """Simulated seconds since the start."""
        return self.world.now / 1000

    def run(self, seconds: float) -> None:
        """
        Let time pass.

        Raises:
            SimulationFailed: An application raised an exception, or a node stopped unexpectedly.
        """
        self._run(seconds, None)

    def run_until(self, condition: Callable[[], bool], *, seconds: float) -> None:
        """
        Let time pass until the condition is true. It is checked before every event.

        Raises:
            SimulationFailed: As for `run`; or the condition did not become true in time.
        """
        if not self._run(seconds, condition):
            what = getattr(condition, "__name__", "") or repr(condition)
            raise self._failure(
                f"the condition ({what}) did not become true within {seconds:g} simulated seconds"
            )

    def after(self, seconds: float, action: Callable[[], Any]) -> None:
        """Call a function later, for example to cause a fault. It runs between two events of the simulation."""
        self.world.after(round(seconds * 1000), action)

    def _run(self, seconds: float, condition: Callable[[], bool] | None) -> bool:
        self._check_entered()
        scheduler = self._scheduler
        if scheduler.is_running or scheduler.thread() is not None:
            raise UsageError(
                "time is already passing; to wait in an application, use time.sleep() or asyncio.sleep()"
            )
        fatal = self.world.fatal
        scheduler.is_running = True
        try:
            holds = self.world.run(
                round(seconds * 1000),
                (lambda: bool(fatal)) if condition is None else (lambda: bool(fatal) or condition()),
            )
        except Stalled as error:
            raise self._failure(str(error)) from None
        finally:
            scheduler.is_running = False
        if fatal:
            name, why = fatal[0]
            raise self._failure(f"node {name} stopped: {why!r}") from why
        return holds

    def _check_entered(self) -> None:
        if not self._is_entered:
            raise UsageError("the simulation has not started: use it in a `with` block")

    # -- faults

    @property
    def leader(self) -> str | None:
        """The name of the current leader, or None."""
        leader = self.world.leader
        return None if leader is None else leader.name

    @property
    def members(self) -> tuple[str, ...]:
        return tuple(self.world.members)

    def is_up(self, name: str) -> bool:
        """Whether all processes of a host run: its member and its application, as far as it has them."""
        return all(process.is_up for process in self._processes(name))

    def _processes(self, name: str) -> list[Process]:
        hosts = dict.fromkeys(process.host for process in self.world.processes.values())
        if name not in hosts:
            raise UsageError(f"no such process: {name!r}; there are {', '.join(hosts)}")
        return self.world.on_host(name)

    def crash(self, name: str) -> None:
        """
        End the processes of a host like a power failure. Unsynced data on its disk is kept, lost or torn.

        Its application runs no more code, not even a `finally` or `except` block. The host stays down until `restart` or
        `heal`.
        """
        self._end(self._processes(name), lambda process: process.crash())

    def kill(self, name: str) -> None:
        """End the processes of a host like `kill -9`: all written data stays. The rest is as for `crash`."""
        self._end(self._processes(name), lambda process: process.kill())

    def _end(self, processes: list[Process], end: Callable[[Process], None]) -> None:
        self._is_ended_by_caller = True
        try:
            for process in processes:
                end(process)
        finally:
            self._is_ended_by_caller = False

    def restart(self, name: str) -> None:
        """
        Start the processes of a host that are down. An application starts from the beginning.

        A member stays down if its disk prevents the start.

        Raises:
            UsageError: They all run.
        """
        if self.is_up(name):
            raise UsageError(f"{name!r} is running: crash it first")
        application = self.applications.get(name)
        if application is not None and application._current_run is not None:
            application._current_run.has_left = False
        self._start_again(name)

    def _start_again(self, name: str) -> None:
        if name in self.world.members and not self.world.member(name).is_up:
            self.world.try_start_member(name)
        self._start_application_again(name)

    def _start_application_again(self, name: str) -> None:
        process = self._processes(name)[-1]
        if isinstance(process, ClientProcess) and not process.is_up:
            self._restarted(self._start_client(name))

    def _restarted(self, process: Process) -> None:
        application = self.applications.get(process.host)
        if application is None or application.is_done or not isinstance(process, ClientProcess):
            return
        if application._current_run is None or not application._current_run.has_left:
            application._begin(process)

    def _restart_later(self, process: Process) -> None:
        """Restart a process after its end by a fault. A client keeps its name."""
        name = process.host
        application = self.applications.get(name)
        run = application._current_run if application is not None else None
        if self._is_ended_by_caller or (run is not None and run.has_left):
            return
        if name not in self.world.members:
            back_ms = self.world.choices.stream("clients' restarts").randint(50, RESTART_MS_MAX)
            self.world.after(back_ms, self._start_again, name)
        elif self._injector_ended is not None:
            self._injector_ended(process)

    def _restart_soon(self, process: ClientProcess) -> None:
        self._end([process], lambda process: process.kill())
        self.world.after(RESTART_MS, self._start_application_again, process.host)

    def pause(self, name: str) -> None:
        """Stop the processes of a host like SIGSTOP: the member and the application. The clocks continue."""
        for process in self._processes(name):
            process.pause()

    def resume(self, name: str) -> None:
        """Continue the paused processes of a host."""
        for process in self._processes(name):
            process.resume()

    def cut(self, source: str, to: str, *, one_way: bool = False) -> None:
        """Block messages from one host to another and, unless `one_way`, also in the other direction."""
        self._processes(source), self._processes(to)
        self.world.cut(source, to)
        if not one_way:
            self.world.cut(to, source)

    def isolate(self, name: str) -> None:
        """Cut a host off from all others."""
        self._processes(name)
        self.world.isolate(name)

    def heal(self) -> None:
        """End all faults, also future ones, and restart processes that are down, except those that closed their node."""
        self._check_entered()
        self._injector.heal()
        for name, process in list(self.world.processes.items()):
            application = self.applications.get(name)
            if not process.is_up and application is not None and not application.is_done:
                run = application._current_run
                if run is None or not run.has_left:
                    self._start_again(name)

    @property
    def faults(self) -> Counter[str]:
        """The number of faults of each kind that have had an effect so far."""
        return Counter(self._injector.applied)

    def digest(self) -> str:
        """Return a checksum of all random numbers and the order of threads. Equal runs have equal checksums."""
        hash = blake2b(self._scheduler.digest() + self.world.choices.digest(), digest_size=16)
        hash.update(b"%d" % self.world.now)
        return hash.hexdigest()


@dataclass(frozen=True)
class Summary:
    """The result of `simulate`."""

    seeds: int
    seconds: float  # simulated time of all runs
    faults: Counter[str] = field(default_factory=Counter)


def simulate(
    scenario: Callable[[Simulation], Any], *, seeds: Iterable[int] = range(50), **options: Any
) -> Summary:
    """
    Run a scenario once for each seed, each in its own simulation. Stop at the first failure.

    Args:
        scenario: Receives the running simulation. It starts applications, lets time pass, and asserts. It must create
            everything that it needs, so that runs do not depend on earlier ones.
        options: As for `Simulation`.

    Raises:
        Exception: The exception of the scenario, with a note that names the seed.
    """
    count, seconds, faults = 0, 0.0, Counter[str]()
    for seed in seeds:
        simulation = Simulation(seed, **options)
        with simulation:
            scenario(simulation)
        count += 1
        seconds += simulation.now
        faults += simulation.faults
    if not count:
        raise UsageError("there are no seeds to simulate")
    return Summary(count, seconds, faults)
