"""The expiry of map keys, and the conversion of a ttl between the caller's seconds and the cluster's milliseconds."""

from __future__ import annotations

from typing import Final, NamedTuple

from coordlib.api.base import Node
from coordlib.config.model import milliseconds

__all__ = ["DURATION_MS_MAX", "KeyExpiry", "decode_ttl", "encode_ttl"]

DURATION_MS_MAX: Final = 10**12  # about 31 years: the longest ttl, and the longest time for which history is kept
_ROUNDING_MS: Final = 2  # added to every ttl, because clocks are read in whole milliseconds


class KeyExpiry(NamedTuple):
    """When a key expires: after `ttl_ms`, with this process's session, or at the earlier of the two if both are set."""

    ttl_ms: int | None
    with_session: bool


def encode_ttl(node: Node, seconds: float | None) -> int | None:
    """
    Convert a ttl in seconds to milliseconds of the cluster's elapsed time.

    The cluster's clock may run faster than the caller's, by up to the setting `drift_bound`. The result includes a
    margin for that and for rounding, so that a key never expires early.

    Raises:
        ConfigError: `seconds` is not a positive duration.
    """
    if seconds is None:
        return None
    ttl_ms = milliseconds(seconds, "ttl", high=DURATION_MS_MAX)
    return ttl_ms * (100 + node.drift_percent) // 100 + _ROUNDING_MS


def decode_ttl(node: Node, ttl_ms: int) -> float:
    """Convert `ttl_ms` back to seconds, removing the margin that `encode_ttl` added."""
    without_margin_ms = max(0, ttl_ms - _ROUNDING_MS) * 100 // (100 + node.drift_percent)
    return without_margin_ms / 1000
