"""
A workload in which locks are acquired, used to guard writes, released and lost.

It checks three guarantees: two processes never believe that they hold the same lock at the same time, fencing tokens
increase, and guarded data is never overwritten with an older token. Only the first depends on bounded clock drift.
It also reports what it sees after each release to `checks.releases`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

from coordlib.api.base import ABSENT
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.grants import GrantState
from coordlib.api.locks.inspection import LockInfo, info_gen
from coordlib.api.locks.spec import lock_spec
from coordlib.errors import LockLost, LockTimeout, SessionExpired
from coordlib.machine import commands
from coordlib.machine.lock_replies import AcquisitionState
from coordlib.operations.request import OpGen, Request, SessionState, SessionView
from coordlib.operations.special_requests import Expiry
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.campaign.workloads.rotating_keys import Key, RotatingKeys
from tests.simulation.checks.releases import Release, ReleaseChecker
from tests.simulation.locks import acquire_gen, attempt_gen

__all__ = ["Hold", "Locks"]

MAP: Final = "guarded"
LATE_SHARE: Final = 0.15  # share of released grants that are used for a late write
STALE_SHARE: Final = 0.7  # share of lost grants that are used for a write
WITHDRAWALS_MAX: Final = 200
EXTENDED_SHARE: Final = 0.7  # the probability that a grant with a TTL is extended at each use
POLL_MS: Final = 500  # interval at which a holder checks whether to stop
PAUSED_MS: Final = 50


class Hold:
    """Tracks a simulated application's use of a lock, from acquisition to release."""

    def __init__(self, worker: Worker, client: str, grant: Acquisition, uses: int) -> None:
        self.worker = worker
        self.client = client
        self.grant = grant
        self.uses = uses  # the number of uses left before the release
        self.until_ms = 0  # time of the next use
        self.was_lost = False
        self.was_paused = False
        self.was_suspended = False

    def __str__(self) -> str:
        return f"{self.client} with token {self.grant.token}"

    @property
    def is_relied_on(self) -> bool:
        """Whether the holder currently believes that it holds the lock."""
        process = self.worker.process
        if not process.is_up:
            return False
        return self.grant.state in (GrantState.HELD, GrantState.SUSPENDED)


