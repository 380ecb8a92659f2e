"""Tests of how a service decodes the arguments of a call."""

from __future__ import annotations

import math
from typing import Annotated, Any

import pydantic
import pytest

from coordlib import cbor
from coordlib.api.transactions.calls.signatures import Operation
from coordlib.errors import UsageError


@pytest.mark.parametrize("amount", [math.nan, 1 << 70])
def test_an_argument_that_no_correct_caller_can_send_is_refused(amount: float) -> None:
    def withdraw(amount: float) -> None: ...

    with pytest.raises(UsageError, match="was not called: argument amount"):
        Operation("withdraw", withdraw).decode_arguments(cbor.encode([[amount], {}]))


class Changes(pydantic.BaseModel):
    name: str = "none"
    size: int = 0


def test_a_validator_that_changes_one_argument_leaves_the_unset_fields_of_another_unset() -> None:
    def update(
        rows: Annotated[Any, pydantic.AfterValidator(lambda rows: rows[0].clear())], changes: Changes
    ) -> None: ...

    operation = Operation("update", update)
    (_, changes), _ = operation.decode_arguments(operation.encode_arguments([[["a", "b"]], Changes(size=1)], {}))
    assert changes.model_fields_set == {"size"}
