"""
The mapping from names to shards, and from shards to endpoints and directories.

Each shard is a separate Raft group. Every member runs all the shards, each with its own endpoint and directory. A
cluster "without shards" has exactly one.

An object's shard is chosen by hashing the *tag* of its name. The tag of "{order-17}-items" is "order-17", and a name
without braces is normally its own tag. Names with the same tag are therefore always on the same shard.

The wire protocol and the disk layout depend on these mappings. They must never change, or existing clusters would look
for their data in the wrong shard.

Clients route their own requests, because a process in front of the shards would decrypt them all on one core. A
transaction cannot span shards, because a shard would have to prepare, and then every command and read, even in a
cluster without shards, would have to respect the keys of prepared transactions. Streams without braces stay on shard 0,
because applications rely on one order of all events and store positions in 64 bits.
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
"""The hash tag of streams whose names have no braces. It always maps to shard 0."""

_GROUP_BASE: Final = 256
"""A Raft group number is `count * _GROUP_BASE + index`. The base exceeds `SHARDS_MAX`, so both can be recovered."""


def check_count(count: object) -> int:
    if type(count) is not int or not 1 <= count <= SHARDS_MAX:
        raise ConfigError(f"shards must be a whole number from 1 to {SHARDS_MAX}; got {count!r}")
    return count


def tag_of(name: str, default: str = "") -> str:
    """
    Return the hash tag of `name`, which is the text between the first "{" and the next "}".

    If the name has no tag, return `default`, or the whole name if `default` is empty.

    Source: Redis Cluster specification, "Hash tags".
    """
    _, _, after_brace = name.partition("{")
    tag, closing_brace, _ = after_brace.partition("}")
    if tag and closing_brace:
        return tag
    return default or name


def shard_of(tag: str, count: int) -> int:
    """Return the index of the shard, out of `count`, that stores the names with this hash tag."""
    if tag == EVENTS_TAG:
        return 0
    digest = sha256(tag.encode(errors="replace")).digest()
    return int.from_bytes(digest[:8]) % count


def group_of(index: int, count: int) -> int:
    """
    Return the Raft group number of shard `index`, which is 0 in a cluster without shards.

    The number also encodes `count`, so that nodes that disagree on the number of shards never join the same group.
    """
    return 0 if count == 1 else count * _GROUP_BASE + index


def place_of(group: int) -> tuple[int, int]:
    """Decode a Raft group number into the shard index and the number of shards. This is the inverse of `group_of`."""
    count, index = divmod(group, _GROUP_BASE)
    return index, count or 1  # a cluster without shards has group 0


def describe(group: int) -> str:
    index, count = place_of(group)
    return "a cluster without shards" if count == 1 else f"shard {index} of a cluster with shards={count}"


def mismatch(member: str, theirs: int, ours: int) -> str:
    """Return the error message for a member that serves the Raft group `theirs` when this node expects `ours`."""
    return (
        f"member {member!r} answers for {describe(theirs)}, but this node needs {describe(ours)}. All "
        "members must have the number of shards with which the cluster was formed, and an endpoint must be "
        "the first port of a member"
    )


def endpoint_of(endpoint: str, index: int) -> str:
    """
    Return the endpoint of shard `index`, given the configured endpoint of its member.

    Shard 0 uses that endpoint itself. The others use the following TCP ports, or a suffix if there are no ports.
    """
    if not index:
        return endpoint
    if not endpoint.startswith("tcp://"):
        return f"{endpoint}-shard-{index}"
    host, _, port = endpoint.rpartition(":")
    return f"{host}:{int(port) + index}"


def directory_of(data_dir: str, index: int, count: int) -> str:
    return data_dir if count == 1 else f"{data_dir}/shard-{index}-of-{count}"


def counts_in(names: Iterable[str]) -> set[int]:
    """
    Return the shard counts that appear in `names`, the entries of a member's data directory.

    A count appears in the name of a shard's directory, such as "shard-1-of-4". It also appears in the marker file that
    shows that the shard has existed, whose name adds a dot and the id of the disk (see `storage.shards`).
    """
    counts = set()
    for name in names:
        match = re.fullmatch(r"shard-\d+-of-(?P<count>\d+)(\.[0-9a-f]{32})?", name)
        if match:
            counts.add(int(match["count"]))
    return counts
