"""The expiry of map keys, and the conversion of a ttl between the caller's seconds and the cluster's milliseconds."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, Literal, NamedTuple

from coordlib.api.base import NOT_GIVEN, Node
from coordlib.config.model import milliseconds
from coordlib.errors import ConfigError

__all__ = [
    "DURATION_MS_MAX",
    "KeyExpiry",
    "Lifetime",
    "Marker",
    "Ttl",
    "decode_ttl",
    "encode_lifetime",
    "encode_ttl",
    "ttl_ms_of",
]

DURATION_MS_MAX: Final = 10**12  # about 31 years: the longest ttl, and the longest time for which history is kept
_ROUNDING_MS: Final = 2  # added to every ttl, because clocks are read in whole milliseconds


class KeyExpiry(NamedTuple):
    """When a key expires: after `ttl_ms`, with this process's session, or at the earlier of the two if both are set."""

    ttl_ms: int | None
    with_session: bool


type Ttl = float | Literal["keep"] | None
"""The argument `ttl` of a write that may overwrite a key. It replaces, keeps or drops the key's lifetime."""


class Marker(Enum):
    """The lifetimes that are not a time."""

    KEEP = auto()  # the key keeps its ttl and its session
    UNSTATED = auto()  # a plain put makes the key permanent, but a change of a key that has a lifetime is refused


type Lifetime = int | Marker | None
"""An encoded `Ttl`. A number is in milliseconds, and None makes the key permanent."""


def encode_lifetime(node: Node, ttl: Ttl) -> Lifetime:
    """Convert the argument `ttl`, which may be `NOT_GIVEN`. See `encode_ttl`."""
    if ttl is NOT_GIVEN:
        return Marker.UNSTATED
    if not isinstance(ttl, str):
        return encode_ttl(node, ttl)
    if ttl != "keep":
        raise ConfigError(f"ttl must be a number of seconds, 'keep' or None; got {ttl!r}")
    return Marker.KEEP


def ttl_ms_of(lifetime: Lifetime) -> int | None:
    """Return the new ttl that `lifetime` asks for, if any."""
    return None if isinstance(lifetime, Marker) else lifetime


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
