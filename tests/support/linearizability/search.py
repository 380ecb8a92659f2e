"""
Search for a legal order of operations, using Wing and Gong's algorithm with Lowe's memoization.

An order is legal if it meets three conditions:

- It contains every operation that returned. These are the required operations.
- The model accepts every output when the operations are applied in this order.
- If operation A returned before operation B was called, A comes before B.

An operation with an unknown outcome is optional: it may appear anywhere after its call, or be left out.

The search appends one operation at a time, and backtracks when no operation can come next. To avoid repeating work, it
remembers the positions that it has visited. A position consists of the model's state and the set of required operations
applied so far. To save memory, this set is stored as a bitmap that starts at the first operation not yet applied.

The search may reach the same position again with different optional operations. It skips the position if an earlier
visit used a subset of those operations, because that visit had all the choices that are left now.

Sources: Wing and Gong, "Testing and verifying concurrent objects", JPDC 1993; Lowe, "Testing for
linearizability", CCPE 2017; Porcupine (github.com/anishathalye/porcupine) for the linked list used in backtracking.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, NamedTuple

from tests.support.linearizability.models import IMPOSSIBLE, Model, Step

__all__ = ["SearchResult", "find_order"]

_CHECK_TIME_STEPS: Final = 256


class SearchResult(NamedTuple):
    """
    The result of a search.

    Args:
        result: "legal" if an order was found, "illegal" if none exists, or "unknown" if the search reached its step
            limit or time limit.
        order: The order that was found, as indexes into the list of steps. If the search did not succeed, this is the
            longest legal sequence that it found.
        steps: The number of calls to the model.
    """

    result: Literal["legal", "illegal", "unknown"]
    order: tuple[int, ...]
    steps: int


def find_order(
    model: Model, steps: Sequence[Step], *, steps_max: int, is_timed_out: Callable[[], bool] | None = None
) -> SearchResult:
    """
    Search for a legal order of the steps.

    Args:
        steps: The steps, sorted by call time.
        steps_max: The maximum number of calls to the model, which bounds time and memory.
        is_timed_out: Polled periodically. The search stops when it returns True.
    """
    return _Search(model, steps, steps_max, is_timed_out).run()


class _Search:
    """
    The state of one backtracking search.

    A step is pending until the search adds it to the order. Each step has two events: event `n` is the call of step
    `n`, and event `count + n` is its return. The pending events are kept in a doubly linked list (`_next` and
    `_previous`), sorted by time.

    Steps with an unknown outcome have no return time. They are kept separately in `_optional`, and are tried last.
    """

    def __init__(
        self, model: Model, steps: Sequence[Step], steps_max: int, is_timed_out: Callable[[], bool] | None
    ) -> None:
        self._model = model
        self._steps = steps
        self._steps_max = steps_max
        self._is_timed_out = is_timed_out
        count = self._count = len(steps)
        self._required = [n for n in range(count) if steps[n].is_required]
        self._optional = [n for n in range(count) if not steps[n].is_required]
        # At equal times calls come before returns, so an operation that starts just as another ends overlaps it.
        events: list[tuple[int, bool, int]] = []
        for n in self._required:
            returned = steps[n].return_ns
            assert returned is not None
            events += [(steps[n].call_ns, False, n), (returned, True, count + n)]
        events.sort()
        self._head = 2 * count
        order = [self._head, *(event for _, _, event in events), self._head]
        self._next = [0] * (2 * count + 1)
        self._previous = [0] * (2 * count + 1)
        for before, after in itertools.pairwise(order):
            self._next[before] = after
            self._previous[after] = before

    def run(self) -> SearchResult:
        model_apply, steps, count, head = self._model.apply, self._steps, self._count, self._head
        following, optional, is_timed_out = self._next, self._optional, self._is_timed_out
        # Required steps are ranked by call time. Those ranked below `base` are done, as are those in the bitmap
        # `window`.
        rank = {n: place for place, n in enumerate(self._required)}
        place_of = {n: place for place, n in enumerate(optional)}
        done_count = base = window = used = 0
        state = self._model.initial
        memory: dict[tuple[int, int, Any], list[int]] = {(base, window, state): [used]}
        stack: list[tuple[int, int, int, int, Any]] = []  # (step, base, window, used, state) for backtracking
        best: tuple[int, ...] = ()
        best_count = model_calls = 0
        event = following[head]
        place = 0  # index into `optional`, whose steps are tried after the required ones
        while done_count < len(rank):
            # Pick a candidate: first the required steps called before the earliest return, then the optional ones.
            number = event
            if event >= count:
                place = self._next_unknown(place, used, event)
                if place == len(optional):
                    # No step can come next, so backtrack. Remember the longest order so far, preferring the one with
                    # the fewest optional steps.
                    if done_count > best_count or (done_count == best_count and len(stack) < len(best)):
                        best_count, best = done_count, tuple(entry[0] for entry in stack)
                    if not stack:
                        return SearchResult("illegal", best, model_calls)
                    number, base, window, used, state = stack.pop()
                    if number in rank:
                        done_count -= 1
                        self._relink(number)
                        event, place = following[number], 0
                    else:
                        event, place = self._first_return(), place_of[number] + 1
                    continue
                number = optional[place]
            if model_calls >= self._steps_max or (
                is_timed_out is not None and model_calls % _CHECK_TIME_STEPS == 0 and is_timed_out()
            ):
                return SearchResult("unknown", max(best, tuple(entry[0] for entry in stack), key=len), model_calls)
            model_calls += 1
            # Take the step if the model accepts it and it leads to a new position.
            after = model_apply(state, steps[number])
            if after is not IMPOSSIBLE:
                base_after, window_after, used_after = base, window, used
                if event < count:
                    window_after |= 1 << (rank[number] - base)
                    while window_after & 1:
                        window_after >>= 1
                        base_after += 1
                else:
                    used_after |= 1 << place
                visits = memory.setdefault((base_after, window_after, after), [])
                if all(visit & ~used_after for visit in visits):
                    visits.append(used_after)
                    stack.append((number, base, window, used, state))
                    base, window, used, state = base_after, window_after, used_after, after
                    if event < count:
                        done_count += 1
                        self._unlink(number)
                    event, place = following[head], 0
                    continue
            if event < count:
                event = following[event]
            else:
                place += 1
        return SearchResult("legal", tuple(entry[0] for entry in stack), model_calls)

    def _next_unknown(self, place: int, used: int, event: int) -> int:
        """
        Return the index in `self._optional` of the next step to try, or `len(self._optional)` if there is none.

        Args:
            place: The index at which to start looking.
            used: A bitmap of the steps to skip, because they have already been taken.
            event: The first return event in the linked list. Steps that start after this event cannot come next.
        """
        bound = self._steps[event - self._count].return_ns
        assert bound is not None
        while place < len(self._optional):
            if self._steps[self._optional[place]].call_ns > bound:
                break
            if not used >> place & 1:
                return place
            place += 1
        return len(self._optional)

    def _first_return(self) -> int:
        event = self._next[self._head]
        while event < self._count:
            event = self._next[event]
        return event

    def _unlink(self, number: int) -> None:
        for event in (number, number + self._count):
            before, after = self._previous[event], self._next[event]
            self._next[before] = after
            self._previous[after] = before

    def _relink(self, number: int) -> None:
        # A removed event still points to its neighbours, so relinking in reverse order restores the list.
        for event in (number + self._count, number):
            before, after = self._previous[event], self._next[event]
            self._next[before] = self._previous[after] = event
