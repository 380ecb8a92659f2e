"""
Where names and shards are. See docs/internals/adr/0015-shards.md.

Wire, Disk: all of this is fixed for ever. After a change, a cluster would look for its data in the wrong shard.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Final

from coordlib.errors import ConfigError

__all__ = [
    "EVENTS_TAG",
    "SHARDS_MAX",
    "check_count",
    "counts_in",
    "describe",
    "directory_of",
    "endpoint_of",
    "group_of",
    "mismatch",
    "place_of",
    "shard_of",
    "tag_of",
]

SHARDS_MAX: Final = 64
EVENTS_TAG: Final = "events"
"""The tag of streams without braces. It belongs to shard 0."""


def check_count(count: object) -> int:
    if type(count) is not int or not 1 <= count <= SHARDS_MAX:
        raise ConfigError(f"shards is a whole number from 1 to {SHARDS_MAX}; got {count!r}")
    return count


def tag_of(name: str, default: str = "") -> str:
    """
    The text between the first "{" and the next "}". If there is none: the default, or else the whole name.

    Source: Redis Cluster specification, "Hash tags".
    """
    tag, is_closed, _ = name.partition("{")[2].partition("}")
    return tag if tag and is_closed else default or name


def shard_of(tag: str, count: int) -> int:
    """The index of the shard that has the names with this tag."""
    if tag == EVENTS_TAG:
        return 0
    return int.from_bytes(sha256(tag.encode(errors="replace")).digest()[:8]) % count


def group_of(index: int, count: int) -> int:
    """The number of a shard's Raft group. It has the count, so nodes that count differently never work together."""
    return 0 if count == 1 else count * 256 + index


def place_of(group: int) -> tuple[int, int]:
    """The index of a group's shard, and the number of shards."""
    return group % 256, group // 256 or 1


def describe(group: int) -> str:
    index, count = place_of(group)
    return "a cluster without shards" if count == 1 else f"shard {index} of a cluster with shards={count}"


def mismatch(member: str, theirs: int, ours: int) -> str:
    """Why a node does not work with a member of another group."""
    return (
        f"member {member!r} answers for {describe(theirs)}, but this node needs {describe(ours)}. All members must have "
        "the number of shards with which the cluster was formed, and an endpoint must be the first port of a member"
    )


def endpoint_of(endpoint: str, index: int) -> str:
    """Where a shard of the member at this endpoint listens."""
    if not index:
        return endpoint
    if not endpoint.startswith("tcp://"):
        return f"{endpoint}-shard-{index}"
    host, _, port = endpoint.rpartition(":")
    return f"{host}:{int(port) + index}"


def directory_of(data_dir: str, index: int, count: int) -> str:
    return data_dir if count == 1 else f"{data_dir}/shard-{index}-of-{count}"


def counts_in(names: Iterable[str]) -> set[int]:
    """The numbers of shards that these names in a member's directory show."""
    return {
        int(match[1])
        for name in names
        if (match := re.fullmatch(r"shard-\d+-of-(\d+)(\.[0-9a-f]{32})?", name))
    }
