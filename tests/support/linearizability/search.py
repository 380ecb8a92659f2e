"""Search for a legal order of operations: Wing and Gong's algorithm with Lowe's memory.

A legal order has every operation that returned. If one operation returned before another was called, it comes first.
The model accepts all outputs in this order. An operation with an unknown outcome may come anywhere after its call, or
be left out.

The search adds one operation after the other. When none can follow, it removes the last one and tries another. It
remembers each position it has reached: (operations done, state). The operations done are a bitmap that begins at the
first one not done, so it stays short in a long history. Of two visits with the same position, the one that has used
fewer unknown operations can reach everything that the other can.

What must not live here: the legal behaviour (`models`), and texts for people (`explanation`).

Sources: Wing and Gong, "Testing and verifying concurrent objects", JPDC 1993; Lowe, "Testing for
linearizability", CCPE 2017; Porcupine (github.com/anishathalye/porcupine) for the undoable list.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, NamedTuple

from tests.support.linearizability.models import IMPOSSIBLE, Model, Step

__all__ = ["Found", "find_order"]

_CHECK_TIME_STEPS: Final = 256


class Found(NamedTuple):
    """
    The result of a search.

    Args:
        result: "unknown" if the budget or the time was used up.
        order: Numbers of the steps in a legal order. If there is none, one of the longest legal beginnings.
        steps: Number of calls of the model.
    """

    result: Literal["legal", "illegal", "unknown"]
    order: tuple[int, ...]
    steps: int


def find_order(
    model: Model, steps: Sequence[Step], *, steps_max: int, is_timed_out: Callable[[], bool] | None = None
) -> Found:
    """
    Search for a legal order of the steps.

    Args:
        steps: Sorted by call.
        steps_max: Most calls of the model. This limits time and memory.
        is_timed_out: Called now and then. True ends the search.
    """
    return _Search(model, steps, steps_max, is_timed_out).run()


class _Search:
    """
    One search.

    `_next` and `_previous` link the events of the steps not done yet: event n is the call of step n, event count + n
    its return. Steps with an unknown outcome never return, and are tried last, so they are in a list of their own.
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
        # At equal times calls come before returns, so operations that touch count as overlapping.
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

    def run(self) -> Found:
        model_apply, steps, count, head = self._model.apply, self._steps, self._count, self._head
        following, optional, is_timed_out = self._next, self._optional, self._is_timed_out
        # Required steps done, numbered by call: all below `base`, and those in the bitmap `window`.
        rank = {n: place for place, n in enumerate(self._required)}
        place_of = {n: place for place, n in enumerate(optional)}
        done_count = base = window = used = 0
        state = self._model.initial
        memory: dict[tuple[int, int, Any], list[int]] = {(base, window, state): [used]}
        stack: list[tuple[int, int, int, int, Any]] = []  # (step, base, window, used, state) before each
        best: tuple[int, ...] = ()
        best_count = asked = 0
        event = following[head]
        place = 0  # in `optional`, tried after the required steps
        while done_count < len(rank):
            # -- the next candidate: required steps called before the first return, then optional ones
            number = event
            if event >= count:
                place = self._next_unknown(place, used, event)
                if place == len(optional):
                    # -- none can follow: remove the last one
                    # Among equals, keep the one with the fewest optional steps.
                    if done_count > best_count or (done_count == best_count and len(stack) < len(best)):
                        best_count, best = done_count, tuple(entry[0] for entry in stack)
                    if not stack:
                        return Found("illegal", best, asked)
                    number, base, window, used, state = stack.pop()
                    if number in rank:
                        done_count -= 1
                        self._put_back(number)
                        event, place = following[number], 0
                    else:
                        event, place = self._first_return(), place_of[number] + 1
                    continue
                number = optional[place]
            if asked >= self._steps_max or (
                is_timed_out is not None and asked % _CHECK_TIME_STEPS == 0 and is_timed_out()
            ):
                return Found("unknown", max(best, tuple(entry[0] for entry in stack), key=len), asked)
            asked += 1
            # -- check that it can follow, and leads to a new position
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
                        self._take_out(number)
                    event, place = following[head], 0
                    continue
            if event < count:
                event = following[event]
            else:
                place += 1
        return Found("legal", tuple(entry[0] for entry in stack), asked)

    def _next_unknown(self, place: int, used: int, event: int) -> int:
        """Return the next unused place in `optional` whose step was called before this return event, or its end."""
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

    def _take_out(self, number: int) -> None:
        for event in (number, number + self._count):
            before, after = self._previous[event], self._next[event]
            self._next[before] = after
            self._previous[after] = before

    def _put_back(self, number: int) -> None:
        # In reverse order, as each event still knows its neighbours.
        for event in (number + self._count, number):
            before, after = self._previous[event], self._next[event]
            self._next[before] = self._previous[after] = event
