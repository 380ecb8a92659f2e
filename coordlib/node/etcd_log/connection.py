"""
The gRPC connection to one etcd server: TLS, logging in, executing a request, and explaining a failure.

`EtcdClient` has one connection for each server, and runs their coroutines on its own thread. In error messages, `log`
is the setting that holds the address of etcd.

The library is grpclib, which is pure Python, because applications fork, and grpcio (on which aetcd is built) can crash
a forked child. etcd's JSON gateway is slower, and its client etcd3gw needs a thread for each open request.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, TypeVar

from grpclib.client import Channel, Stream
from grpclib.const import Cardinality, Status
from grpclib.encoding.proto import ProtoCodec
from grpclib.exceptions import GRPCError

from coordlib.config.etcd import EtcdAddress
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

__all__ = ["ClusterIdCheck", "EtcdConnection", "describe_alarm"]

T = TypeVar("T")

# The timeouts of the steps that do not use the client's timeout for requests.
CONNECT_SECONDS: Final = 1.0
RENEW_SECONDS: Final = 1.0  # half the shortest lease, which leaves time to try another server
LOGIN_SECONDS: Final = 5.0  # etcd hashes passwords slowly, and many members may start at once

_NO_SPACE: Final = (
    "etcd is full, and refuses all writes. Run `etcdctl compact`, then `etcdctl defrag` on each server while it is a "
    "follower, and `etcdctl alarm disarm`. Start etcd with --auto-compaction-retention"
)
# etcd's errors can be told apart only by their text. Source: rpctypes/error.go.
# These mean that the auth token is no longer accepted.
_OLD_TOKEN_ERRORS: Final = (
    "invalid auth token",
    "user name is empty",
    "auth store is old",
    "revision in header is old",
)
# These mean that the settings are wrong. Each has the advice to give instead.
_ADVICE_BY_ERROR: Final = {
    "authentication failed": "etcd refuses the user or the password: correct them in `log`",
    "user name is empty": "etcd requires a user: write user:password@ before the servers in `log`",
    "permission denied": (
        "etcd denies access. Check the user in `log` or in cert_file, or run "
        "`etcdctl role grant-permission ROLE --prefix readwrite {prefix}`"
    ),
}


class _WrongSetting(Exception):
    """A failure caused by incorrect settings, which retrying cannot fix."""


class ClusterIdCheck:
    """
    Checks that all configured servers belong to the same etcd cluster.

    The expected cluster id is that of the first server to answer, and changes only when a majority of the servers
    report a different id. That can happen after etcd is restored from a backup, and the member must then keep reading
    in order to detect that writes were lost.
    """

    def __init__(self, address: EtcdAddress) -> None:
        self._expected_id = 0  # 0 until a server has answered
        self._id_by_server = dict.fromkeys(address.names, 0)  # the id that each server last reported

    @property
    def has_any_answered(self) -> bool:
        return self._expected_id != 0

    def check(self, server: str, cluster_id: int) -> None:
        """Record the id that `server` reports. Raise `_WrongSetting` if it is unexpected and has no majority."""
        self._id_by_server[server] = cluster_id
        if self._expected_id not in (0, cluster_id):
            agreeing = list(self._id_by_server.values()).count(cluster_id)
            if 2 * agreeing <= len(self._id_by_server):
                raise _WrongSetting("it belongs to another etcd cluster than the other servers: correct `log`")
        self._expected_id = cluster_id


class EtcdConnection:
    """
    The connection to one etcd server.

    Call `ensure_ready` first. `execute` then runs a request, by means of `call`, which makes a single gRPC call. Wrap
    either of the two in `retry_after_login` to renew an expired auth token, and pass any exception to `handle_error`.

    Args:
        number: The index of this server in `address.servers`.

    Attributes:
        status: The server's last status, or {"problem": text} after a failure, or empty if it is unknown. Other threads
            read this dictionary, so it is always replaced rather than modified.
        transport: The current connection, or None if there is none.
    """

    def __init__(self, address: EtcdAddress, number: int, id_check: ClusterIdCheck) -> None:
        self.name = address.names[number]
        self.status: dict[str, Any] = {}
        self.transport: asyncio.Transport | None = None
        self._address = address
        self._host_and_port = address.servers[number]
        self._id_check = id_check
        self._channel: Channel | None = None
        # The auth token to send with each request. It is None while a login is due, and empty if none is needed.
        self._token: str | None = None if address.user else ""
        self._ready_task: asyncio.Task[None] | None = None

    @property
    def has_problem(self) -> bool:
        return "problem" in self.status

    # -- connecting --------------------------------------------------------------------------------------

    @property
    def _is_connected(self) -> bool:
        return self.transport is not None and not self.transport.is_closing()

    async def ensure_ready(self) -> None:
        """Connect and log in, if that has not been done yet. Concurrent callers share a single attempt."""
        if not self._is_connected or self._token is None:
            if self._ready_task is None or self._ready_task.done():
                self._ready_task = asyncio.create_task(self._connect_and_log_in())
            await asyncio.shield(self._ready_task)

    async def _connect_and_log_in(self) -> None:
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
            login = pb.Login(user=address.user, password=_read_password(address))
            try:
                self._token = (await self.call("Auth/Authenticate", login, pb.Token, LOGIN_SECONDS)).token
            except GRPCError as error:
                if "authentication is not enabled" not in str(error):
                    raise
                self._token = ""

    def disconnect(self) -> None:
        """Abort the connection, which makes all its pending requests fail."""
        if self._channel is not None and self.transport is not None:
            self.transport.abort()
            self._channel.close()
        self._channel = None
        self.transport = None

    # -- requests ----------------------------------------------------------------------------------------

    def _open_stream(self, method: str, message: Any, reply_class: Any) -> Stream[Any, Any]:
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
        async with asyncio.timeout(seconds), self._open_stream(method, message, reply_class) as stream:
            await stream.send_message(message, end=True)
            reply = await stream.recv_message()
        if reply is None:
            raise ConnectionError("the reply is empty")
        self._id_check.check(self.name, reply.header.cluster_id)
        return reply

    async def retry_after_login(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `attempt()`. If etcd rejects the auth token, log in again and retry once."""
        token = self._token
        try:
            return await attempt()
        except GRPCError as error:
            is_token_old = error.status is Status.UNAUTHENTICATED or any(
                text in str(error) for text in _OLD_TOKEN_ERRORS
            )
            if not self._address.user or not is_token_old:
                raise
        if self._token == token:  # otherwise a concurrent request is already replacing the rejected token
            self._token = None
        await self.ensure_ready()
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
        # Only `GrantLease` and `RenewLease` get here. For a lease that has expired, etcd reports a TTL of 0 or less.
        return LeaseReply(reply.lease, max(0, reply.ttl_seconds))

    async def _watch(self, watch: WatchRange, on_reply: Callable[[EtcdReply], None]) -> Failed:
        """Pass the changes that etcd reports to `on_reply`, until etcd cancels the watch or the connection fails."""
        prefix = self._address.prefix
        keys = {"key": prefix + watch.key, "end": prefix + watch.end}
        # Without `fragment`, a watch that has fallen behind receives up to 1,000 records in one message.
        message = pb.Watch(new={**keys, "revision": watch.revision, "fragment": True})
        async with self._open_stream("Watch/Watch", message, pb.Changes) as stream:
            await stream.send_message(message)
            is_first_reply = True
            async for changes in stream:
                if changes.is_cancelled:
                    # If etcd refuses the watch from the start, raise an error that `retry_after_login` handles. Do so
                    # whatever the reason, because etcd 3.4 reports even an expired token as "permission denied".
                    if is_first_reply and changes.reason:
                        raise GRPCError(Status.UNAUTHENTICATED, changes.reason)
                    await stream.cancel()
                    return Failed(f"{self.name}: {changes.reason or 'etcd has compacted what this member watches'}")
                is_first_reply = False
                if changes.events:
                    on_reply(WatchReply(decode_items((event.item for event in changes.events), prefix)))
            raise ConnectionError("etcd has ended the watch")

    # -- failures ----------------------------------------------------------------------------------------

    def handle_error(self, error: Exception) -> Failed:
        """
        Convert an exception into a `Failed` reply with a helpful message, and record any problem in `status`.

        The connection is also closed, unless the exception is an error response from the server.
        """
        if isinstance(error, GRPCError):
            return self._handle_error_response(error)
        is_wrong_setting = isinstance(error, _WrongSetting | ssl.SSLCertVerificationError)
        text = self._describe_failure(error)
        self.disconnect()
        self.status = {"problem": text}
        return Failed(f"etcd at {self.name}: {text}", is_final=is_wrong_setting)

    def _handle_error_response(self, error: GRPCError) -> Failed:
        text = error.message or error.status.name
        # Any server would give these three answers, so they do not count as a problem of this one.
        for error_text, advice in _ADVICE_BY_ERROR.items():
            if error_text in text:
                return Failed(advice.format(prefix=self._address.prefix.decode()), is_final=True)
        if "database space exceeded" in text:
            return Failed(_NO_SPACE, is_full=True)
        if error.status is Status.NOT_FOUND:  # a lease has expired
            return Failed(text)

        self.status = {"problem": text}
        return Failed(f"etcd at {self.name}: {text}")

    def _describe_failure(self, error: Exception) -> str:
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
        if self._id_check.has_any_answered or isinstance(error, socket.gaierror):
            return text
        # No server has ever answered, so the two sides may disagree about TLS.
        if self._address.has_tls:
            return text + ". Does it use TLS, and accept cert_file?"
        return text + ". If it uses TLS, write etcds://"


