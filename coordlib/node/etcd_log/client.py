"""
A gRPC client that executes the requests of the module `requests` on real etcd servers, from its own thread.

It knows nothing about the log. A member's driver calls `EtcdClient.send`, which does not block, while commands such as
`coordlib move` call the blocking `ask` and `run`.

Requests go to a single server, preferably etcd's leader. If that server fails or times out, the next request goes to
another one. The client also polls every server for its status. This detects dead connections, on which a watch would
otherwise wait forever.

Invariant: a request is retried only if etcd has definitely not executed it.
"""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401  # else a host lookup imports it on our thread, and a fork could copy it half-loaded
import logging
import os
import socket
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from coordlib.config.etcd import EtcdAddress
from coordlib.errors import StartError
from coordlib.node.etcd_log.connection import ClusterIdCheck, EtcdConnection, describe_alarm
from coordlib.node.etcd_log.messages import pb
from coordlib.node.etcd_log.requests import (
    EtcdReply,
    EtcdRequest,
    Failed,
    WatchRange,
)
from coordlib.system import fork
from coordlib.system.threads import CriticalThread

__all__ = ["EtcdClient"]

T = TypeVar("T")

REQUEST_SECONDS: Final = 2.0  # the timeout of a poll of a server's status, and the default for other requests
STATUS_EVERY_SECONDS: Final = 2.0  # the interval between two polls of a server's status
CLOSE_SECONDS: Final = 2.0  # how long `close` waits for the client's thread
THREAD_NAME: Final = "coordlib-etcd-client"

# At DEBUG level, the HTTP/2 library logs all headers, including the auth token. Drop what it logs on our thread.
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).addFilter(lambda record: record.threadName != THREAD_NAME)


class _LookupLoop(asyncio.SelectorEventLoop):
    """
    An event loop that resolves host names on plain threads rather than in an executor.

    Python shuts executors down when the main thread exits, even though other threads may still be running. If a
    connection attempt times out during a lookup, the next attempt reuses that lookup, so a slow name server does not
    make every attempt fail.
    """

    def __init__(self) -> None:
        super().__init__()
        self._abandoned_lookups: dict[tuple[Any, Any], Future[Any]] = {}  # those that timed out, by host and port

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        abandoned_lookup = self._abandoned_lookups.pop((host, port), None)
        lookup: Future[Any] = abandoned_lookup or Future()

        def look_up() -> None:
            try:
                lookup.set_result(socket.getaddrinfo(host, port, **options))
            except Exception as error:
                lookup.set_exception(error)

        if abandoned_lookup is None:
            lookup.set_running_or_notify_cancel()  # a running future is not cancelled when its caller times out
            CriticalThread(look_up, name="coordlib-etcd-lookup").start()
        try:
            return await asyncio.wrap_future(lookup)
        except asyncio.CancelledError:
            self._abandoned_lookups[host, port] = lookup
            raise


