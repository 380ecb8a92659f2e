"""How long a mint waits, and how large a window it requests."""

from __future__ import annotations

from typing import Any

import pytest

from coordlib.api.ids import _IdsBase
from coordlib.cbor import decode, encode
from coordlib.errors import Overloaded
from coordlib.ids.layout import DEFAULT
from coordlib.ids.minter import NeedsWait
from coordlib.machine.ids import IdWindows
from coordlib.ops.request import OpGen, Pause, Request
from coordlib.testing.simulation.processes import ImpatientNode


def test_a_mint_ends_at_its_deadline_if_the_clock_goes_back() -> None:
    """If the clock goes back by an hour, the call still takes only the request timeout."""
    now_ms = 5_000_000
    began: list[Any] = []
    ids = _IdsBase(
        ImpatientNode(lambda: now_ms, 2000),
        "orders",
        DEFAULT,
        10_000,
        clock_ns=lambda: now_ms * 1_000_000,
        begin=began.append,
    )
    ids._minter.install(0, 1, 20_000, 1)
    ids._minter.mint()
    now_ms -= 3_600_000
    operation = ids._mint_gen()
    assert next(operation) == Pause(2.0)
    now_ms += 2000
    with pytest.raises(Overloaded, match="no id was minted"):
        operation.send(b"")
    with pytest.raises(NeedsWait):
        ids._minter.mint()
    assert began == []


def test_a_window_ends_just_after_the_last_id() -> None:
    """A renewal that ends before the last id is repeated, longer by the lag of the date."""
    began: list[OpGen[None]] = []
    ids = _IdsBase(
        ImpatientNode(lambda: 0, 2000), "orders", DEFAULT, 10_000, clock_ns=lambda: 0, begin=began.append
    )
    ids._ask()
    (operation,) = began
    step = next(operation)
    asked = []
    # Granted at 50,000. Then the date is 45,000: a window of 10,000 would end before the present one.
    for reply in ((0, 3, 1, 50_000, 60_000, 50_000, 1), (0, 60_000, 45_000), (0, 70_000, 45_000)):
        assert isinstance(step, Request)
        number, *arguments = decode(step.body)
        asked.append(arguments[2 if number == IdWindows.lease.number else 3])
        try:
            step = operation.send(encode(reply))
        except StopIteration:
            ids._asking.clear()
            ids._ask()
            operation = began[-1]
            step = next(operation)
    assert asked == [10_000, 10_000, 25_000]
    operation.close()
