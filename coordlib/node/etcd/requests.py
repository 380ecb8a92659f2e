"""
The part of etcd's API that a member uses, as data. A client of real servers carries it out, or the simulator.

Keys are relative: the client puts the cluster's prefix before each key, and takes it off again.

Each request has a number. It gets exactly one reply, at the latest `Failed` after a few seconds. A `WatchRange` gets any
number of `WatchReply` before that. The client repeats nothing, and need not keep the order of requests.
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
    """A condition: the key has this value."""

    key: bytes
    value: bytes  # b"": the key does not exist. No stored value is empty


class GetOp(NamedTuple):
    """Read one key, or those from `key` to before `end` in ascending order."""

    key: bytes
    end: bytes = b""
    limit: int = 0  # of keys; 0: none


class PutOp(NamedTuple):
    key: bytes
    value: bytes
    lease: int = 0  # the key ends with it. If it has ended already, the reply is `Failed`


class DeleteOp(NamedTuple):
    """Delete one key, or those from `key` to before `end`."""

    key: bytes
    end: bytes = b""


class Txn(NamedTuple):
    """If all conditions hold, do all operations. Atomic and linearizable, also if it only reads. Reply: `TxnReply`."""

    conditions: tuple[Compare, ...]
    operations: tuple[GetOp | PutOp | DeleteOp, ...]


class GrantLease(NamedTuple):
    """Reply: `LeaseReply`. etcd chooses its id, and may give it a longer time."""

    ttl_seconds: int


class RenewLease(NamedTuple):
    """Reply: `LeaseReply`."""

    lease: int


class RevokeLease(NamedTuple):
    """End a lease, and delete its keys. Reply: `LeaseReply`, also if it had ended before."""

    lease: int


class WatchRange(NamedTuple):
    """
    Follow the keys from `key` to before `end`, beginning with the changes of `revision`.

    It cancels the member's earlier watch, which needs no further reply. It ends with `Failed`, for example if etcd has
    compacted the revision.
    """

    key: bytes
    end: bytes
    revision: int


class Item(NamedTuple):
    key: bytes
    value: bytes  # b"" in `WatchReply`: the key was deleted


class TxnReply(NamedTuple):
    revision: int  # of the whole store, after the transaction
    is_done: bool  # the conditions held
    items: tuple[Item, ...]  # of all `GetOp` operations, in their order


class LeaseReply(NamedTuple):
    lease: int
    ttl_seconds: int  # 0: it has ended


class WatchReply(NamedTuple):
    items: tuple[Item, ...]


class Failed(NamedTuple):
    """There is no answer. The request may have been carried out, or may still be."""

    reason: str  # for people: what happened, and what to do
    is_final: bool = False  # only other settings can help, so a member that is starting gives up
    is_full: bool = False  # etcd has reached its quota


EtcdRequest: TypeAlias = Txn | GrantLease | RenewLease | RevokeLease | WatchRange
EtcdReply: TypeAlias = TxnReply | LeaseReply | WatchReply | Failed