class EtcdClient:
    """
    A thread-safe etcd client that stays connected to all servers until it is closed.

    Args:
        timeout_seconds: The timeout for a single request.
        on_version: Called on the client's thread with a server's version of etcd, whenever it reports its status.
    """

    def __init__(
        self,
        address: EtcdAddress,
        *,
        timeout_seconds: float = REQUEST_SECONDS,
        on_version: Callable[[str], None] = lambda version: None,
    ) -> None:
        self._on_version = on_version
        self.address = address
        self._timeout_seconds = timeout_seconds
        id_check = ClusterIdCheck(address)
        self._servers = [EtcdConnection(address, number, id_check) for number in range(len(address.servers))]
        self._servers_by_preference = self._servers
        self._counters = {"requests": 0, "failures": 0, "requests_ms": 0.0}
        self._tasks: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references to its tasks
        self._watch_task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        self._loop = _LookupLoop()  # independent of the application's event loop policy
        self._thread = CriticalThread(self._main, name=THREAD_NAME)
        fork.register(self)
        self._thread.start()

    def send(self, request: EtcdRequest, on_reply: Callable[[EtcdReply], None]) -> None:
        """Send `request` without blocking. `on_reply` is called with each reply, on the client's thread."""
        self._loop.call_soon_threadsafe(self._start_request, request, on_reply)

    def ask(self, request: EtcdRequest) -> Any:
        """
        Send `request`, wait for its reply and return it. This cannot be used for a `WatchRange`.

        Raises:
            StartError: The request failed.
        """
        future: Future[EtcdReply] = Future()
        self.send(request, future.set_result)
        reply = future.result()
        if isinstance(reply, Failed):
            raise StartError(reply.reason)
        return reply

    def run(self, steps: Generator[EtcdRequest, Any, T]) -> T:
        """Run the generator `steps` to completion, sending its requests to etcd, and return its result."""
        try:
            request = next(steps)
            while True:
                request = steps.send(self.ask(request))
        except StopIteration as stop:
            result: T = stop.value
            return result

    def status(self) -> dict[str, Any]:
        """Return the client's request counters and the most recent status of each server."""
        servers = {server.name: server.status for server in self._servers}
        counters = {name: round(count) for name, count in self._counters.items()}
        return {"address": str(self.address), "servers": servers, **counters}

    def refresh(self) -> None:
        """Fetch the current status of every server, blocking until each has answered or failed."""
        for server in self._servers:
            asyncio.run_coroutine_threadsafe(self._fetch_status(server), self._loop).result()

    def has_all_history(self) -> bool:
        """Return True if etcd can still serve a read at its first revision, which means that it was never compacted."""
        first = pb.Txn(operations=[{"get": {"key": self.address.prefix, "revision": 1}}])
        call = self._servers_by_preference[0].call("KV/Txn", first, pb.TxnReply, self._timeout_seconds)
        return asyncio.run_coroutine_threadsafe(call, self._loop).exception() is None

    def close(self) -> None:
        """
        Close all connections and stop the client's thread.

        Pending requests receive no reply. Safe to call more than once.
        """
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(CLOSE_SECONDS)
        if not self._thread.is_alive():
            fork.unregister(self)

    def after_fork_in_child(self) -> None:
        """
        Detach a forked child from the parent's connections.

        The descriptors are pointed at /dev/null, because closing the transports would modify the parent's epoll set.
        """
        with open(os.devnull, "rb") as nothing:
            for server in self._servers:
                if server.transport is not None and not server.transport.is_closing():
                    with suppress(OSError, AttributeError):  # the parent was in the middle of closing it
                        os.dup2(nothing.fileno(), server.transport.get_extra_info("socket").fileno(), inheritable=False)

    # -- the client's thread -------------------------------------------------------------------------------

    def _main(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        """Poll the servers and let the requests run until `close` is called. Then stop all tasks and disconnect."""
        for server in self._servers:
            self._spawn(self._poll_status(server))
        await self._closing.wait()
        # Keep cancelling, because grpclib turns a cancellation into an error if a connection breaks at the same time.
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0)
        for server in self._servers:
            server.disconnect()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _start_request(self, request: EtcdRequest, on_reply: Callable[[EtcdReply], None]) -> None:
        """Start a task for `request`. A new watch cancels the previous one."""
        task = self._spawn(self._run_request(request, on_reply))
        if isinstance(request, WatchRange):
            if self._watch_task is not None:
                self._watch_task.cancel()
            self._watch_task = task

    async def _run_request(self, request: EtcdRequest, on_reply: Callable[[EtcdReply], None]) -> None:
        """Execute `request`, update the counters, and pass the final reply to `on_reply`."""
        start_seconds = self._loop.time()
        reply = await self._try_servers(request, on_reply)
        if not isinstance(request, WatchRange):
            self._counters["requests"] += 1
            if isinstance(reply, Failed):
                self._counters["failures"] += 1
            self._counters["requests_ms"] += (self._loop.time() - start_seconds) * 1000
        on_reply(reply)

    async def _try_servers(self, request: EtcdRequest, on_reply: Callable[[EtcdReply], None]) -> EtcdReply:
        """
        Send `request` to the first server that accepts a connection and a login, and return the reply.

        Once the request may have been sent, try no other server, because etcd could then execute it twice.
        """
        failures = []
        for server in self._servers_by_preference:
            may_be_sent = False
            try:
                await server.ensure_ready()
                may_be_sent = True
                execute = partial(server.execute, request, on_reply, self._timeout_seconds)
                return await server.retry_after_login(execute)
            except Exception as error:
                # Errors can come from sockets, TLS, HTTP/2, gRPC or protobuf, and every request must get a reply.
                failure = self._note_failure(server, error)
                if may_be_sent:
                    return failure
                failures.append(failure)
        reasons = "; ".join(sorted({failure.reason for failure in failures}))
        return Failed(reasons, is_final=all(failure.is_final for failure in failures))

    def _note_failure(self, server: EtcdConnection, error: Exception) -> Failed:
        """Return the `Failed` reply for `error`. If the server has a problem, prefer the other servers from now on."""
        failure = server.handle_error(error)
        if server.has_problem:
            others = [other for other in self._servers_by_preference if other is not server]
            self._servers_by_preference = [*others, server]
        return failure

    async def _poll_status(self, server: EtcdConnection) -> None:
        while True:
            await self._fetch_status(server)
            await asyncio.sleep(STATUS_EVERY_SECONDS)

    async def _fetch_status(self, server: EtcdConnection) -> None:
        # A status request has no fields, so any empty message will do, such as a `Number` without a value.
        get_status = partial(server.call, "Maintenance/Status", pb.Number(), pb.Status, REQUEST_SECONDS)
        try:
            await server.ensure_ready()
            status = await server.retry_after_login(get_status)
        except Exception as error:
            # If etcd shows its status only to its root user, the refusal is harmless, and the status stays empty.
            server.status = {}
            self._note_failure(server, error)
            return
        self._on_version(status.version)
        is_leader = status.leader == status.header.member_id
        alarms = sorted({describe_alarm(text) for text in status.errors})
        server.status = {
            "version": status.version,
            "size_bytes": status.size_bytes,
            "is_leader": is_leader,
            "alarms": alarms,
        }
        if is_leader:
            others = [other for other in self._servers_by_preference if other is not server]
            self._servers_by_preference = [server, *others]
