"""Locks: acquired, held, used to guard writes, released and lost. Holders are checked all the time.

Three promises are checked from outside. By their own clocks, no two holders rely on the same lock at the same time.
Tokens rise. Data guarded by tokens never goes back. The first promise needs bounded clocks, the others always hold.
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
from coordlib.machine.locks import AcquisitionState
from coordlib.operations.request import Expiry, OpGen, Request, SessionState, SessionView
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker
from tests.simulation.campaign.workloads.rotating_keys import Key, Keys
from tests.simulation.locks import acquire_gen, attempt_gen

__all__ = ["Hold", "Locks"]

MAP: Final = "guarded"
LATE_SHARE: Final = 0.15  # share of released grants that are used for a late write
STALE_SHARE: Final = 0.7  # share of lost grants that are used for a write
WITHDRAWALS_MAX: Final = 200
EXTENDED_SHARE: Final = 0.7  # share of the uses of a grant with a ttl that extend it
LOOK_MS: Final = 500  # interval at which a holder checks whether to stop
PAUSED_MS: Final = 50


class Hold:
    """A grant that an application holds."""

    def __init__(self, worker: Worker, client: str, grant: Acquisition, uses: int) -> None:
        self.worker = worker
        self.client = client
        self.grant = grant
        self.uses = uses  # number of further uses
        self.until_ms = 0  # time of the next use
        self.is_released = False  # definitely
        self.was_lost = False
        self.was_paused = False
        self.was_suspended = False

    def __str__(self) -> str:
        return f"{self.client} with token {self.grant.token}"

    @property
    def is_relied_on(self) -> bool:
        """Whether the holder would now find the lock held."""
        process = self.worker.process
        if not process.is_up:
            return False
        return self.grant.state in (GrantState.HELD, GrantState.SUSPENDED)


class Locks(Service):
    """
    Acquisitions with and without a timeout. Grants are held, used, and released or forgotten.

    The guarded map has the last accepted token for each lock.
    """

    name = "locks"
    weight = 3.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._names = Keys(site, "lock-", site.load.locks)
        self._holds: defaultdict[str, list[Hold]] = defaultdict(list)
        self._of_worker: dict[Worker, dict[Hold, None]] = {}
        self._contested: dict[str, None] = {}
        self._token = 0  # the greatest token of any grant so far
        self._tokens: dict[int, str] = {}
        self._accepted: defaultdict[str, int] = defaultdict(
            int
        )  # the greatest token that was accepted in the guarded map
        self._withdrawals: list[Request] = []

    # -- acquiring ---------------------------------------------------------------------------------------------------

    def begin(self, worker: Worker) -> None:
        site = self.site
        stream = worker.stream(site, self.name)
        key = self._names.pick(stream)
        chance = stream.random()
        if chance < 0.06:
            self._read_info(worker, key)
        elif chance < 0.12:
            self._read_guarded(worker, stream, key)
        else:
            self._acquire(worker, stream, key)

    def _acquire(self, worker: Worker, stream: RandomStream, key: Key) -> None:
        site, name = self.site, key.name
        share = site.load.share_ttls
        ttl = stream.choice((0.1, 0.5, 3.0)) if share and stream.random() < share else None
        timeout = stream.choice((0, 0, 0.05, 0.3, 2.0, 2.0, 8.0, None))
        client = worker.take_client()
        worker.outstanding += 1
        floor = self._token
        view = worker.process._kernel.session.view

        def ended(task: Task) -> None:
            key.ended_one(task, is_read=False)
            if task.outcome is Outcome.DONE:
                self._granted(task, floor, stream)
                return
            worker.outstanding -= 1
            if isinstance(task.error, LockTimeout):
                site.marks.hit("acquire_timed_out" if timeout else "acquire_refused_at_once")
            if isinstance(task.error, LockTimeout) and not timeout:
                task.answered({"ok": False, "token": None})
            elif (
                task.outcome is Outcome.REFUSED
                and not isinstance(task.error, SessionExpired)
                and view.state not in (SessionState.LOST, SessionState.CLOSED)
            ):
                task.refused()  # otherwise it may be granted until the cluster ends the session
            if task.outcome is Outcome.REFUSED:
                worker.give_client(client)
            if task.outcome is Outcome.UNKNOWN or isinstance(task.error, LockTimeout):
                self._record_withdrawals(task)

        site.begin(
            worker,
            self.name,
            f"acquire of {name} within {timeout} s",
            lambda _: attempt_gen(
                worker.process, name, timeout, ttl=ttl
            ),  # the history knows one request for each call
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
                self.site.marks.hit("withdrawn_acquire_granted_later_released")
        self._withdrawals = left

    def _granted(self, task: Task, floor: int, stream: RandomStream) -> None:
        site, grant = self.site, task.result
        token = grant.token
        task.answered({"ok": True, "token": token})
        hold = Hold(task.worker, task.client, grant, stream.randrange(4))
        self._check_token(token, floor, str(hold), task)
        if self._withdrawals:
            self._check_withdrawals()
        holds = self._holds[grant.name]
        holds.append(hold)
        self._of_worker.setdefault(task.worker, {})[hold] = None
        if len(holds) > 1:
            self._contested[grant.name] = None
            self.check()
        if task.steps > 1:
            site.marks.hit("acquire_granted_after_waiting")
        self._wait_for_next_use(hold, stream)

    def _check_token(self, token: int, floor: int, holder: str, who: object) -> None:
        if token <= floor:
            given = f"{floor} was given to {self._tokens[floor]} before it began"
            self.site.broken("lock tokens", f"{who}: token {token}, but {given}")
        other = self._tokens.setdefault(token, holder)
        if other != holder:
            self.site.broken("lock tokens", f"{who}: token {token} was already given to {other}")
        self._token = max(self._token, token)

    # -- holders -----------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check only locks with several grants that may still be valid. Usually there are none."""
        if not self._contested:
            return
        for name in list(self._contested):
            holds = self._holds[name] = [hold for hold in self._holds[name] if not self._has_ended(hold)]
            if len(holds) < 2:
                del self._contested[name]
            elif self.site.are_clocks_bounded:
                relying = [hold for hold in holds if hold.is_relied_on]
                if len(relying) > 1:
                    self.site.broken("lock holders", f"{' and '.join(map(str, relying))} both rely on {name}")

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
        """Handle a change of a session's state, as its own process sees it."""
        site = self.site
        if state is SessionState.SUSPENDED:
            site.marks.hit("session_suspended")
        if state is not SessionState.LOST:
            return
        site.marks.hit("session_lost")
        process = worker.process
        early_ms = view.valid_until_ms - process.clock()
        if early_ms > 0 and self.site.are_clocks_bounded and process.fatal is None:
            self.site.broken(
                "session promises",
                f"the cluster ended session {view.session_id} of {process.name} {early_ms} ms before the promised time",
            )

    def _expect_lost(self, hold: Hold, task: Task, what: str) -> None:
        if self.site.are_clocks_bounded and hold.is_relied_on:
            self.site.broken("locks", f"{what}, but {hold} still relies on {hold.grant.name}: {task}")

    # -- holding -----------------------------------------------------------------------------------------------------

    def _wait_for_next_use(self, hold: Hold, stream: RandomStream) -> None:
        """Wait, then use the grant again or release it."""
        load, timing = self.site.load, hold.worker.process.timing
        delay_ms = stream.randint(0, load.hold_ms_max)
        if load.share_long_holds and stream.random() < load.share_long_holds:
            delay_ms = stream.randint(timing.session_ttl_ms, 3 * timing.session_ttl_ms)
        hold.until_ms = self.site.world.now + delay_ms
        self._wait(hold, stream)

    def _wait(self, hold: Hold, stream: RandomStream) -> None:
        process, world = hold.worker.process, self.site.world
        if hold.worker.is_ended or not process.is_up:
            return
        left_ms = min(hold.until_ms - world.now, LOOK_MS)
        if process.is_paused:
            hold.was_paused = True
            left_ms = PAUSED_MS
        if left_ms <= 0 or (self.site.is_stopped and not process.is_paused):
            self._use_or_release(hold, stream)
        else:
            world.after(left_ms, lambda: self._wait(hold, stream))

    def _use_or_release(self, hold: Hold, stream: RandomStream) -> None:
        marks = self.site.marks
        grant = hold.grant
        state = grant.state
        if state == GrantState.LOST:
            marks.hit("grant_lost_while_paused" if hold.was_paused else "grant_lost")
            now = hold.worker.process.clock()
            if grant.spec.ttl_ms is not None and grant.session.is_valid(now):
                marks.hit("grant_ended_by_its_ttl")
                if now < grant._expires_ms:
                    early = f"{grant._expires_ms - now} ms before its ttl was over"
                    self.site.broken("locks", f"{hold} lost {hold.grant.name} {early}")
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
        if hold.uses and not self.site.is_stopped:
            hold.uses -= 1
            if stream.random() < 0.3:
                self._check_holder(hold, stream)
            else:
                self._use(hold, stream)
        else:
            self._release(hold, stream)

    def _use(self, hold: Hold, stream: RandomStream) -> None:
        """Write with the token of the grant."""
        self._write_guarded(hold, stream, lambda: self._wait_for_next_use(hold, stream))

    def _write_guarded(self, hold: Hold, stream: RandomStream, then: Callable[[], None]) -> None:
        site, name, token = self.site, hold.grant.name, hold.grant.token
        floor = self._accepted[name]
        is_late = hold.is_released

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                if is_late:
                    site.broken("guards", f"{task} was accepted, but its grant was already released")
                if task.result is not False:  # otherwise a cas found another value and wrote nothing
                    if token < floor:
                        before = f"{floor} was accepted before it began"
                        site.broken("guards", f"{task} was accepted, but {before}")
                    self._accepted[name] = max(self._accepted[name], token)
            elif isinstance(task.error, LockLost):
                site.marks.hit("stale_write_refused" if hold.was_lost else "guard_refused")
                if not is_late:
                    self._expect_lost(hold, task, "a guarded write is refused")
            if not hold.worker.is_ended:
                then()

        handle = site.map(MAP, hold.worker, stream)
        chance = stream.random()

        def write_gen() -> OpGen[Any]:
            if chance < 0.25:
                return (yield from handle._update_gen({name: token}, {}, hold.grant))
            if chance < 0.35:
                return (yield from handle._compare_and_set_gen(name, floor or ABSENT, token, hold.grant))
            return (yield from handle._put_gen(name, token, hold.grant))

        what = f"write of {token} to {name}"
        site.begin(hold.worker, self.name, what, write_gen(), ended, client=hold.client)

    def _check_holder(self, hold: Hold, stream: RandomStream) -> None:
        """Ask the cluster for the holder. It must agree with a holder that relies on its grant."""
        site, name = self.site, hold.grant.name

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE and site.are_reads_current:
                info: LockInfo = task.result
                if info.token != hold.grant.token:
                    self._expect_lost(hold, task, f"the cluster answers {info}")
            if not hold.worker.is_ended:
                self._wait_for_next_use(hold, stream)

        site.begin(hold.worker, self.name, f"info of {name}", info_gen(hold.grant.spec), ended, client=hold.client)

    def _release(self, hold: Hold, stream: RandomStream) -> None:
        site, worker = self.site, hold.worker
        name, token = hold.grant.name, hold.grant.token

        def ended(task: Task) -> None:
            hold.is_released = task.outcome is Outcome.DONE and task.result and not task.detached
            self._of_worker.get(worker, {}).pop(hold, None)
            holds = self._holds[name]
            if hold in holds:
                holds.remove(hold)
            worker.outstanding -= 1
            if task.outcome is Outcome.DONE and not task.detached:
                if task.result or hold.grant.session.state < SessionState.LOST:
                    task.answered({"ok": task.result})
                else:
                    # The holder's own clock is ahead, so the cluster may still count the lock as held.
                    site.marks.hit("release_of_a_lost_grant")
                if not site.is_stopped and stream.random() < LATE_SHARE:
                    worker.outstanding += 1
                    self._write_guarded(hold, stream, lambda: self._end_hold(hold))
                    return
                worker.give_client(hold.client)
            elif task.outcome is Outcome.DONE:
                site.marks.hit("release_in_the_background")
            elif task.outcome is Outcome.REFUSED:
                task.refused()

        was_relied_on = hold.is_relied_on

        def released(task: Task) -> None:
            if task.outcome is Outcome.DONE and not task.result and not task.detached and was_relied_on:
                view = hold.grant.session
                process = worker.process
                is_valid = view.is_valid(process.clock()) and process.is_up
                if is_valid and site.are_clocks_bounded:
                    site.broken("locks", f"{task}: the cluster says that the lock was lost, but its session is valid")
            ended(task)

        site.begin(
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
        site, name = self.site, key.name
        floor = self._token

        def ended(task: Task) -> None:
            key.ended_one(task, is_read=True)
            if task.outcome is not Outcome.DONE:
                return
            info: LockInfo = task.result
            if not info.token:
                return
            if info.token not in self._tokens and info.token <= floor:
                site.marks.hit("lock_held_by_an_unknown_acquire")

        site.begin(worker, self.name, f"info of {name}", info_gen(lock_spec(worker.process, name)), ended)

    def _read_guarded(self, worker: Worker, stream: RandomStream, key: Key) -> None:
        name = key.name
        floor = self._accepted[name]

        def ended(task: Task) -> None:
            key.ended_one(task, is_read=True)
            if task.outcome is Outcome.DONE and self.site.are_reads_current:
                self._saw_guarded(task, name, task.result or 0, floor)

        handle = self.site.map(MAP, worker, stream)
        self.site.begin(worker, self.name, f"get of guarded {name}", handle._get_gen(name, None), ended)

    def _saw_guarded(self, who: object, name: str, token: int, floor: int) -> None:
        if token < floor:
            self.site.broken("guards", f"{who}: the guarded value went back to {token}; it was {floor} before")
        if token and token not in self._tokens:
            self.site.broken("guards", f"{who}: token {token} was never granted")
        self._accepted[name] = max(self._accepted[name], token)

    # -- the end -----------------------------------------------------------------------------------------------------

    def worker_started(self, worker: Worker) -> None:
        worker.process.add_listener(lambda view, state: self.session_changed(worker, view, state))

    def worker_ended(self, worker: Worker) -> None:
        if self._of_worker.pop(worker, None):
            self.site.marks.hit("holder_crashed")

    @property
    def is_quiet(self) -> bool:
        return not any(self._of_worker.values())

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        site = self.site
        self._check_withdrawals()
        accepted = yield from site.map(MAP, worker)._items_gen()
        for name, token in accepted:
            self._saw_guarded("the final read", name, token, self._accepted[name])
        for name in self._names.all:
            yield from self._check_free(worker, client, name)

    def _check_free(self, worker: Worker, client: str, name: str) -> OpGen[None]:
        """Check that the lock becomes free: nobody holds it, and the sessions of ended processes expire."""
        site, history = self.site, self.site.history
        limit_ms = 2 * max(timing.session_ttl_ms for timing in site.world.timings) + 5000
        floor = self._token
        acquire = history.invoke(client, "acquire", name, {"owner": client, "ttl_ns": None}, site.time_ns())
        try:
            grant = yield from acquire_gen(worker.process, name, limit_ms / 1000)
        except LockTimeout:
            info = yield from info_gen(lock_spec(worker.process, name))
            owner = self._tokens.get(info.token, "an acquisition that did not succeed")
            site.broken(
                "lock release",
                f"{name} is not free {limit_ms} ms after all holders released it: {info}, given to {owner}",
            )
        token = grant.token
        history.ok(acquire, {"ok": True, "token": token}, site.time_ns())
        self._check_token(token, floor, client, f"acquire of {name} at the end")
        release = history.invoke(client, "release", name, {"token": token}, site.time_ns())
        was_held = yield from grant.release_gen()
        history.ok(release, {"ok": was_held}, site.time_ns())
