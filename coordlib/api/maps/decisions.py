"""
Conditional writes to maps outside a transaction, which the cluster decides in one log entry.

A write that does not say what happens to its key's lifetime is a `Maps.change_key`, which the state machine refuses if
the key has one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordlib.api.base import Node, ask_gen
from coordlib.api.buffer.lifetimes import lifetime_error
from coordlib.api.maps.expiry import Lifetime, Marker
from coordlib.errors import ConditionFailed, QuotaExceeded, StaleGrant
from coordlib.machine.commands import Part
from coordlib.machine.maps import Maps
from coordlib.machine.transaction_replies import TxDecision
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["command_gen", "decide_gen", "put_part"]


def command_gen(node: Node, body: bytes) -> OpGen[list[Any]]:
    """Send a command that writes to maps, and return its results. Explain a refusal to make a key permanent."""
    try:
        return (yield from ask_gen(node, RequestKind.COMMAND, body))
    except ConditionFailed as error:
        if "expiring_in" not in error.details:
            raise
        raise lifetime_error(error.details["expiring_in"]) from None


def put_part(name: bytes, key: bytes, value: bytes, lifetime: Lifetime) -> Part:
    """Return the write that sets `key` to `value`."""
    if lifetime is Marker.UNSTATED:
        return Maps.change_key.part(name, key, value)
    if lifetime is Marker.KEEP:
        return Maps.put_key.part(name, key, value, keeps_expiry=True)
    return Maps.put_key.part(name, key, value, lifetime)


def decide_gen(
    node: Node,
    guards: Sequence[tuple[bytes, int]],
    conditions: Sequence[Part],
    then: Sequence[Part],
    otherwise: Sequence[Part] = (),
) -> OpGen[TxDecision]:
    """
    Apply the writes `then` if all `conditions` hold, or else the writes `otherwise`.

    Raises:
        UsageError: A write would make a key permanent without saying so. Nothing was written.
        StaleGrant, QuotaExceeded: Nothing was written.
    """
    # To the cluster, this is a transaction with an empty id, which means that it has no participants.
    body = Transactions.decide.encode(b"", guards=guards, conditions=conditions, writes=then, otherwise=otherwise)
    fields = yield from command_gen(node, body)
    decision = TxDecision(*fields)
    if decision.reason == "lock-lost":
        raise StaleGrant("a lock that guards the write is no longer held; nothing was written")
    if decision.reason == "quota":
        raise QuotaExceeded("the write would exceed a replicated limit; nothing was written")
    return decision
