"""
The report that two unrelated database servers are registered under one resource name.

A sweep notices that when a pending branch was prepared on a server that it cannot reach under the branch's name. It
logs a warning, and leaves the name in a map on shard 0, where `coordlib doctor` finds it until it expires.
"""

from __future__ import annotations

from typing import Final

from coordlib import cbor
from coordlib.api.encoding.codec import encode_key
from coordlib.machine.maps import Maps
from coordlib.operations.request import OpGen
from coordlib.txn.recovery_requests import Recovery, request_gen
from coordlib.wire.messages import RequestKind

__all__ = ["SHARED_NAMES_MAP", "explain_shared_name", "publish_shared_name_gen"]

SHARED_NAMES_MAP: Final = b"coordlib.shared_names"

_KEPT_MS: Final = 3_600_000


def explain_shared_name(name: str) -> str:
    return (
        f"two unrelated database servers have the resource name {name!r}, and a process can only recover the branches "
        "on its own. Give each database a name of its own. If the database has instead moved to a new server, see "
        "`coordlib tx in-doubt`"
    )


def publish_shared_name_gen(name: str, recovery: Recovery) -> OpGen[None]:
    body = Maps.put_expiring.encode(SHARED_NAMES_MAP, encode_key(name), cbor.encode(True), _KEPT_MS, False)
    yield from request_gen(RequestKind.COMMAND, body, recovery, to=0)
