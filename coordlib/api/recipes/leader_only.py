"""
The decorator `@cluster.leader_only`, which runs a function only in the process that leads an election.

Each call asks the cluster who holds the election's lock, and campaigns if no process does. If this process leads, the
call keeps the lock held until the function returns. Otherwise, it returns None without running the function.

A `Campaign` is a request for the election's lock, and a `Hold` is one use of the lock once it is granted. The lock is
released when its last hold ends. The winning candidate has a hold until it resigns, and each running call adds another.

When a call raises, the candidate resigns, because the process may be unable to do the work. It first waits for the
calls that were running at that moment, and admits new ones until then. Otherwise one long call would keep all other
functions from running in any process. It does not wait for those new calls, or it might never resign.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from typing import Any, Final, ParamSpec, TypeVar, overload
from weakref import WeakKeyDictionary

from coordlib.api.activities import Activity, ActivityKind
from coordlib.api.base import Node, ask_gen
from coordlib.api.decorators import check_function, check_result
from coordlib.api.locks.acquisition import BRIEF_RELEASE_WAIT_MS, HoldView
from coordlib.api.locks.grants import GrantState
from coordlib.api.locks.holds import Hold, hold_references
from coordlib.api.locks.spec import lock_spec
from coordlib.api.recipes.elections import LOCK_PREFIX, AsyncElection, Campaign, Election, lock_name_of
from coordlib.api.routing import root_of, shard_for
from coordlib.config.model import plain_name
from coordlib.errors import CoordError, UsageError
from coordlib.machine.lock_replies import LockReport
from coordlib.machine.locks import Locks
from coordlib.operations.request import OpGen, Pause
from coordlib.wire.messages import RequestKind

__all__ = ["LeaderOnly"]

P = ParamSpec("P")
T = TypeVar("T")

# `leader_only` polls for about two seconds while another thread or task of this process is winning or resigning.
_POLLS_MAX: Final = 200
_POLL_SECONDS: Final = 0.01

HEAD_START_SECONDS: Final = 1.0
"""
How long a process that has resigned after a failure waits before it campaigns again.

