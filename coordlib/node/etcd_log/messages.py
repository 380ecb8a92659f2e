"""
The Protocol Buffers messages of etcd's API, and their conversion to and from the types in `requests`.

`EtcdClient` uses the message classes as attributes of `pb`, such as `pb.Txn`. They declare only the fields that it
needs. Their names differ from etcd's, which is harmless because only the numbers of the fields are sent.

The classes are created at run time in a private descriptor pool. Generated code would dictate the application's version
of protobuf, and would conflict with the generated code of other etcd clients.

Source: rpc.proto and kv.proto of etcd 3.4. Messages that have the same shape share one class here.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from coordlib.node.etcd_log.requests import DeleteOp, GetOp, Item, PutOp, Txn

__all__ = ["decode_items", "encode_txn", "pb"]

# The fields of each message, separated by commas. A field is written as "number type name". Its type is either a scalar
# type of protobuf or another message of this table, and a * marks a repeated field.
_SCHEMA: Final = {
    "Header": "1 uint64 cluster_id, 2 uint64 member_id, 3 int64 revision",
    "Item": "1 bytes key, 5 bytes value",
    "Range": "1 bytes key, 2 bytes end, 3 int64 limit, 4 int64 revision",
    "Put": "1 bytes key, 2 bytes value, 3 int64 lease",
    "Compare": "2 int32 target, 3 bytes key, 4 int64 version, 7 bytes value",
    "Operation": "1 Range get, 2 Put put, 3 Range delete",
    "Txn": "1 Compare* conditions, 2 Operation* operations",
    "Found": "2 Item* items",
    "Result": "1 Found found",
    "TxnReply": "1 Header header, 2 bool is_done, 3 Result* results",
    "Number": "1 int64 value",
    "Lease": "1 Header header, 2 int64 lease, 3 int64 ttl_seconds",
    "NewWatch": "1 bytes key, 2 bytes end, 3 int64 revision, 8 bool fragment",
    "Watch": "1 NewWatch new",
    "Event": "2 Item item",
    "Changes": "1 Header header, 4 bool is_cancelled, 6 string reason, 11 Event* events",
    "Login": "1 string user, 2 string password",
    "Token": "1 Header header, 2 string token",
    "Status": "1 Header header, 2 string version, 3 int64 size_bytes, 4 uint64 leader, 8 string* errors",
}

# What a Compare examines: the key's version, which is 0 if the key does not exist, or its value.
_VERSION: Final = 0
_VALUE: Final = 3


def _make_classes() -> SimpleNamespace:
    """Return a message class for each entry of `_SCHEMA`, as an attribute of the same name."""
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto")
    for name, fields in _SCHEMA.items():
        message = file.message_type.add(name=name)
        for number, kind, field_name in map(str.split, fields.split(",")):
            field = message.field.add(name=field_name, number=int(number))
            field.label = field.LABEL_REPEATED if kind.endswith("*") else field.LABEL_OPTIONAL
            kind = kind.rstrip("*")
            if kind in _SCHEMA:
                field.type = field.TYPE_MESSAGE
                field.type_name = f".{kind}"
            else:
                field.type = getattr(field, f"TYPE_{kind.upper()}")
    return SimpleNamespace(**message_factory.GetMessages([file], descriptor_pool.DescriptorPool()))


pb: Final = _make_classes()


def encode_txn(txn: Txn, prefix: bytes) -> Any:
    """Convert `txn` to a `pb.Txn`, adding `prefix` to every key."""
    message = pb.Txn()
    for key, value in txn.conditions:
        if value:
            message.conditions.add(target=_VALUE, key=prefix + key, value=value)
        else:  # b"" means that the key must not exist
            message.conditions.add(target=_VERSION, key=prefix + key, version=0)
    for operation in txn.operations:
        match operation:
            case PutOp(key, value, lease):
                message.operations.add(put={"key": prefix + key, "value": value, "lease": lease})
            case GetOp(key, end, limit):
                range_end = prefix + end if end else None
                message.operations.add(get={"key": prefix + key, "end": range_end, "limit": limit})
            case DeleteOp(key, end):
                range_end = prefix + end if end else None
                message.operations.add(delete={"key": prefix + key, "end": range_end})
    return message


def decode_items(items: Iterable[Any], prefix: bytes) -> tuple[Item, ...]:
    """Convert `pb.Item` messages to `Item`s, removing `prefix` from every key."""
    return tuple(Item(item.key.removeprefix(prefix), item.value) for item in items)
