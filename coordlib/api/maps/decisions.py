"""
Conditional writes to maps outside a transaction, which the cluster decides in one log entry.

A write that does not say what happens to its key's lifetime is a `Maps.change_key`, which the state machine refuses if
the key has one. Members of 0.7.0 would stop at that write, so the leader refuses it until the last of them is upgraded.
The client then checks the lifetimes itself and sends plain writes, which misses a lifetime that a key gets in between.

The client remembers that refusal. Trying every time would be slower, and the refusal of a request that had to be resent
leaves its outcome unknown.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from coordlib.api.base import Node, ask_gen
from coordlib.api.buffer.lifetimes import has_lifetimes_gen, lifetime_error
from coordlib.api.buffer.write_set import Place
from coordlib.api.maps.expiry import Lifetime, Marker
from coordlib.errors import ConditionFailed, QuotaExceeded, RemoteProtocolError, StaleGrant, UpgradeNeeded
from coordlib.machine.commands import Part
from coordlib.machine.maps import Maps
from coordlib.machine.transaction_replies import TxDecision
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["TOO_NEW", "command_gen", "decide_gen", "put_part"]

TOO_NEW: Final = (UpgradeNeeded, RemoteProtocolError)
"""The errors for a command that some member does not know. A leader that does not know it raises the second."""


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
    if not node.upgrade.is_pending:
        try:
            return (yield from _send_gen(node, guards, conditions, then, otherwise))
        except TOO_NEW:
            node.upgrade.is_pending = True
    yield from _check_lifetimes_gen(node, conditions, then, otherwise)
    return (yield from _send_gen(node, guards, conditions, _as_plain_writes(then), _as_plain_writes(otherwise)))


def _send_gen(
    node: Node,
    guards: Sequence[tuple[bytes, int]],
    conditions: Sequence[Part],
    then: Sequence[Part],
    otherwise: Sequence[Part],
) -> OpGen[TxDecision]:
    # To the cluster, this is a transaction with an empty id, which means that it has no participants.
    body = Transactions.decide.encode(b"", guards=guards, conditions=conditions, writes=then, otherwise=otherwise)
    fields = yield from command_gen(node, body)
    decision = TxDecision(*fields)
    if decision.reason == "lock-lost":
        raise StaleGrant("a lock that guards the write is no longer held; nothing was written")
    if decision.reason == "quota":
        raise QuotaExceeded("the write would exceed a replicated limit; nothing was written")
    return decision


def _check_lifetimes_gen(
    node: Node, conditions: Sequence[Part], then: Sequence[Part], otherwise: Sequence[Part]
) -> OpGen[None]:
    """Refuse the writes as the state machine would."""
    keys_by_map: defaultdict[bytes, list[bytes]] = defaultdict(list)
    for name, key in _changed_places([*then, *otherwise]):
        keys_by_map[name].append(key)
    expiring: set[Place] = set()
    for name, keys in keys_by_map.items():
        lifetimes = yield from has_lifetimes_gen(node, name, keys)
        expiring.update((name, key) for key in keys if lifetimes[key])
    if not expiring:
        return
    failed, _revision = yield from ask_gen(node, RequestKind.QUERY, Transactions.read.encode(conditions))
    for name, key in _changed_places(then if failed < 0 else otherwise):
        if (name, key) in expiring:
            raise lifetime_error(name)


def _changed_places(writes: Sequence[Part]) -> list[Place]:
    return [(name, key) for number, name, key, *_ in writes if number == Maps.change_key.number]


def _as_plain_writes(writes: Sequence[Part]) -> list[Part]:
    return [Maps.put_key.part(*write[1:]) if write[0] == Maps.change_key.number else write for write in writes]
