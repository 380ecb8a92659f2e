"""
Merge strategies for the keys of eventual maps (state-based CRDTs).

Each process writes to its own replica of a map, so two processes can change a key concurrently. The map's strategy
decides what the key holds once their replicas have exchanged those changes.

The *state* of a key is a byte string with its value and whatever is needed to merge it. `merge` is commutative,
associative and idempotent, so replicas that have received the same states, in any order and any number of times, end up
with identical bytes. A state is *live* if it holds a value. Deleting a key leaves a *tombstone*, a state without a
value, which keeps an older state from bringing the key back.

`base` defines the interface, and these modules implement it:

* `last_writer_wins` keeps the value that was written last.
* `causal` has "keep-all", which keeps all concurrently written values until the key is written again; "set", in which
  an add wins over a concurrent remove; and "max" and "min", which keep the greatest or the smallest value.
* `counter` keeps a sum.

A key's whole state is sent when it changes, which suits small values but not long texts. Sending operations instead
would need exactly-once delivery in causal order. pycrdt is not used because its maps pick the winner by client id
instead of time, have none of the other strategies, and never forget a deleted key or a former writer.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from coordlib.errors import UsageError
from coordlib.eventual.strategies.base import Strategy
from coordlib.eventual.strategies.causal import Causal, sort_key
from coordlib.eventual.strategies.counter import CounterStrategy
from coordlib.eventual.strategies.last_writer_wins import LastWriterWins

__all__ = ["STRATEGIES", "strategy_number"]

STRATEGIES: Final[dict[int, Strategy]] = {
    1: LastWriterWins(),
    2: Causal("keep-all"),
    3: Causal("set"),
    4: Causal("max", partial(max, key=sort_key)),
    5: Causal("min", partial(min, key=sort_key)),
    6: CounterStrategy(),
}
"""The strategies, keyed by the numbers that identify them on the wire and on disk. Numbers must never be reused."""


def strategy_number(name: str) -> int:
    """Return the number that identifies the strategy called `name`, or raise UsageError if there is none."""
    for number, strategy in STRATEGIES.items():
        if strategy.name == name:
            return number
    names = ", ".join(repr(strategy.name) for strategy in STRATEGIES.values())
    raise UsageError(f"resolve={name!r} is not known; use one of {names}")
