"""The implementation of `Cluster.once_per`, which picks one process per period to do some work."""

from __future__ import annotations

from coordlib.api.base import Node, encode_name
from coordlib.api.encoding.codec import encode_key, encode_value
from coordlib.api.maps.backends import ReplicatedMap
from coordlib.api.maps.expiry import encode_ttl
from coordlib.api.on_commit.deferral import check_not_retried
from coordlib.config.model import milliseconds
from coordlib.errors import KeyExists
from coordlib.operations.request import OpGen

__all__ = ["once_per_gen"]


def once_per_gen(node: Node, name: str, seconds: float) -> OpGen[bool]:
    """
    Return True for only one caller per period of `seconds`. This implements `Cluster.once_per`.

    The winner inserts a key, which the cluster removes at the end of the period. Periods count from the last winner,
    because two schedulers that fire at the full hour could fall on both sides of a fixed boundary, and both would run.
    """
    encode_name(name, "period")  # validates the name
    # Validate the period, up to about 30 years. This also rejects None, which `encode_ttl` would take as no expiry.
    milliseconds(seconds, "seconds", high=10**12)
    check_not_retried(f"once_per({name!r})", "a retry would find the period used up")
    periods = ReplicatedMap(node, b"coordlib.once_per")
    key = encode_key(name)
    is_taken = yield from periods.contains_gen(key)
    if is_taken:
        return False  # the insert would fail too, but unlike this read, it would cost a log entry
    # Raise if the cluster object is closing, so that the period is left to a process that can still do the work.
    node.activities.check_accepts(f"once_per({name!r})")
    try:
        yield from periods.insert_gen(key, encode_value(None), guard=None, ttl_ms=encode_ttl(node, seconds))
    except KeyExists:
        return False
    return True
