"""
Three etcd members on loopback, and a client: the yardstick for maps and locks.

Needs the program `etcd` and the package `grpcio`. The client sends the few requests that are measured, as etcd's API
defines them (rpc.proto). So etcd is measured without the cost of a client library.
"""

from __future__ import annotations

import importlib
import io
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from itertools import chain
from queue import SimpleQueue
from time import monotonic, sleep
from types import TracebackType
from typing import Any, Final, Self

from benchmarks.processes import free_ports

__all__ = ["Etcd", "EtcdLocks", "EtcdMissing", "etcd_command"]

MEMBERS: Final = 3


class EtcdMissing(Exception):
    """etcd or its client is not installed. The message says how to get it."""


def etcd_command(number: int, directory: str, peer_ports: list[int], client_port: int) -> list[str]:
    """Return the command that starts one member."""
    peers = [f"http://127.0.0.1:{port}" for port in peer_ports]
    return [
        "etcd",
        f"--name=e{number}",
        f"--data-dir={directory}",
        "--log-level=error",
        "--initial-cluster=" + ",".join(f"e{other}={url}" for other, url in enumerate(peers)),
        f"--initial-advertise-peer-urls={peers[number]}",
        f"--listen-peer-urls={peers[number]}",
        f"--advertise-client-urls=http://127.0.0.1:{client_port}",
        f"--listen-client-urls=http://127.0.0.1:{client_port}",
    ]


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


_IS_SERIALIZABLE: Final = bytes([7 << 3, 1])


class Etcd:
    """
    Three members with their own data directories, and a connection to one of them, which may be the leader.

    The end of the `with` block ends the processes and removes their files.
    """

    def __init__(self, directory: str) -> None:
        try:
            self._grpc: Any = importlib.import_module("grpc")
        except ImportError:
            raise EtcdMissing("its client is not installed (pip install grpcio)") from None
        if shutil.which("etcd") is None:
            raise EtcdMissing("it is not installed (apt-get install etcd-server)")
        self._directory = tempfile.mkdtemp(prefix="etcd-bench-", dir=directory)
        ports = free_ports(2 * MEMBERS)
        self._processes = [
            subprocess.Popen(
                etcd_command(number, f"{self._directory}/{number}", ports[:MEMBERS], port),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            for number, port in enumerate(ports[MEMBERS:])
        ]
        self.addresses = [f"127.0.0.1:{port}" for port in ports[MEMBERS:]]
        self._channel = self._grpc.insecure_channel(self.addresses[0])
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._range = self._channel.unary_unary("/etcdserverpb.KV/Range")
        self._watch = self._channel.stream_stream("/etcdserverpb.Watch/Watch")

    def __enter__(self) -> Self:
        deadline = monotonic() + 20
        while True:
            try:
                self.put("ready", b"")
                return self
            except self._grpc.RpcError:
                if monotonic() > deadline:
                    self.close()
                    raise
                sleep(0.1)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._channel.close()
        for process in self._processes:
            process.kill()
            process.wait()
        shutil.rmtree(self._directory, ignore_errors=True)

    def leader(self) -> str:
        """Its address."""
        for address in self.addresses:
            with self._grpc.insecure_channel(address) as channel:
                ask = channel.unary_unary("/etcdserverpb.Maintenance/Status")
                status = _parse(ask(b"", timeout=10, wait_for_ready=True))
            if _parse(status[1])[2] == status.get(4):  # its own id, and that of the leader
                return address
        raise RuntimeError("etcd has no leader")

    def put(self, key: str, value: bytes) -> None:
        self._put(_field(1, key.encode()) + _field(2, value), timeout=10)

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
