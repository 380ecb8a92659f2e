"""
Three etcd members on loopback, and a client: the yardstick for maps and locks.

Needs the program `etcd` and the package `grpcio`. The client sends the few requests that are measured, as etcd's API
defines them (rpc.proto). So etcd is measured without the cost of a client library.
"""

from __future__ import annotations

import importlib
import io
import threading
from collections.abc import Iterator
from itertools import chain
from queue import SimpleQueue
from typing import Any, Final

from coordlib.testing.databases import ServerMissing
from coordlib.testing.etcd import EtcdCluster

__all__ = ["Etcd", "EtcdLocks", "put_request"]


def _field(number: int, data: bytes) -> bytes:
    """A field of a Protocol Buffers message: bytes, or a message."""
    assert len(data) < 128, "longer ones have a length of several bytes"
    return bytes([number << 3 | 2, len(data)]) + data


def _number(number: int, value: int) -> bytes:
    """A field that is a number."""
    data = bytearray([number << 3])
    while value > 127:
        data.append(value & 127 | 128)
        value >>= 7
    return bytes([*data, value])


def _parse(message: bytes) -> dict[int, Any]:
    """The fields of a message, by their numbers: bytes or numbers."""
    stream = io.BytesIO(message)

    def number() -> int:
        value = shift = 0
        while (byte := stream.read(1)[0]) > 127:
            value, shift = value | (byte & 127) << shift, shift + 7
        return value | byte << shift

    fields = {}
    while stream.tell() < len(message):
        tag = number()
        fields[tag >> 3] = stream.read(number()) if tag & 2 else number()
    return fields


def put_request(key: str, value: bytes) -> bytes:
    return _field(1, key.encode()) + _field(2, value)


_IS_SERIALIZABLE: Final = bytes([7 << 3, 1])


class Etcd(EtcdCluster):
    """Three servers with their files in `directory`, and a connection to one of them, which may be the leader."""

    def __init__(self, directory: str) -> None:
        try:
            grpc = importlib.import_module("grpc")
        except ImportError:
            raise ServerMissing("its client is not installed: pip install grpcio") from None
        super().__init__(directory=directory)
        self._channel = grpc.insecure_channel(self.servers[0].address)
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._range = self._channel.unary_unary("/etcdserverpb.KV/Range")
        self._watch = self._channel.stream_stream("/etcdserverpb.Watch/Watch")

    def close(self) -> None:
        self._channel.close()
        super().close()

    def put(self, key: str, value: bytes) -> None:
        self._put(put_request(key, value), timeout=10)

    def get(self, key: str, *, is_serializable: bool) -> bytes:
        """The response, which has the value in it. A serializable read asks no other member."""
        response: bytes = self._range(
            _field(1, key.encode()) + _IS_SERIALIZABLE * is_serializable, timeout=10
        )
        return response

    def watch(self, key: str) -> Iterator[bytes]:
        """Begin to watch a key. Returns the changes, without an end."""
        # The stream ends with its requests, so the iterator of requests must not end.
        requests = chain([_field(1, _field(1, key.encode()))], iter(threading.Event().wait, None))
        responses: Iterator[bytes] = self._watch(requests)
        next(responses)  # "created"
        return responses


class EtcdLocks:
    """Locks by hand, for one process with one lease. Each method takes a lock and releases it."""

    def __init__(self, address: str) -> None:
        self._channel = channel = importlib.import_module("grpc").insecure_channel(address)
        self._put, self._range, self._delete, self._txn = (
            channel.unary_unary(f"/etcdserverpb.KV/{name}") for name in ("Put", "Range", "DeleteRange", "Txn")
        )
        self._lease = _parse(channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")(_number(1, 600)))[2]
        self._watches: SimpleQueue[bytes] = SimpleQueue()
        self._events = channel.stream_stream("/etcdserverpb.Watch/Watch")(iter(self._watches.get, None))

    def cycle_free_lock(self, name: str) -> None:
        """Put a key if it does not exist, and delete it."""
        key = name.encode()
        is_new = _number(2, 1) + _field(3, key) + _number(5, 0)
        reply = self._txn(_field(1, is_new) + _field(2, _field(2, _field(1, key) + _number(3, self._lease))))
        assert _parse(reply).get(2), "the lock was not free"
        self._delete(_field(1, key))

    def cycle_ticket_lock(self, name: str) -> None:
        """Put a key, wait until all older keys are gone, and delete it. Source: etcd's concurrency.Mutex."""
        key = _field(1, f"{name}/{self._lease:x}".encode())
        ticket = _parse(_parse(self._put(key + _number(3, self._lease)))[1])[3]
        # One key, sorted by creation, newest first, and older than the ticket.
        newest = _number(3, 1) + _number(5, 2) + _number(6, 2) + _number(13, ticket - 1)
        query = _field(1, f"{name}/".encode()) + _field(2, f"{name}0".encode()) + newest
        while 2 in (found := _parse(self._range(query))):
            # From now on, and look again: etcd serves a watch from a past revision only every 100 ms.
            self._watches.put(_field(1, _field(1, _parse(found[2])[1])))
            watch = self._next_with(3).get(2, 0)  # "created"
            if _parse(self._range(query + _IS_SERIALIZABLE)).get(2) == found[2]:
                self._next_with(11)  # an event
            self._watches.put(_field(2, _number(1, watch)))
        self._delete(key)

    def _next_with(self, field: int) -> dict[int, Any]:
        return next(response for response in map(_parse, self._events) if field in response)
