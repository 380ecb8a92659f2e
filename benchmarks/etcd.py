"""
Three etcd members on loopback, and a client: the yardstick for maps.

Needs the program `etcd` and the package `grpcio`. The client sends the few requests that are measured, as etcd's API
defines them (rpc.proto). So etcd is measured without the cost of a client library.
"""

from __future__ import annotations

import importlib
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from itertools import chain
from time import monotonic, sleep
from types import TracebackType
from typing import Any, Final, Self

from benchmarks.processes import free_ports

__all__ = ["Etcd", "EtcdMissing", "etcd_command"]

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
        self._channel = self._grpc.insecure_channel(f"127.0.0.1:{ports[MEMBERS]}")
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