class Locks(Service):
    """
    Acquires locks with various timeouts, uses them for guarded writes, and releases them.

    Each guarded write stores its token in the map `MAP`, under the name of the lock.
    """

    name = "locks"
    weight = 3.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._names = RotatingKeys(env, "lock-", env.load.locks)
        self._holds: defaultdict[str, list[Hold]] = defaultdict(list)
        self._holds_by_worker: dict[Worker, dict[Hold, None]] = {}
        self._contested: dict[str, None] = {}
        self._token = 0  # the greatest token of any grant so far
        self._tokens: dict[int, str] = {}
        # lock -> the highest token that a guarded write has stored
        self._accepted: defaultdict[str, int] = defaultdict(int)
        self._withdrawals: list[Request] = []
        self._releases: dict[int, Release] = {}  # those that the cluster has confirmed, by token

    @property
    def _release_checker(self) -> ReleaseChecker:
        checker: ReleaseChecker = self.env.world.observer.releases
        return checker

    # -- acquiring ---------------------------------------------------------------------------------------------------

    def begin(self, worker: Worker) -> None:
        env = self.env
        stream = worker.stream(env, self.name)
        key = self._names.pick(stream)
        chance = stream.random()
        if chance < 0.06:
            self._read_info(worker, key)
        elif chance < 0.12:
            self._read_guarded(worker, stream, key)
        else:
            self._acquire(worker, stream, key)

    def _acquire(self, worker: Worker, stream: RandomStream, key: Key) -> None:
        env, name = self.env, key.name
        share = env.load.share_ttls
        ttl = stream.choice((0.1, 0.5, 3.0)) if share and stream.random() < share else None
        timeout = stream.choice((0, 0, 0.05, 0.3, 2.0, 2.0, 8.0, None))
        client = worker.take_client()
        worker.outstanding += 1
        floor = self._token
        view = worker.process._kernel.session.view

        def ended(task: Task) -> None:
            key.operation_ended(task, is_read=False)
            if task.outcome is Outcome.DONE:
                self._granted(task, floor, stream)
                return
            worker.outstanding -= 1
            if isinstance(task.error, LockTimeout):
                env.marks.hit("acquire_timed_out" if timeout else "acquire_refused_at_once")
            if isinstance(task.error, LockTimeout) and not timeout:
                task.record_result({"ok": False, "token": None})
            elif (
                task.outcome is Outcome.REFUSED
                and not isinstance(task.error, SessionExpired)
                and view.state not in (SessionState.LOST, SessionState.CLOSED)
            ):
                # A refusal is only definite while the session is alive. Otherwise the lock may have been granted.
                task.record_failure()
            if task.outcome is Outcome.REFUSED:
                worker.return_client(client)
            if task.outcome is Outcome.UNKNOWN or isinstance(task.error, LockTimeout):
                self._record_withdrawals(task)

        env.begin(
            worker,
            self.name,
            f"acquire of {name} within {timeout} s",
            # Do not retry, because the history models each call as a single request.
            lambda _: attempt_gen(worker.process, name, timeout, ttl=ttl),
            ended,
            record=("acquire", name, {"owner": client, "ttl_ns": None}),
            client=client,
        )

    def _record_withdrawals(self, task: Task) -> None:
        withdrawals = [request for request in task.detached if not isinstance(request, Expiry)]
        self._withdrawals += withdrawals[: WITHDRAWALS_MAX - len(self._withdrawals)]

    def _check_withdrawals(self) -> None:
        left = []
        for request in self._withdrawals:
            if request.reply is None:
                if request.error is None:
                    left.append(request)
                continue
            (was,) = commands.decode_reply(request.reply)
            if was == AcquisitionState.HELD:
                self.env.marks.hit("withdrawn_acquire_granted_later_released")
        self._withdrawals = left

    def _granted(self, task: Task, floor: int, stream: RandomStream) -> None:
        env, grant = self.env, task.result
        token = grant.token
        task.record_result({"ok": True, "token": token})
        hold = Hold(task.worker, task.client, grant, uses=stream.randrange(4))
        self._check_token(token, floor, str(hold), task)
        if self._withdrawals:
            self._check_withdrawals()
        holds = self._holds[grant.name]
        holds.append(hold)
        self._holds_by_worker.setdefault(task.worker, {})[hold] = None
        if len(holds) > 1:
            self._contested[grant.name] = None
            self.check()
        if task.steps > 1:
            env.marks.hit("acquire_granted_after_waiting")
        self._wait_for_next_use(hold, stream)

    def _check_token(self, token: int, floor: int, holder: str, who: object) -> None:
        if token <= floor:
            given = f"{floor} was given to {self._tokens[floor]} before it began"
            self.env.fail("lock tokens", f"{who}: token {token}, but {given}")
        other = self._tokens.setdefault(token, holder)
        if other != holder:
            self.env.fail("lock tokens", f"{who}: token {token} was already given to {other}")
        self._token = max(self._token, token)

    # -- holders -----------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check that no two holders believe that they hold the same lock."""
        if not self._contested:
            return
        for name in list(self._contested):
            holds = self._holds[name] = [hold for hold in self._holds[name] if not self._has_ended(hold)]
            if len(holds) < 2:
                del self._contested[name]
            elif self.env.are_clocks_bounded:
                relying = [hold for hold in holds if hold.is_relied_on]
                if len(relying) > 1:
                    self.env.fail("lock holders", f"{' and '.join(map(str, relying))} both rely on {name}")

    @staticmethod
    def _has_ended(hold: Hold) -> bool:
        grant = hold.grant
        return (
            grant.state == GrantState.RELEASED
            or hold.worker.is_ended
            or not hold.worker.process.is_up
            or grant.session.state >= SessionState.LOST
        )

    def session_changed(self, worker: Worker, view: SessionView, state: SessionState) -> None:
        """Count suspended and lost sessions, and check that no session is lost while its lease is still valid."""
        env = self.env
        if state is SessionState.SUSPENDED:
            env.marks.hit("session_suspended")
        if state is not SessionState.LOST:
            return
        env.marks.hit("session_lost")
        process = worker.process
        early_ms = view.valid_until_ms - process.clock()
        if early_ms > 0 and self.env.are_clocks_bounded and process.fatal is None:
            self.env.fail(
                "session promises",
                f"the cluster ended session {view.session_id} of {process.name} {early_ms} ms before the promised time",
            )

    def _expect_lost(self, hold: Hold, task: Task, what: str) -> None:
        if self.env.are_clocks_bounded and hold.is_relied_on:
            self.env.fail("locks", f"{what}, but {hold} still relies on {hold.grant.name}: {task}")

    # -- holding -----------------------------------------------------------------------------------------------------

    def _wait_for_next_use(self, hold: Hold, stream: RandomStream) -> None:
        """Keep holding the lock for a while, then either use it again or release it."""
        load, timing = self.env.load, hold.worker.process.timing
        delay_ms = stream.randint(0, load.hold_ms_max)
        if load.share_long_holds and stream.random() < load.share_long_holds:
            delay_ms = stream.randint(timing.session_ttl_ms, 3 * timing.session_ttl_ms)
        hold.until_ms = self.env.world.now + delay_ms
        self._wait(hold, stream)

    def _wait(self, hold: Hold, stream: RandomStream) -> None:
        process, world = hold.worker.process, self.env.world
        if hold.worker.is_ended or not process.is_up:
            return
        left_ms = min(hold.until_ms - world.now, POLL_MS)
        if process.is_paused:
            hold.was_paused = True
            left_ms = PAUSED_MS
        if left_ms <= 0 or (self.env.is_stopped and not process.is_paused):
            self._use_or_release(hold, stream)
        else:
            world.after(left_ms, lambda: self._wait(hold, stream))

    def _use_or_release(self, hold: Hold, stream: RandomStream) -> None:
        marks = self.env.marks
        grant = hold.grant
        state = grant.state
        if state == GrantState.LOST:
            marks.hit("grant_lost_while_paused" if hold.was_paused else "grant_lost")
            now = hold.worker.process.clock()
            if grant.spec.ttl_ms is not None and grant.session.is_valid(now):
                marks.hit("grant_ended_by_its_ttl")
                if now < grant._expires_ms:
                    early = f"{grant._expires_ms - now} ms before its ttl was over"
                    self.env.fail("locks", f"{hold} lost {hold.grant.name} {early}")
            # A careless holder writes anyway. The token must stop it.
            if stream.random() < STALE_SHARE and not hold.was_lost:
                hold.was_lost = True
                hold.uses = 0
                self._use(hold, stream)
            else:
                self._release(hold, stream)
            return
        if state == GrantState.SUSPENDED and not hold.was_suspended:
            hold.was_suspended = True
            marks.hit("grant_suspended")
        if grant.spec.ttl_ms is not None and stream.random() < EXTENDED_SHARE:
            grant.extend()
            marks.hit("grant_extended")
        if hold.uses and not self.env.is_stopped:
            hold.uses -= 1
            if stream.random() < 0.3:
                self._check_holder(hold, stream)
            else:
                self._use(hold, stream)
        else:
            self._release(hold, stream)

    def _use(self, hold: Hold, stream: RandomStream) -> None:
        """Make a write that is guarded by the lock's fencing token, then schedule the holder's next action."""
        self._write_guarded(hold, stream, lambda: self._wait_for_next_use(hold, stream))

    def _write_guarded(self, hold: Hold, stream: RandomStream, then: Callable[[], None]) -> None:
        env, name, token = self.env, hold.grant.name, hold.grant.token
        floor = self._accepted[name]
        release = self._releases.get(token)

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                if release is not None:
                    self._release_checker.saw_grant(release, task)
                if task.result is not False:  # False means that a compare-and-set failed and wrote nothing
                    if token < floor:
                        before = f"{floor} was accepted before it began"
                        env.fail("guards", f"{task} was accepted, but {before}")
                    self._accepted[name] = max(self._accepted[name], token)
            elif isinstance(task.error, LockLost):
                env.marks.hit("stale_write_refused" if hold.was_lost else "guard_refused")
                if release is None:
                    self._expect_lost(hold, task, "a guarded write is refused")
            if not hold.worker.is_ended:
                then()

        guarded = env.map(MAP, hold.worker, stream)
        chance = stream.random()

        def write_gen() -> OpGen[Any]:
            if chance < 0.25:
                return (yield from guarded._update_gen({name: token}, {}, hold.grant))
            if chance < 0.35:
                return (yield from guarded._compare_and_set_gen(name, floor or ABSENT, token, hold.grant))
            return (yield from guarded._put_gen(name, token, hold.grant))

        what = f"write of {token} to {name}"
        env.begin(hold.worker, self.name, what, write_gen(), ended, client=hold.client)

    def _check_holder(self, hold: Hold, stream: RandomStream) -> None:
        """Check that a holder knows when it has lost its lock, by asking the cluster for the current holder."""
        env, name = self.env, hold.grant.name

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE and env.are_reads_current:
                info: LockInfo = task.result
                if info.token != hold.grant.token:
                    self._expect_lost(hold, task, f"the cluster answers {info}")
            if not hold.worker.is_ended:
                self._wait_for_next_use(hold, stream)

        env.begin(hold.worker, self.name, f"info of {name}", info_gen(hold.grant.spec), ended, client=hold.client)

    def _release(self, hold: Hold, stream: RandomStream) -> None:
        env, worker = self.env, hold.worker
        name, token = hold.grant.name, hold.grant.token
        release = self._release_checker.begin(hold.grant.session.session_id, token)

        def ended(task: Task) -> None:
            self._holds_by_worker.get(worker, {}).pop(hold, None)
            holds = self._holds[name]
            if hold in holds:
                holds.remove(hold)
            worker.outstanding -= 1
            if task.outcome is Outcome.DONE and not task.detached:
                if task.result:
                    self._release_checker.confirm(release)
                    self._releases[token] = release
                if task.result or hold.grant.session.state < SessionState.LOST:
                    task.record_result({"ok": task.result})
                else:
                    # The holder considers its session lost, but the cluster may still count the lock as held.
                    env.marks.hit("release_of_a_lost_grant")
                if not env.is_stopped and stream.random() < LATE_SHARE:
                    worker.outstanding += 1
                    self._write_guarded(hold, stream, lambda: self._end_hold(hold))
                    return
                worker.return_client(hold.client)
            elif task.outcome is Outcome.DONE:
                env.marks.hit("release_in_the_background")
            elif task.outcome is Outcome.REFUSED:
                task.record_failure()

        was_relied_on = hold.is_relied_on

        def released(task: Task) -> None:
            if task.outcome is Outcome.DONE and not task.result and not task.detached and was_relied_on:
                view = hold.grant.session
                process = worker.process
                is_valid = view.is_valid(process.clock()) and process.is_up
                if is_valid and env.are_clocks_bounded:
                    env.fail("locks", f"{task}: the cluster says that the lock was lost, but its session is valid")
            ended(task)

        env.begin(
            worker,
            self.name,
            f"release of {name}, token {token}",
            lambda _: hold.grant.release_gen(),
            released,
            record=("release", name, {"token": token}),
            client=hold.client,
        )

    def _end_hold(self, hold: Hold) -> None:
        hold.worker.outstanding -= 1

    # -- other clients -----------------------------------------------------------------------------------------------

    def _read_info(self, worker: Worker, key: Key) -> None:
        env, name = self.env, key.name
        floor = self._token
        released = self._releases.copy()

        def ended(task: Task) -> None:
            key.operation_ended(task, is_read=True)
            if task.outcome is not Outcome.DONE:
                return
            info: LockInfo = task.result
            if not info.token:
                return
            if info.token in released:
                may_be_stale = not env.are_reads_current
                self._release_checker.saw_grant(released[info.token], task, may_be_stale=may_be_stale)
            if info.token not in self._tokens and info.token <= floor:
                env.marks.hit("lock_held_by_an_unknown_acquire")

        env.begin(worker, self.name, f"info of {name}", info_gen(lock_spec(worker.process, name)), ended)

    def _read_guarded(self, worker: Worker, stream: RandomStream, key: Key) -> None:
        name = key.name
        floor = self._accepted[name]

        def ended(task: Task) -> None:
            key.operation_ended(task, is_read=True)
            if task.outcome is Outcome.DONE and self.env.are_reads_current:
                self._check_guarded_value(task, name, task.result or 0, floor)

        guarded = self.env.map(MAP, worker, stream)
        self.env.begin(worker, self.name, f"get of guarded {name}", guarded._get_gen(name, None), ended)

    def _check_guarded_value(self, who: object, name: str, token: int, floor: int) -> None:
        if token < floor:
            self.env.fail("guards", f"{who}: the guarded value went back to {token}; it was {floor} before")
        if token and token not in self._tokens:
            self.env.fail("guards", f"{who}: token {token} was never granted")
        self._accepted[name] = max(self._accepted[name], token)

    # -- the end of the run --------------------------------------------------------------------------------------------

    def worker_started(self, worker: Worker) -> None:
        worker.process.add_listener(lambda view, state: self.session_changed(worker, view, state))

    def worker_ended(self, worker: Worker) -> None:
        if self._holds_by_worker.pop(worker, None):
            self.env.marks.hit("holder_crashed")

    @property
    def is_quiet(self) -> bool:
        return not any(self._holds_by_worker.values())

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        env = self.env
        self._check_withdrawals()
        accepted = yield from env.map(MAP, worker)._items_gen()
        for name, token in accepted:
            self._check_guarded_value("the final read", name, token, self._accepted[name])
        for name in self._names.all:
            yield from self._check_free(worker, client, name)

    def _check_free(self, worker: Worker, client: str, name: str) -> OpGen[None]:
        """Check that the lock can be acquired once the sessions of dead processes have expired."""
        env, history = self.env, self.env.history
        limit_ms = 2 * max(timing.session_ttl_ms for timing in env.world.timings) + 5000
        floor = self._token
        acquire = history.invoke(client, "acquire", name, {"owner": client, "ttl_ns": None}, env.time_ns())
        try:
            grant = yield from acquire_gen(worker.process, name, limit_ms / 1000)
        except LockTimeout:
            info = yield from info_gen(lock_spec(worker.process, name))
            owner = self._tokens.get(info.token, "an acquisition that did not succeed")
            env.fail(
                "lock release",
                f"{name} is not free {limit_ms} ms after all holders released it: {info}, given to {owner}",
            )
        token = grant.token
        history.ok(acquire, {"ok": True, "token": token}, env.time_ns())
        self._check_token(token, floor, client, f"acquire of {name} at the end")
        release = history.invoke(client, "release", name, {"token": token}, env.time_ns())
        was_held = yield from grant.release_gen()
        history.ok(release, {"ok": was_held}, env.time_ns())
