"""Tests of how a service decodes the arguments of a call."""

from __future__ import annotations

import math

import pytest

from coordlib import cbor
from coordlib.api.transactions.signatures import Operation
from coordlib.errors import UsageError


@pytest.mark.parametrize("amount", [math.nan, 1 << 70])
def test_an_argument_that_no_correct_caller_can_send_is_refused(amount: float) -> None:
    def withdraw(amount: float) -> None: ...

    with pytest.raises(UsageError, match="was not called: argument amount"):
        Operation("withdraw", withdraw).decode_arguments(cbor.encode([[amount], {}]))
