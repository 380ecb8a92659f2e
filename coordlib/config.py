"""
Settings of members and clients. They are checked when they are made, also against each other.

Times are whole milliseconds here. The public constructors take seconds, as the standard library does. Every ConfigError
names the setting and says what to do.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import TypeVar, cast

from coordlib.errors import ConfigError
from coordlib.ownership import private_directory
from coordlib.sharding import directory_of, endpoint_of, group_of

__all__ = [
    "ClientSettings",
    "EtcdAddress",
    "MemberSettings",
    "Timing",
    "Tuning",
]

T = TypeVar("T")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")
_ENDPOINT = re.compile(r"(tcp://(\[[0-9A-Fa-f:.]+\]|[^:/\s\[\]]+):(\d{1,5})|ipc://.+|memory://.+)\Z")
_SERVER = r"(\[[0-9A-Fa-f:.]+\]|[\w.-]+)(?::(\d{1,5}))?"
_ETCD_URL = (
    r"etcd(?P<tls>s?)://((?P<user>[^:@/?]+)(:(?P<password>[^@/?]*))?@)?"
    rf"(?P<servers>{_SERVER}(, ?{_SERVER})*)(?P<path>/[^@?:,\s]*)?(\?(?P<options>[^@]*))?"
)
_ETCD_FILES = ("ca_file", "cert_file", "key_file", "password_file")
MEMBERS_MAX = 15


def plain_name(name: T) -> T:
    """A subclass of str as its plain text: `f"{name}"` of an enum may be another text. Anything else stays as it is."""
    return cast(T, str.__str__(name)) if isinstance(name, str) else name


def check_name(value: object, setting: str) -> str:
    if not isinstance(value, str) or not _NAME.match(value):
        raise ConfigError(
            f"{setting} must be 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit; "
            f"got {value!r}"
        )
    return plain_name(value)


def check_endpoint(value: object, setting: str) -> str:
    match = _ENDPOINT.match(value) if isinstance(value, str) else None
    if match is None or (match.group(3) and int(match.group(3)) > 65535):
        raise ConfigError(f"{setting} must look like tcp://10.0.0.1:7400; got {value!r}")
    return str(value)


def host_of(endpoint: str) -> str:
    """Return the host name or IP address in a TCP endpoint, or "" for any other endpoint."""
    scheme, _, address = endpoint.partition("://")
    return address.rpartition(":")[0].strip("[]") if scheme == "tcp" else ""


def is_loopback(host: str) -> bool:
    """Return whether a host is "localhost" or a loopback address. Other names are not looked up."""
    return re.fullmatch(r"localhost|::1|127(\.\d+){3}", host) is not None


def check_secrets(value: object) -> tuple[str, ...]:
    """Take one secret, or several with the newest first. `ClusterKeys` checks what they are."""
    secrets = (value,) if isinstance(value, str | bytes) else value
    if not isinstance(secrets, Sequence) or not secrets:
        raise ConfigError(
            "secret is missing: make one with `coordlib keys new` and give the same to every member "
            "(for example in COORDLIB_SECRET)"
        )
    texts = tuple(s.decode("utf-8", "surrogateescape") if isinstance(s, bytes) else s for s in secrets)
    if not all(isinstance(s, str) and s for s in texts):
        raise ConfigError("secret must be a non-empty string, or a list of them with the newest first")
    if len(texts) > 4:
        raise ConfigError("secret takes at most 4 entries: the new one and those still in use")
    return texts


def milliseconds(seconds: object, setting: str, *, low: int = 1, high: int = 86_400_000) -> int:
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise ConfigError(f"{setting} is a number of seconds; got {seconds!r}")
    value = round(seconds * 1000) if seconds == seconds and abs(seconds) < 1e9 else -1
    if not low <= value <= high:
        raise ConfigError(
            f"{setting} must be between {low / 1000:g} and {high / 1000:g} seconds; got {seconds!r}"
        )
    return value


def drift_percent(bound: object) -> int:
    """The drift bound in whole percent, rounded up."""
    if isinstance(bound, bool) or not isinstance(bound, int | float) or not 0 <= bound <= 0.2:
        raise ConfigError(f"drift_bound must be between 0 and 0.2; got {bound!r}")
    return math.ceil(round(bound * 100, 6))


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """
    The times of a cluster. All members should have the same.

    The defaults suit one data centre: there, a new leader replaces a dead one in less than a second.
    """

    heartbeat_ms: int = 50
    election_ms_min: int = 300
    election_ms_max: int = 600
    session_ttl_ms: int = 10_000
    drift_percent: int = 1
    request_timeout_ms: int = 10_000
    start_timeout_ms: int = 30_000

    def __post_init__(self) -> None:
        if self.heartbeat_ms < 5:
            raise ConfigError(f"heartbeat of {self.heartbeat_ms} ms: use at least 0.005 seconds")
        if self.election_ms_min < 4 * self.heartbeat_ms:
            raise ConfigError(
                f"election_timeout starts at {self.election_ms_min} ms, but a heartbeat every {self.heartbeat_ms} ms "
                f"needs at least {4 * self.heartbeat_ms} ms, or one late heartbeat costs the leadership: "
                "raise election_timeout or lower heartbeat"
            )
        if self.election_ms_max < self.election_ms_min * 3 // 2:
            raise ConfigError(
                f"election_timeout ({self.election_ms_min}, {self.election_ms_max}) ms leaves too little room for "
                "chance: the upper bound must be at least 1.5 times the lower, or elections split again and again"
            )
        if self.session_ttl_ms < 2 * self.election_ms_max:
            raise ConfigError(
                f"session_ttl of {self.session_ttl_ms} ms would expire during one election ({self.election_ms_max} ms): "
                f"use at least {2 * self.election_ms_max / 1000:g} seconds"
            )
        if not 0 <= self.drift_percent <= 20:
            raise ConfigError(f"drift_bound must be between 0 and 0.2; got {self.drift_percent / 100}")

    @property
    def keep_alive_ms(self) -> int:
        return self.session_ttl_ms // 4

    @classmethod
    def from_seconds(
        cls,
        *,
        heartbeat: float,
        election_timeout: tuple[float, float],
        session_ttl: float,
        drift_bound: float,
        request_timeout: float,
        start_timeout: float,
    ) -> Timing:
        try:
            low, high = election_timeout
        except (TypeError, ValueError):
            raise ConfigError(
                f"election_timeout is a pair (lowest, highest) in seconds; got {election_timeout!r}"
            ) from None
        return cls(
            heartbeat_ms=milliseconds(heartbeat, "heartbeat"),
            election_ms_min=milliseconds(low, "election_timeout"),
            election_ms_max=milliseconds(high, "election_timeout"),
            session_ttl_ms=milliseconds(session_ttl, "session_ttl"),
            drift_percent=drift_percent(drift_bound),
            request_timeout_ms=milliseconds(request_timeout, "request_timeout"),
            start_timeout_ms=milliseconds(start_timeout, "start_timeout"),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """
    What each node may choose for itself: its share of the work, and the sizes of its queues, batches and snapshots.

    The default sizes suit every application. Tests use small values, so that they reach each bound.
    """

    priority: int = 1
    """The member with the highest one leads. With 0, a member leads only while no other one can."""

    requests_pending_max: int = 8192
    """Unanswered requests of this process's application. Further ones are refused with `Overloaded`."""
    requests_unanswered_max: int = 1000
    """Commands of this process that were sent and not answered. Below the `replies_max` of `Limits`. Further ones wait."""
    calls_pending_max: int = 8192
    """Unanswered service calls: sent, forwarded and received ones each. Further ones are refused with `Overloaded`."""
    clients_max: int = 20_000
    """Clients attached to a member. One more detaches the oldest, which then attaches again."""
    requests_held_max: int = 20_000
    """Requests that a new leader holds until it is ready, and reads that it confirms. Further ones are refused."""
    lock_waits_max: int = 100_000
    """Requests that wait on the leader for a lock. Further ones are refused with `Overloaded`."""
    local_waits_max: int = 100_000
    """Clients' watches that wait on a member for news. Further ones are refused with `Overloaded`."""
    expire_batch_max: int = 256
    """Sessions that one log entry ends. The next entry ends the others."""
    replies_max: int = 1000
    """Replies in one message. Others go into the next message."""
    apply_max: int = 1000
    """Entries that are applied before the node looks at its input again."""
    apply_batch: int = 64
    """A follower without watches applies entries when it has this many, or after 100 ms."""

    scan_items_max: int = 4096
    """Items in one page of a map."""
    scans_max: int = 64
    """Maps that the leader remembers as they were, for callers that read them page by page."""

    eventual_size_bytes_max: int = 256 << 20
    """Keys and values of all eventual maps of this process, with the deletions that it remembers. Then writes are refused."""
    eventual_memory_ms: int = 3 * 24 * 3600 * 1000
    """Eventual maps remember deletions for so long. A member that was cut off for longer starts anew from the others."""

    snapshot_entries: int = 20_000
    """A member takes a snapshot after so many log entries."""
    snapshot_log_size_bytes: int = 8 * 1024 * 1024
    """It also takes one after so many bytes of log, or after as many as its last snapshot had."""
    entries_retained: int = 2_000
    """
    Log entries that stay when a snapshot replaces the others: for followers that are a little behind. Large ones stay up to
    16 MiB, or up to half the size of the snapshot. While a follower gets a snapshot, four times as many bytes stay.
    """
    chunk_size_bytes: int = 256 * 1024
    """Size of the pieces in which snapshots are written and sent."""

    append_entries_max: int = 1024
    """Entries in one AppendEntries message. Others go into the next message."""
    spare_batch_ms: int = 50
    """How long entries gather for a follower that commits do not need. With 0, every follower gets every entry at once."""
    probe_size_bytes_max: int = 1 << 16
    """Bytes of entries in an AppendEntries message to a follower whose log is not known yet."""
    inflight_messages_max: int = 64
    """Unanswered AppendEntries messages to one follower. The leader sends no more until one is answered."""
    uncommitted_size_bytes_max: int = 32 << 20
    """Bytes of entries that are not committed. Further commands are refused with `Overloaded`."""
    committed_entries_max: int = 4096
    """Committed entries that consensus hands over at a time."""

    def __post_init__(self) -> None:
        if type(self.priority) is not int or not 0 <= self.priority <= 100:
            raise ConfigError(f"priority is a whole number from 0 to 100; got {self.priority!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdAddress:
    """The setting `log`, taken apart. Its `str` and its `repr` have no password."""

    servers: tuple[tuple[str, int], ...]
    prefix: bytes
    """Of all keys: the path, or else /coordlib; then the name of the cluster, and a slash."""
    has_tls: bool = False
    user: str = ""
    password: str = field(default="", repr=False)
    password_file: str = ""
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""

    @classmethod
    def parse(cls, url: object, cluster: str) -> EtcdAddress:
        """
        Raises:
            ConfigError: It is malformed. The message repeats no part of it, since that may be a password.
        """
        from urllib.parse import unquote  # only members with a log in etcd need it

        match = re.fullmatch(_ETCD_URL, url) if isinstance(url, str) else None
        if match is None:
            raise ConfigError(
                "log must look like etcd://10.0.0.1:2379,10.0.0.2:2379 or etcds://user:password@host/path?ca_file=ca.pem. "
                "In a password, write @ / ? % as %40 %2F %3F %25"
            )
        servers = [
            (host.strip("[]"), int(port or 2379)) for host, port in re.findall(_SERVER, match["servers"])
        ]
        if not all(0 < port < 65536 for _, port in servers):
            raise ConfigError("log: a port must be between 1 and 65535")
        options = [option.partition("=") for option in (match["options"] or "").split("&") if option]
        if not all(name in _ETCD_FILES and path for name, _, path in options):
            raise ConfigError(f"log: the options are {', '.join(_ETCD_FILES)}, and each needs a path")
        files = {name: unquote(path) for name, _, path in options}
        user, password = unquote(match["user"] or ""), unquote(match["password"] or "")
        if files.keys() - {"password_file"} and not match["tls"]:
            raise ConfigError("log names certificates, but etcd:// has no TLS: write etcds://")
        if "key_file" in files and "cert_file" not in files:
            raise ConfigError("log has a key_file: give its cert_file, too")
        if bool(user) != bool(password) + ("password_file" in files):
            raise ConfigError("log: give a user together with either a password or a password_file")
        path = unquote(match["path"] or "").rstrip("/") or "/coordlib"
        return cls(
            servers=tuple(servers),
            prefix=f"{path}/{cluster}/".encode(),
            has_tls=bool(match["tls"]),
            user=user,
            password=password,
            **files,
        )

    @property
    def names(self) -> list[str]:
        """Of the servers: host and port."""
        return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in self.servers]

    def __str__(self) -> str:
        path = self.prefix.decode().rsplit("/", 2)[0]
        return f"etcd{'s' * self.has_tls}://{','.join(self.names)}{path}"


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberSettings:
    """One member of a cluster: its name, all members with their endpoints, and its directory."""

    cluster: str
    node: str
    members: Mapping[str, str]
    secrets: tuple[str, ...] = field(repr=False)
    data_dir: str | None
    bind: str | None = None
    transport: str = "zmq"
    bootstrap: bool = False
    reads: str = "lease"
    timing: Timing = field(default_factory=Timing)
    tuning: Tuning = field(default_factory=Tuning)
    segment_size_bytes: int = 16 * 1024 * 1024
    group: int = 0  # number of the Raft group, on the wire and on the disk: see `sharding.group_of`
    log: str = field(default="", repr=False)  # see `EtcdAddress`; "": the members keep the log
    is_restart: bool = False  # it has run before, so it must find its cluster and may not form another
    runtime_dir: str = ""  # see `with_directory`

    def __post_init__(self) -> None:
        check_name(self.cluster, "cluster")
        if self.bind is not None:
            check_endpoint(self.bind, "bind")
        if self.reads not in ("quorum", "lease"):
            raise ConfigError(f"reads is 'quorum' or 'lease'; got {self.reads!r}")
        if self.log != "":
            self._check_for_etcd()
            return
        check_name(self.node, "node")
        if not isinstance(self.members, Mapping) or not self.members:
            raise ConfigError(
                "members is a mapping of every member's name to its endpoint, this node included"
            )
        if len(self.members) > MEMBERS_MAX:
            raise ConfigError(
                f"{len(self.members)} members: a cluster has at most {MEMBERS_MAX}; attach the others with connect()"
            )
        by_endpoint: dict[str, str] = {}
        for name, endpoint in self.members.items():
            check_name(name, "a member's name")
            check_endpoint(endpoint, f"the endpoint of member {name!r}")
            other = by_endpoint.setdefault(endpoint, name)
            if other != name:
                raise ConfigError(
                    f"members {other!r} and {name!r} have the same endpoint {endpoint}: each needs its own"
                )
        if self.node not in self.members:
            raise ConfigError(
                f"node {self.node!r} is not among the members ({', '.join(sorted(self.members))}): add it, or attach "
                "without a vote by coordlib.connect(...)"
            )
        if self.data_dir is None and len(self.members) > 1:
            raise ConfigError(
                "data_dir is missing: a member keeps its vote and its log there, and loses acknowledged writes without. "
                "Give a directory of its own on a local disk"
            )
        if self.data_dir is not None and (not isinstance(self.data_dir, str) or not self.data_dir):
            raise ConfigError(f"data_dir is a path; got {self.data_dir!r}")

    def _check_for_etcd(self) -> None:
        """`node` and `members` may be empty. The driver then chooses a name and an endpoint."""
        EtcdAddress.parse(self.log, self.cluster)
        if self.data_dir is not None or self.bootstrap:
            raise ConfigError(
                "a member with its log in etcd has neither data_dir nor bootstrap: remove them. If the directory has a "
                "cluster, take it to etcd with `coordlib move` first"
            )
        if self.node != "":
            check_name(self.node, "node")
        if not isinstance(self.members, Mapping) or (self.members and self.node not in self.members):
            raise ConfigError(
                "with the log in etcd, members only tells the endpoint of this member: give {node: endpoint}, or leave it out"
            )
        if self.members:
            check_endpoint(self.endpoint, f"the endpoint of member {self.node!r}")

    @property
    def endpoint(self) -> str:
        """With the log in etcd, it may be open until the start. Then its port is 0."""
        return self.members.get(self.node, "tcp://0.0.0.0:0")

    @property
    def directory(self) -> str | None:
        """
        Through it the processes of this host share the member. None: only one process can use it.

        With the log in etcd it is a private temporary directory, whose name says which member it is for.
        """
        return (self.runtime_dir or self._find_runtime_dir(create=False)) if self.log else self.data_dir

    def with_directory(self) -> MemberSettings:
        """Return the settings for one start. With the log in etcd, create `directory` and fix its name."""
        return replace(self, runtime_dir=self._find_runtime_dir(create=True)) if self.log else self

    def _find_runtime_dir(self, *, create: bool) -> str:
        address = EtcdAddress.parse(self.log, self.cluster)
        member = repr((sorted(address.servers), address.prefix, self.node or self.bind)).encode()
        name = f"coordlib-{os.geteuid()}-{sha256(member).hexdigest()[:16]}"
        stem = os.path.join(os.path.abspath(os.environ.get("TMPDIR") or "/tmp"), name)
        return private_directory(stem, create=create)

    @property
    def local_socket(self) -> str | None:
        return f"ipc://{self.directory}/socket" if self.directory and self.transport == "zmq" else None

    @property
    def local_endpoint(self) -> str:
        """Where the processes of this host reach the member."""
        return self.local_socket or self.endpoint

    def for_shard(self, index: int, count: int) -> MemberSettings:
        """
        The settings of this member's replica of one shard.

        Raises:
            ConfigError: The ports of the shards do not fit.
        """
        members = {name: endpoint_of(endpoint, index) for name, endpoint in self.members.items()}
        for name, endpoint in members.items():
            check_endpoint(endpoint, f"the endpoint of shard {index} of member {name!r}")
            if index and endpoint in self.members.values():
                raise ConfigError(
                    f"with shards={count} each member listens on {count} ports in a row, so member {name!r} needs "
                    f"{endpoint}, too. Another member has it: choose ports that are at least {count} apart"
                )
        return replace(
            self,
            members=members,
            bind=self.bind and endpoint_of(self.bind, index),
            data_dir=self.data_dir and directory_of(self.data_dir, index, count),
            group=group_of(index, count),
        )

    def for_client(self, name: str = "") -> ClientSettings:
        """The settings of a client on the host of this member."""
        others = [endpoint for member, endpoint in self.members.items() if member != self.node]
        if not others and self.members:
            others = [self.endpoint]
        return ClientSettings(
            cluster=self.cluster,
            # While the secret is being changed, the socket takes only the newest one. The other members, or else the port of
            # this one, take both.
            endpoints=tuple(dict.fromkeys((self.local_endpoint, *others))),
            secrets=self.secrets,
            transport=self.transport,
            name=name,
            timing=self.timing,
            tuning=self.tuning,
            group=self.group,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings:
    """A client: no vote, no disk. It knows the endpoints of some members and learns the others."""

    cluster: str
    endpoints: tuple[str, ...]
    secrets: tuple[str, ...] = field(repr=False)
    transport: str = "zmq"
    name: str = ""
    timing: Timing = field(default_factory=Timing)
    tuning: Tuning = field(default_factory=Tuning)
    group: int | None = None  # None: that of shard 0, as the members say

    def __post_init__(self) -> None:
        check_name(self.cluster, "cluster")
        if not self.endpoints:
            raise ConfigError("no endpoint to connect to: give at least one member's, as tcp://10.0.0.1:7400")
        for endpoint in self.endpoints:
            check_endpoint(endpoint, "the endpoint to connect to")

    def for_shard(self, index: int, count: int) -> ClientSettings:
        """The settings of a client of one shard. `endpoints` must name the members' first ports, not their local sockets."""
        endpoints = tuple(endpoint_of(endpoint, index) for endpoint in self.endpoints)
        return replace(self, endpoints=endpoints, group=group_of(index, count))