Processes on the same schedule call at almost the same time, and the failing one may always be the first.
"""

# For each cluster object, the elections in which it has resigned after a failure, and has not waited since.
_resigned: Final[WeakKeyDictionary[Node, set[str]]] = WeakKeyDictionary()

# For each campaign in which a call has failed, the holds of the calls that its resignation waits for.
_awaited_calls: Final[WeakKeyDictionary[Campaign, list[HoldView]]] = WeakKeyDictionary()


class _AutomaticElection(Election):
    _is_automatic = True


class _AsyncAutomaticElection(AsyncElection):
    _is_automatic = True


class _NotLeading(Enum):
    """Why this process cannot run a `@leader_only` function at present."""

    VACANT = auto()  # no process leads, so a campaign may succeed
    OTHER_LEADER = auto()  # another process holds the lock
    STEPPED_DOWN = auto()  # this process still holds the lock, but has lost the leadership or resigned
    UNSETTLED = auto()  # this process holds the lock, but polling found no campaign that uses it


class LeaderOnly:
    """A decorator that runs a function only in the process that leads an election. See `Cluster.leader_only`."""

    def __init__(self, node: Node, name: str, *, is_async: bool) -> None:
        if callable(name):
            raise UsageError('leader_only needs the name of an election: @cluster.leader_only("name")')
        self._node = shard_for(node, name)
        self._name = plain_name(name)
        self._is_async = is_async
        self._key = lock_spec(self._node, lock_name_of(self._name)).keys[0]

    def _leadership_gen(self) -> OpGen[Campaign | _NotLeading]:
        """Return the campaign through which this process leads the election, or the reason why there is none."""
        for _ in range(_POLLS_MAX):
            fields = yield from ask_gen(self._node, RequestKind.QUERY, Locks.info.encode(self._key))
            holder = LockReport.from_fields(fields).holder
            our_session = self._node.driver.view
            if holder is None:
                return _NotLeading.VACANT
            if holder.session != our_session.session_id:
                return _NotLeading.OTHER_LEADER
            # This process holds the lock. Find the campaign that won it among all the grants of its session.
            for campaign in list(our_session.grants.values()):
                if isinstance(campaign, Campaign) and campaign.spec.keys == (self._key,) and campaign.holds:
                    # If only running calls still hold the lock, the candidate has ended its own hold by resigning.
                    has_resigned = all(_is_hold_of_call(hold) for hold in campaign.holds)
                    if has_resigned or campaign.lost:
                        return _NotLeading.STEPPED_DOWN
                    return campaign
            yield Pause(_POLL_SECONDS)  # another thread or task is in the middle of winning or resigning
        return _NotLeading.UNSETTLED

    def _leadership_after_head_start_gen(self) -> OpGen[Campaign | _NotLeading]:
        """Run `_leadership_gen`. After a failure, first give other processes the time to fill a vacancy."""
        leadership = yield from self._leadership_gen()
        resigned = _resigned.get(root_of(self._node), set())
        if leadership is _NotLeading.VACANT and self._name in resigned:
            yield Pause(HEAD_START_SECONDS)
            resigned.discard(self._name)
            return (yield from self._leadership_gen())
        return leadership

    def _try_to_lead(self) -> Campaign | None:
        """Campaign if the election is vacant. Return the winning campaign if it is this process's, or else None."""
        leadership = self._node.run(self._leadership_after_head_start_gen())
        if leadership is _NotLeading.VACANT:
            with _for_the_process():
                _AutomaticElection(self._node, self._name).campaign(blocking=False)
            leadership = self._node.run(self._leadership_gen())  # another thread of this process may have won
        return None if isinstance(leadership, _NotLeading) else leadership

    async def _atry_to_lead(self) -> Campaign | None:
        leadership = await self._node.arun(self._leadership_after_head_start_gen())
        if leadership is _NotLeading.VACANT:
            with _for_the_process():
                await _AsyncAutomaticElection(self._node, self._name).campaign(blocking=False)
            leadership = await self._node.arun(self._leadership_gen())
        return None if isinstance(leadership, _NotLeading) else leadership

    @contextmanager
    def _calling(self, campaign: Campaign) -> Iterator[bool]:
        """
        Keep the leader's grant held while the function runs. Yield False if another thread has just released it.

        The function's transactions check the grant at commit, and a resignation only takes effect after it returns.
        """
        hold = Hold(lock=None, owner=None, acquisition=campaign, is_block=True)
        try:
            with _LeaderCall(campaign):
                is_held = campaign.retain(hold)  # only from here on does the hold keep the lock held
                if is_held:
                    hold.begin(campaign)
                yield is_held
        except BaseException:
            if hold.is_open and campaign.is_automatic:  # the application resigns its own candidates itself
                _awaited_calls.setdefault(campaign, [each for each in campaign.holds if _is_hold_of_call(each)])
            raise
        finally:
            hold.is_block = False  # later code in this thread or task must no longer count as holding the lock
            hold.abandon()  # this releases the lock only if no other hold remains, as after a resignation
            self._resign_if_due(campaign)

    def _resign_if_due(self, campaign: Campaign) -> None:
        awaited = _awaited_calls.get(campaign)
        if awaited is None or any(hold.is_open for hold in awaited):
            return
        _awaited_calls.pop(campaign, None)
        _resigned.setdefault(root_of(self._node), set()).add(self._name)
        for hold in campaign.holds:
            if not _is_hold_of_call(hold):
                hold.abandon()

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T | None]]: ...

    @overload
    def __call__(self, function: Callable[P, T]) -> Callable[P, T | None]: ...

    def __call__(self, function: Callable[..., Any]) -> Callable[..., Any]:
        is_coroutine_function = check_function(function, '@cluster.leader_only("name")', needs_async=self._is_async)
        if is_coroutine_function:

            @functools.wraps(function)
            async def awrapper(*args: Any, **kwargs: Any) -> Any:
                while campaign := await self._atry_to_lead():
                    try:
                        with self._calling(campaign) as is_held:
                            if is_held:
                                return check_result(function, await function(*args, **kwargs))
                    except Exception:
                        with suppress(CoordError):
                            await self._node.arun(_confirm_resignation_gen(campaign))
                        raise
                return None

            return awrapper

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            while campaign := self._try_to_lead():
                try:
                    with self._calling(campaign) as is_held:
                        if is_held:
                            return check_result(function, function(*args, **kwargs))
                except Exception:
                    with suppress(CoordError):
                        self._node.run(_confirm_resignation_gen(campaign))
                    raise
            return None

        return wrapper


class _LeaderCall(Activity):
    """
    A running call of a `@leader_only` function, registered so that `Cluster.close()` waits for it to return.

    As with a `with lock:` block, `close()` stops waiting if the grant is lost.
    """

    def __init__(self, campaign: Campaign) -> None:
        self._campaign = campaign
        name = f"a @leader_only call for {campaign.name.removeprefix(LOCK_PREFIX)!r}"
        super().__init__(campaign.spec.node.activities, ActivityKind.APPLICATION, name)

    @property
    def is_running(self) -> bool:
        return not self._campaign.lost


@contextmanager
def _for_the_process() -> Iterator[None]:
    """Keep the block's campaign out of the caller's context, whose code is only under the leadership during a call."""
    own_holds = hold_references.get()
    yield
    hold_references.set(own_holds)  # a campaign that raises leaves no hold behind


def _confirm_resignation_gen(campaign: Campaign) -> OpGen[None]:
    """If the leadership is being released in the background, wait briefly until other processes can see that."""
    if campaign.state == GrantState.RELEASED:
        yield campaign.release_request(BRIEF_RELEASE_WAIT_MS)


def _is_hold_of_call(hold: HoldView) -> bool:
    """Return True if `_calling` made `hold` for a running call, and False if it is a candidate's own hold."""
    return hold.owner is None
