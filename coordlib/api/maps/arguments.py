"""The handling of arguments that linearizable, sequential and eventual maps have in common."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, Never, cast

from coordlib.api.base import NOT_GIVEN
from coordlib.errors import UsageError

__all__ = ["TYPED_NONE", "Consistency", "is_sequential", "updated_items"]

TYPED_NONE: Never = cast("Never", None)
"""None, typed so that it can be the default of a parameter of any type, as in `setdefault`."""


Consistency = Literal["linearizable", "sequential", "eventual"]
"""The values of the argument `consistency` of `Cluster.map`."""


def is_sequential(consistency: str, resolve: str | None = None) -> bool:
    """
    Validate `consistency` and return True if it is "sequential". The caller has already handled "eventual".

    Raises:
        UsageError: The consistency level is unknown, or `resolve` was given although only eventual maps accept it.
    """
    if consistency not in ("linearizable", "sequential"):
        raise UsageError(f"consistency must be 'linearizable', 'sequential' or 'eventual'; got {consistency!r}")
    if resolve is not None:
        raise UsageError(f"resolve= needs consistency='eventual': a {consistency} map has no conflicts")
    return consistency == "sequential"


def updated_items(other: Any, pairs: dict[str, Any], ttl: object) -> list[tuple[Any, Any]]:
    """
    Convert the arguments of `update(other, ttl=ttl, **pairs)` to a list of (key, value) pairs.

    Raises:
        UsageError: `ttl` could be meant as a key, as it would be for a dict. That is the case in `update(ttl=60)` and
            `update(a=1, ttl=60)`, but not in `update({"a": 1}, ttl=60)`.
    """
    if ttl is not NOT_GIVEN and (pairs or other is NOT_GIVEN):
        raise UsageError(
            "ttl= of update() could be meant as a key here; nothing was written. Give all keys in a mapping: "
            "update({'a': 1}, ttl=60), or update({'ttl': 60})"
        )
    if other is NOT_GIVEN:
        other = ()
    elif isinstance(other, Mapping):
        other = other.items()
    elif hasattr(other, "keys"):
        other = [(key, other[key]) for key in other.keys()]  # noqa: SIM118  # the protocol of dict.update
    return [*other, *pairs.items()]
