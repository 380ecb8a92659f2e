"""
A gRPC client that executes the requests of the module `requests` on real etcd servers, from its own thread.

It knows nothing about the log. A member's driver calls `EtcdClient.send`, which does not block, while commands such as
`coordlib move` call the blocking `ask` and `run`. `EtcdClient` chooses a server, and a `_Server` holds the connection
to each one. In error messages, `log` is the setting that holds the address of etcd.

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
import ssl
from collections.abc import Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from grpclib.client import Channel, Stream
from grpclib.const import Cardinality, Status
from grpclib.encoding.proto import ProtoCodec
from grpclib.exceptions import GRPCError

from coordlib.config.etcd import EtcdAddress
from coordlib.errors import StartError
from coordlib.node.etcd_log.messages import decode_items, encode_txn, pb
from coordlib.node.etcd_log.requests import (
    EtcdReply,
    EtcdRequest,
    Failed,
    GrantLease,
    LeaseReply,
    RenewLease,
    RevokeLease,
    Txn,
    TxnReply,
    WatchRange,
    WatchReply,
)
from coordlib.system import fork
from coordlib.system.threads import CriticalThread

__all__ = ["EtcdClient"]

T = TypeVar("T")

# The timeouts of the different kinds of call, and the interval between two polls of a server's status.
CONNECT_SECONDS: Final = 1.0
RENEW_SECONDS: Final = 1.0  # half the shortest lease, which leaves time to try another server
REQUEST_SECONDS: Final = 2.0
LOGIN_SECONDS: Final = 5.0  # etcd hashes passwords slowly, and many members may start at once
STATUS_EVERY_SECONDS: Final = 2.0
CLOSE_SECONDS: Final = 2.0
THREAD_NAME: Final = "coordlib-etcd-client"

_NO_SPACE: Final = (
    "etcd is full, and refuses all writes. Run `etcdctl compact`, `etcdctl defrag --cluster` and "
    "`etcdctl alarm disarm`. Start etcd with --auto-compaction-retention"
)
# etcd's errors can be told apart only by their text. Source: rpctypes/error.go.
# These mean that the auth token is no longer accepted.
_LOG_IN_AGAIN: Final = ("invalid auth token", "user name is empty", "auth store is old", "revision in header is old")
# These mean that the settings are wrong. Each has the advice to give instead.
_ADVICE_BY_ERROR: Final = {
    "authentication failed": "etcd refuses the user or the password: correct them in `log`",
    "user name is empty": "etcd requires a user: write user:password@ before the servers in `log`",
    "permission denied": (
        "etcd denies access. Check the user in `log` or in cert_file, or run "
        "`etcdctl role grant-permission ROLE --prefix readwrite {prefix}`"
    ),
}

# At DEBUG level, the HTTP/2 library logs all headers, including the auth token. Drop what it logs on our thread.
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).addFilter(lambda record: record.threadName != THREAD_NAME)


class _WrongSetting(Exception):
    """A failure caused by incorrect settings, which retrying cannot fix."""


class _Loop(asyncio.SelectorEventLoop):
    """
    An event loop that resolves host names on plain threads rather than in an executor.

    Python shuts executors down when the main thread exits, even though other threads may still be running. If a
    connection attempt times out during a lookup, the next attempt reuses that lookup, so a slow name server does not
    make every attempt fail.
    """

    def __init__(self) -> None:
        super().__init__()
        self._lookups: dict[tuple[Any, Any], Future[Any]] = {}  # by host and port: lookups whose caller timed out

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        def look_up() -> None:
            try:
                lookup.set_result(socket.getaddrinfo(host, port, **options))
            except Exception as error:
                lookup.set_exception(error)

        lookup = self._lookups.pop((host, port), None) or Future()
        if not (lookup.running() or lookup.done()):  # the lookup is new
            lookup.set_running_or_notify_cancel()  # so that a caller's timeout does not cancel the lookup
            try:
                CriticalThread(look_up, name="coordlib-etcd-lookup").start()
            except RuntimeError:  # Python 3.12 cannot start threads during shutdown
                look_up()
        try:
            return await asyncio.wrap_future(lookup)
        except asyncio.CancelledError:
            self._lookups[host, port] = lookup
            raise


class _ClusterIdCheck:
    """
    Checks that all configured servers belong to the same etcd cluster.

    The expected cluster id is that of the first server to answer, and changes only when a majority of the servers
    report a different id. That can happen after etcd is restored from a backup, and the member must then keep reading
    in order to detect that writes were lost.
    """

    def __init__(self, address: EtcdAddress) -> None:
        self.cluster_id = 0  # 0 until a server has answered
        self._ids = dict.fromkeys(address.names, 0)  # the id that each server last reported

    def check(self, server: str, cluster_id: int) -> None:
        """Record the id that `server` reports. Raise `_WrongSetting` if it is unexpected and has no majority."""
        self._ids[server] = cluster_id
        if self.cluster_id not in (0, cluster_id):
            agreeing = list(self._ids.values()).count(cluster_id)
            if 2 * agreeing <= len(self._ids):
                raise _WrongSetting("it belongs to another etcd cluster than the other servers: correct `log`")
        self.cluster_id = cluster_id


class _Server:
    """
    The connection to one etcd server.

    Call `prepare` first. `execute` then runs a request, by means of `call`, which makes a single gRPC call. Wrap either
    of them in `with_login` to renew an expired auth token, and pass any exception to `handle_error`.

    Attributes:
        status: The server's last status, or {"problem": text} after a failure, or empty if it is unknown. Other threads
            read this dictionary, so it is always replaced rather than modified.
        transport: The current connection, or None if there is none.
    """

    def __init__(self, address: EtcdAddress, number: int, id_check: _ClusterIdCheck) -> None:
        self.name = address.names[number]
        self.status: dict[str, Any] = {}
        self.transport: asyncio.Transport | None = None
        self._address = address
        self._host_and_port = address.servers[number]
        self._id_check = id_check
        self._channel: Channel | None = None
        self._token: str | None = None if address.user else ""  # None: must log in; "": no login is needed
        self._preparing: asyncio.Task[None] | None = None

    @property
    def _is_connected(self) -> bool:
        return self.transport is not None and not self.transport.is_closing()

    async def prepare(self) -> None:
        """Connect and log in, if that has not been done yet. Concurrent callers share a single attempt."""
        if not self._is_connected or self._token is None:
            if self._preparing is None or self._preparing.done():
                self._preparing = asyncio.create_task(self._prepare())
            await asyncio.shield(self._preparing)

    async def _prepare(self) -> None:
        address = self._address
        if not self._is_connected:
            self.disconnect()
            tls = _tls_context(address) if address.has_tls else None
            # Without a codec, grpclib would import more modules on this thread, and a fork could copy them half-loaded.
            channel = Channel(*self._host_and_port, codec=ProtoCodec(), ssl=tls)
            async with asyncio.timeout(CONNECT_SECONDS):
                # `disconnect` needs the private transport, because grpclib has no public way to abort a connection.
                self.transport = (await channel.__connect__()).connection._transport
            self._channel = channel
        if self._token is None:
            login = pb.Login(user=address.user, password=_password(address))
            try:
                self._token = (await self.call("Auth/Authenticate", login, pb.Token, LOGIN_SECONDS)).token
            except GRPCError as error:
                if "authentication is not enabled" not in str(error):
                    raise
                self._token = ""

    def disconnect(self) -> None:
        """Abort the connection, which makes all its pending requests fail."""
        if self._channel is not None and self.transport is not None:
            with suppress(AttributeError):  # early releases of Python 3.11 raise it if TLS has already been closed
                self.transport.abort()
            self._channel.close()
        self._channel = None
        self.transport = None

    def _open(self, method: str, message: Any, reply_class: Any) -> Stream[Any, Any]:
        """Return a stream for the gRPC `method`. A call with a single request and reply is also sent as a stream."""
        if self._channel is None or not self._is_connected:
            raise ConnectionError("the connection was lost")
        # With "hasleader", a server that is cut off from the others fails its requests and watches.
        metadata = {"hasleader": "true"}
        if self._token:
            metadata["token"] = self._token
        return self._channel.request(
            f"/etcdserverpb.{method}", Cardinality.STREAM_STREAM, type(message), reply_class, metadata=metadata
        )

    async def call(self, method: str, message: Any, reply_class: Any, seconds: float) -> Any:
        """Call the gRPC `method` with one message, and return its reply within `seconds`."""
        async with asyncio.timeout(seconds), self._open(method, message, reply_class) as stream:
            await stream.send_message(message, end=True)
            reply = await stream.recv_message()
        if reply is None:
            raise ConnectionError("the reply is empty")
        self._id_check.check(self.name, reply.header.cluster_id)
        return reply

    async def with_login(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `attempt()`. If etcd rejects the auth token, log in again and retry once."""
        token = self._token
        try:
            return await attempt()
        except GRPCError as error:
            is_token_old = error.status is Status.UNAUTHENTICATED or any(text in str(error) for text in _LOG_IN_AGAIN)
            if not self._address.user or not is_token_old:
                raise
        if self._token == token:  # otherwise a concurrent request is already replacing the rejected token
            self._token = None
        await self.prepare()
        return await attempt()

    async def execute(self, request: EtcdRequest, on_reply: Callable[[EtcdReply], None], seconds: float) -> EtcdReply:
        """Execute `request` on this server, and return its last reply. A watch passes its changes to `on_reply`."""
        prefix = self._address.prefix
        match request:
            case Txn():
                reply = await self.call("KV/Txn", encode_txn(request, prefix), pb.TxnReply, seconds)
                items = (item for result in reply.results for item in result.found.items)
                return TxnReply(reply.header.revision, reply.is_done, decode_items(items, prefix))
            case WatchRange():
                return await self._watch(request, on_reply)
            case GrantLease(ttl_seconds):
                reply = await self.call("Lease/LeaseGrant", pb.Number(value=ttl_seconds), pb.Lease, seconds)
            case RenewLease(lease):
                reply = await self.call("Lease/LeaseKeepAlive", pb.Number(value=lease), pb.Lease, RENEW_SECONDS)
            case RevokeLease(lease):
                try:
                    await self.call("Lease/LeaseRevoke", pb.Number(value=lease), pb.Lease, seconds)
                except GRPCError as error:
                    if error.status is not Status.NOT_FOUND:  # NOT_FOUND means that the lease has already expired
                        raise
                return LeaseReply(lease, 0)
        # The lease was granted or renewed. If it had already expired, etcd reports a TTL of 0 or less.
        return LeaseReply(reply.lease, max(0, reply.ttl_seconds))

    async def _watch(self, watch: WatchRange, on_reply: Callable[[EtcdReply], None]) -> Failed:
        """Pass the changes that etcd reports to `on_reply`, until etcd cancels the watch or the connection fails."""
        prefix = self._address.prefix
        message = pb.Watch(new={"key": prefix + watch.key, "end": prefix + watch.end, "revision": watch.revision})
        async with self._open("Watch/Watch", message, pb.Changes) as stream:
            await stream.send_message(message)
            is_first_reply = True
            async for changes in stream:
                if changes.is_cancelled:
                    # If etcd refuses the watch from the start, raise an error that makes `with_login` log in again. Do
                    # so whatever the reason, because etcd 3.4 reports even an expired token as "permission denied".
                    if is_first_reply and changes.reason:
                        raise GRPCError(Status.UNAUTHENTICATED, changes.reason)
                    await stream.cancel()
                    return Failed(f"{self.name}: {changes.reason or 'etcd has compacted what this member watches'}")
                is_first_reply = False
                if changes.events:
                    on_reply(WatchReply(decode_items((event.item for event in changes.events), prefix)))
            raise ConnectionError("etcd has ended the watch")

    def handle_error(self, error: Exception) -> Failed:
        """
        Convert an exception into a `Failed` reply with a helpful message.

        The connection is also closed, unless the exception is an error response from the server.
        """
        is_final = isinstance(error, _WrongSetting | ssl.SSLCertVerificationError)
        if isinstance(error, GRPCError):
            text = error.message or error.status.name
            for part, advice in _ADVICE_BY_ERROR.items():
                if part in text:
                    return Failed(advice.format(prefix=self._address.prefix.decode()), is_final=True)
            if "database space exceeded" in text:
                return Failed(_NO_SPACE, is_full=True)
            if error.status is Status.NOT_FOUND:  # a lease has expired, which is not a fault of this server
                return Failed(text)
        else:
            text = self._describe(error)
            self.disconnect()
        self.status = {"problem": text}
        return Failed(f"etcd at {self.name}: {text}", is_final)

    def _describe(self, error: Exception) -> str:
        """Describe a failure that is not an error response from the server, with advice where there is any."""
        if isinstance(error, _WrongSetting):
            return str(error)
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"its certificate is not trusted ({error.verify_message}): check ca_file and the host name in `log`"
        if isinstance(error, TimeoutError):
            return "it does not answer in time"
        if isinstance(error, ConnectionRefusedError):
            return "it refuses connections: is it running?"
        text = str(error) or type(error).__name__
        if self._id_check.cluster_id or isinstance(error, socket.gaierror):
            return text
        # No server has ever answered, so the two sides may disagree about TLS.
        if self._address.has_tls:
            return text + ". Does it use TLS, and accept cert_file?"
        return text + ". If it uses TLS, write etcds://"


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
        id_check = _ClusterIdCheck(address)
        self._servers = [_Server(address, number, id_check) for number in range(len(address.servers))]
        self._preferred = self._servers  # all servers, in order of preference
        self._counters = {"requests": 0, "failures": 0, "requests_ms": 0.0}
        self._tasks: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references to its tasks
        self._watch: asyncio.Task[None] | None = None  # the task of the latest watch
        self._closing = asyncio.Event()
        self._loop = _Loop()  # independent of the application's event loop policy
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
        call = self._preferred[0].call("KV/Txn", first, pb.TxnReply, self._timeout_seconds)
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
            if self._watch is not None:
                self._watch.cancel()
            self._watch = task

    async def _run_request(self, request: EtcdRequest, on_reply: Callable[[EtcdReply], None]) -> None:
        """Execute `request`, update the counters, and pass the final reply to `on_reply`."""
        begin = self._loop.time()
        reply = await self._try_servers(request, on_reply)
        if not isinstance(request, WatchRange):
            self._counters["requests"] += 1
            if isinstance(reply, Failed):
                self._counters["failures"] += 1
            self._counters["requests_ms"] += (self._loop.time() - begin) * 1000
        on_reply(reply)

    async def _try_servers(self, request: EtcdRequest, on_reply: Callable[[EtcdReply], None]) -> EtcdReply:
        """
        Send `request` to the first server that accepts a connection and a login, and return the reply.

        Once the request may have been sent, try no other server, because etcd could then execute it twice.
        """
        failures = []
        for server in self._preferred:
            is_sent = False
            try:
                await server.prepare()
                is_sent = True
                execute = partial(server.execute, request, on_reply, self._timeout_seconds)
                return await server.with_login(execute)
            except Exception as error:
                # Errors can come from sockets, TLS, HTTP/2, gRPC or protobuf, and every request must get a reply.
                failure = self._note_failure(server, error)
                if is_sent:
                    return failure
                failures.append(failure)
        reasons = "; ".join(sorted({failure.reason for failure in failures}))
        return Failed(reasons, is_final=all(failure.is_final for failure in failures))

    def _note_failure(self, server: _Server, error: Exception) -> Failed:
        """Return the `Failed` reply for `error`. If the server has a problem, prefer the other servers from now on."""
        failure = server.handle_error(error)
        if "problem" in server.status:
            self._preferred = sorted(self._preferred, key=lambda other: other is server)  # move it to the end
        return failure

    async def _poll_status(self, server: _Server) -> None:
        while True:
            await self._fetch_status(server)
            await asyncio.sleep(STATUS_EVERY_SECONDS)

    async def _fetch_status(self, server: _Server) -> None:
        get_status = partial(server.call, "Maintenance/Status", pb.Number(), pb.Status, REQUEST_SECONDS)
        try:
            await server.prepare()
            status = await server.with_login(get_status)
        except Exception as error:
            # If etcd shows its status only to its root user, the refusal is harmless, and the status stays empty.
            server.status = {}
            self._note_failure(server, error)
            return
        self._on_version(status.version)
        is_leader = status.leader == status.header.member_id
        alarms = sorted({_describe_alarm(text) for text in status.errors})
        server.status = {
            "version": status.version,
            "size_bytes": status.size_bytes,
            "is_leader": is_leader,
            "alarms": alarms,
        }
        if is_leader:
            self._preferred = sorted(self._preferred, key=lambda other: other is not server)  # move it to the front


def _describe_alarm(text: str) -> str:
    return _NO_SPACE if "NOSPACE" in text else f"etcd reports: {text}"


def _tls_context(address: EtcdAddress) -> ssl.SSLContext:
    """
    Create a TLS context from the configured certificate files.

    The files are read again for each connection, so renewed certificates take effect without a restart.
    """
    names = f"ca_file {address.ca_file}"
    try:
        context = ssl.create_default_context(cafile=address.ca_file or None)
        if address.cert_file:
            names = f"cert_file {address.cert_file} or its key_file"
            # Without a password argument, OpenSSL would prompt on the terminal if the key is encrypted.
            context.load_cert_chain(address.cert_file, address.key_file or None, password="")
    except OSError as error:
        raise _WrongSetting(f"cannot use {names}: {error.strerror}. Give an unencrypted PEM file") from error
    context.set_alpn_protocols(["h2"])
    return context


def _password(address: EtcdAddress) -> str:
    try:
        return address.password or Path(address.password_file).read_text("utf-8", "replace").rstrip("\r\n")
    except OSError as error:
        raise _WrongSetting(f"cannot read password_file {address.password_file}: {error.strerror}") from error
