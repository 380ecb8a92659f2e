"""
Finding out which keys have a *lifetime*, which is a ttl or a session with which they end.

Invariant: a change of a value never makes its key permanent unless the caller has said so. A transaction knows the
lifetimes of the keys that it has read, and refuses such a write itself. For other changes, see `maps.decisions`.

A key's lifetime changes only when the key is written. A transaction commits only if the keys that it has read have not
been written since, so it may ask for a lifetime at any time after the read.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain

from coordlib.api.base import Node, ask_gen
from coordlib.api.buffer.paging import first_batch
from coordlib.errors import UsageError
from coordlib.machine.maps import Maps
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["has_lifetimes_gen", "lifetime_error"]


def lifetime_error(name: bytes) -> UsageError:
    """Return the refusal of a write that would make a key permanent. It omits the key, which is often a secret."""
    return UsageError(
        f"a key of map {name.decode()!r} has a ttl or is ephemeral, and this change of its value would make it "
        "permanent. Nothing was written. Pass ttl='keep' to keep the key's lifetime, a number of seconds to replace "
        "it, or ttl=None to drop it. In place of m[key] = value, write m.put(key, value, ttl=...)"
    )


def has_lifetimes_gen(
    node: Node, name: bytes, keys: Sequence[bytes], likely_next: Iterable[bytes] = ()
) -> OpGen[dict[bytes, bool]]:
    """
    Return whether each of `keys` has a lifetime.

    Args:
        likely_next: More keys, of which the result includes as many as fit into the same requests.
    """
    found: dict[bytes, bool] = {}
    while unknown := [key for key in keys if key not in found]:
        batch = first_batch(chain(unknown, likely_next))
        flags, _ = yield from ask_gen(node, RequestKind.QUERY, Maps.lifetimes.encode(name, batch))
        found.update(zip(batch, flags, strict=True))
    return found