def describe_alarm(text: str) -> str:
    return _NO_SPACE if "NOSPACE" in text else f"etcd reports: {text}"


def _tls_context(address: EtcdAddress) -> ssl.SSLContext:
    """
    Create a TLS context from the configured certificate files.

    The files are read again for each connection, so renewed certificates take effect without a restart.
    """
    being_loaded = f"ca_file {address.ca_file}"
    try:
        context = ssl.create_default_context(cafile=address.ca_file or None)
        if address.cert_file:
            being_loaded = f"cert_file {address.cert_file} or its key_file"
            # Without a password argument, OpenSSL would prompt on the terminal if the key is encrypted.
            context.load_cert_chain(address.cert_file, address.key_file or None, password="")
    except OSError as error:
        raise _WrongSetting(f"cannot use {being_loaded}: {error.strerror}. Give an unencrypted PEM file") from error
    context.set_alpn_protocols(["h2"])
    return context


def _read_password(address: EtcdAddress) -> str:
    try:
        return address.password or Path(address.password_file).read_text("utf-8-sig").rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        # Anything but an absolute path may be the password itself, and a decoding error quotes a byte of it.
        shown = address.password_file if Path(address.password_file).is_absolute() else "***"
        reason = error.strerror if isinstance(error, OSError) else "it is not valid UTF-8. Save it in that encoding"
        raise _WrongSetting(f"cannot read password_file {shown}: {reason}") from None
