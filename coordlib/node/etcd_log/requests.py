"""
The part of etcd's API that a member uses, expressed as data.

`EtcdLog` produces these requests without performing any I/O. A client then executes them: either the real `EtcdClient`
or the simulator's.

Three terms come from etcd. The *revision* is a counter of the whole store, which rises with each write. A *lease*
expires unless it is renewed within its time to live (TTL), and the keys that are attached to it are then deleted. A
*watch* reports the changes to a range of keys.

Keys are relative: the client adds the cluster's prefix to each key that it sends, and strips it from each key that it
receives.

Each request receives exactly one reply, which is `Failed` if nothing else arrives within a few seconds. The exception
is a `WatchRange`, which receives any number of `WatchReply` messages until it fails. The client never repeats a request
that etcd may have executed, and does not guarantee the order of requests.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

__all__ = [
    "Compare",
    "DeleteOp",
    "EtcdReply",
    "EtcdRequest",
    "Failed",
    "GetOp",
    "GrantLease",
    "Item",
    "LeaseReply",
    "PutOp",
    "RenewLease",
    "RevokeLease",
    "Txn",
    "TxnReply",
    "WatchRange",
    "WatchReply",
]


class Compare(NamedTuple):
    """A condition in a transaction, which holds if `key` has the given `value`."""

    key: bytes
    value: bytes  # b"" means that the key must not exist; stored values are never empty


class GetOp(NamedTuple):
    """An operation that reads one key, or all keys from `key` up to but not including `end`, in ascending order."""

    key: bytes
    end: bytes = b""  # b"" to read only `key`
    limit: int = 0  # the maximum number of keys, or 0 for no limit


class PutOp(NamedTuple):
    """
    An operation that writes one key.

    If a `lease` is given, the key is deleted when that lease expires. If it already has, the reply is `Failed`.
    """

    key: bytes
    value: bytes
    lease: int = 0  # 0 for no lease


class DeleteOp(NamedTuple):
    """An operation that deletes one key, or all keys from `key` up to but not including `end`."""

    key: bytes
    end: bytes = b""  # b"" to delete only `key`


class Txn(NamedTuple):
    """
    A transaction that performs all its operations if all its conditions hold. The reply is a `TxnReply`.

    It is atomic and linearizable, even if it only reads.
    """

    conditions: tuple[Compare, ...]
    operations: tuple[GetOp | PutOp | DeleteOp, ...]


class GrantLease(NamedTuple):
    """A request for a new lease. etcd chooses the lease id and may grant a longer TTL. The reply is a `LeaseReply`."""

    ttl_seconds: int


class RenewLease(NamedTuple):
    """A request to keep a lease alive for another TTL. The reply is a `LeaseReply`."""

    lease: int


class RevokeLease(NamedTuple):
    """
    A request to revoke a lease and delete its keys.

    The reply is a `LeaseReply`, even if the lease had already expired.
    """

    lease: int


class WatchRange(NamedTuple):
    """
    A request to watch the keys from `key` up to but not including `end`, starting with the changes made at `revision`.

    It cancels the member's previous watch, which need not receive a final reply. The watch ends with `Failed`, for
    example if etcd has already discarded (compacted) its history at that revision.
    """

    key: bytes
    end: bytes
    revision: int


class Item(NamedTuple):
    key: bytes
    value: bytes  # in a `WatchReply`, b"" means that the key was deleted


class TxnReply(NamedTuple):
    revision: int  # the revision of the whole store after the transaction
    is_done: bool  # True if the conditions held
    items: tuple[Item, ...]  # the results of all `GetOp` operations, in order


class LeaseReply(NamedTuple):
    lease: int
    ttl_seconds: int  # 0 if the lease has expired or been revoked


class WatchReply(NamedTuple):
    items: tuple[Item, ...]


class Failed(NamedTuple):
    """The reply to a request that failed or timed out. etcd may have executed the request, or may still do so."""

    reason: str  # a message that explains what happened and what to do
    is_final: bool = False  # the settings are wrong, so a member that is starting gives up
    is_full: bool = False  # etcd has reached its quota


EtcdRequest: TypeAlias = Txn | GrantLease | RenewLease | RevokeLease | WatchRange
EtcdReply: TypeAlias = TxnReply | LeaseReply | WatchReply | Failed
