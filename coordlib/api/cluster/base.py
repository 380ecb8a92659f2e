"""
What `Cluster` and `AsyncCluster` share: the constructors, registrations, and monitoring.

Monitoring needs extras, and clients do not need the code of a member, so these two are imported where they are used.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Self,
    TypeVar,
    cast,
)

from coordlib import fork, system
from coordlib.api.cluster.node import ClusterNode
from coordlib.api.cluster.registrations import Registration
from coordlib.api.core.base import NodeDriver, Stalls
from coordlib.api.core.scope import innermost_scope
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.api.transactions.enlisting import AutoEnlister
from coordlib.api.transactions.hosting import Host, operations_of
from coordlib.api.transactions.services import check_service_name, remember_service_name
from coordlib.config import ClientSettings, MemberSettings, Timing, Tuning, check_secrets, plain_name
from coordlib.errors import (
    ConfigError,
    UsageError,
)
from coordlib.node.client.driver import ClientDriver, Learnt
from coordlib.settings import load_client, load_member, make_client_settings, timing_of
from coordlib.sharding import check_count
from coordlib.transport.registry import find_transport
from coordlib.txn.branches import Resource
from coordlib.txn.gtid import cluster_tag
from coordlib.wire.keys import ClusterKeys, generate_secret

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider
    from prometheus_client.registry import Collector
    from starlette.types import ASGIApp

    from coordlib.node.client.supervisor import Supervisor

__all__ = ["ClusterBase"]

R = TypeVar("R", bound="Resource")
R2 = TypeVar("R2")


class ClusterBase:
    """What `Cluster` and `AsyncCluster` share."""

    _node: ClusterNode

    def __init__(
        self,
        name: str,
        *,
        node: str = "",
        members: Mapping[str, str] | None = None,
        log: str | None = None,
        secret: str | bytes | Sequence[str | bytes] | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        bind: str | None = None,
        transport: str = "zmq",
        isolation: str | None = None,
        shards: int = 1,
        bootstrap: bool = False,
        reads: str = "lease",
        priority: int = 1,
        heartbeat: float = 0.05,
        election_timeout: tuple[float, float] = (0.3, 0.6),
        session_ttl: float = 10.0,
        drift_bound: float = 0.01,
        request_timeout: float = 10.0,
        start_timeout: float = 30.0,
    ) -> None:
        """
        Describe the member of this host, and a handle that uses the cluster. Nothing is started: no thread, no socket, no file.

        Args:
            name: The cluster's name; the same for all members and clients.
            node: This member's name in `members`. A name belongs to a disk: only `Members.replace` gives it to another.
            members: Name and endpoint of every member, including this one. For a new cluster, the names are the same on every
                member. Later this only says where to look: this member and one that runs are enough.
            log: Let etcd keep the log: "etcd://10.0.0.1:2379,10.0.0.2:2379". Then each host has a member without a
                `data_dir`, `node` and `members` are optional, etcd confirms all reads, and there are no event streams.
            secret: From `coordlib keys new`, the same everywhere. While it is being changed: a list, the newest first.
            data_dir: A directory on a local disk that no other node uses. All processes of this host that name it share
                this member: the first one starts it, and it stops with the last one.
            bind: Where to listen, if that differs from this member's endpoint (behind NAT): "tcp://0.0.0.0:7400".
            isolation: "process", the default, runs the member in a process of its own. "thread" is for programs that cannot
                start one: the member shares the interpreter lock with the first process that needs it. A member without
                files, or with another transport than "zmq", always runs on a thread.
            shards: For more writes than one leader can order. Each shard has its own process and its own port: 7400, 7401
                and so on. The number is the same on all members, and never changes. See docs/operate/shards.md.
            bootstrap: Form a new cluster as soon as a quorum of empty members is connected, not only when all are.
                Several members may have it, and form one cluster. Use it only for a new cluster, never to replace lost
                directories of an old one: the missing members must be empty, too.
            reads: With "lease" the leader alone answers linearizable reads while its lease lasts. This needs clocks whose
                rates differ by less than `drift_bound`. With "quorum" it asks a majority for each batch of reads, and
                needs no clocks.
            priority: 0 to 100. The healthy member with the highest one leads. With 0, a member leads only while no other
                one can.
            session_ttl: Locks and ephemeral keys of a process that crashed or was cut off are free after so many seconds.
            request_timeout: So many seconds a call waits for the cluster, for example while there is no leader.
            start_timeout: So many seconds `start()` waits for a leader.
            heartbeat, election_timeout: In seconds. How soon members notice that their leader is gone.

        Raises:
            ConfigError: A setting is wrong or contradicts another.
        """
        if isolation not in (None, "thread", "process"):
            raise ConfigError(f"isolation is 'process' or 'thread'; got {isolation!r}")
        system.check_member_is_supported()
        name, node = plain_name(name), plain_name(node)
        if isinstance(members, Mapping):
            members = {plain_name(member): endpoint for member, endpoint in members.items()}
        settings = MemberSettings(
            cluster=name,
            node=node,
            members=members or {},
            log="" if log is None else log,
            secrets=check_secrets(secret),
            data_dir=None if data_dir is None else os.path.abspath(os.fspath(data_dir)),
            bind=bind,
            transport=transport,
            bootstrap=bool(bootstrap),
            reads=reads,
            tuning=Tuning(priority=priority),
            timing=timing_of(locals()),
        )
        _check_secrets_and_transport(settings)
        self._member_settings = settings
        title = f"{name!r}, member {node!r}" if node else f"{name!r}, member"
        self._node = _member_node(settings, 0, check_count(shards), isolation, title, settings.data_dir or "")
        # A dead callee may have used no database, in which case no other process has a reason to free its locks.
        self._node.registrar.declare(Registration("recovery", partial(_start_recovery, self._node)))

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self._node.name}>"

    @classmethod
    def _of(cls, node: ClusterNode) -> Self:
        self = cls.__new__(cls)
        self._node = node
        return self

    @classmethod
    def from_env(cls, environment: Mapping[str, str] | None = None) -> Self:
        """
        A member as described by COORDLIB_CLUSTER, _NODE, _MEMBERS, _SECRET, _DATA_DIR and so on.

        For development and tests, COORDLIB_LOCAL_DIR replaces them: all processes that name this directory share a cluster.

        Raises:
            ConfigError: A variable is missing, unknown or wrong.
        """
        return cls(**load_member({}, environment=environment))

    @classmethod
    def from_file(cls, path: str | os.PathLike[str]) -> Self:
        """
        A member as described by a TOML file whose keys are this class's arguments. COORDLIB_* variables add what it lacks.

        Raises:
            ConfigError: It cannot be read, or a key is missing, unknown or wrong.
        """
        return cls(**load_member({}, path))

    @classmethod
    def connect(
        cls,
        endpoints: str | Sequence[str] | None = None,
        *,
        cluster: str | None = None,
        secret: str | bytes | Sequence[str | bytes] | None = None,
        transport: str | None = None,
        heartbeat: float | None = None,
        election_timeout: tuple[float, float] | None = None,
        session_ttl: float | None = None,
        drift_bound: float | None = None,
        request_timeout: float | None = None,
        start_timeout: float | None = None,
        name: str = "",
    ) -> Self:
        """
        A client, without a vote and a disk: for hosts that have no member. Nothing is started.

        A setting that is not given comes from its COORDLIB_* variable, or else has the same default as for members.
        With COORDLIB_LOCAL_DIR there is no other host, so the handle keeps the member running, as one of `from_env` does.

        Args:
            endpoints: Of some members ("tcp://10.0.0.1:7400,tcp://10.0.0.2:7400"). They tell it the others. By default
                COORDLIB_ENDPOINTS, or those in COORDLIB_MEMBERS.
            secret: A client key from `coordlib keys client`, or the cluster secret. While the secret is being changed: a
                list, the newest first. An operation that the key does not allow raises PermissionDenied.
            heartbeat, election_timeout: Those of the members. `session_ttl` must outlast an election.
            start_timeout: By default 10 seconds.
            name: For `coordlib status` and the owners of locks; by default made from the process id.

        Raises:
            ConfigError: A setting is missing or wrong, or a COORDLIB_* variable is unknown.
        """
        cluster, name = plain_name(cluster), plain_name(name)
        arguments = dict(locals())
        values = load_client(arguments)
        if "data_dir" in values:  # from `local_dir`
            return cls(**load_member(arguments))
        settings = make_client_settings(values, name)
        _check_secrets_and_transport(settings)
        return cls._client(settings)

    @classmethod
    def _client(cls, settings: ClientSettings) -> Self:
        return cls._of(_client_node(settings))

    @classmethod
    def local(cls, *, shards: int = 1) -> Self:
        """
        A cluster with one member in this process, without configuration and files: for a laptop and for unit tests.

        It runs the server and the client of production, with storage and transport in memory. Its data outlives `close()`.

        Args:
            shards: Give 2 to find the calls that a cluster with shards refuses. The shards run on threads.
        """
        settings = MemberSettings(
            cluster="local",
            node="local",
            members={"local": f"memory://local-{os.urandom(8).hex()}"},
            secrets=(generate_secret(os.urandom),),
            data_dir=None,
            transport="memory",
            timing=Timing(start_timeout_ms=10_000),
        )
        return cls._of(_member_node(settings, 0, check_count(shards), "thread", "'local'", None))

    @property
    def _coordinator(self) -> Coordinator:
        return self._node.component(Coordinator)

    def _register(self, resource: R) -> R:
        if not all(hasattr(resource, name) for name in ("name", "tag", "prepared", "finish")):
            raise UsageError(
                f"a {type(resource).__name__} is no resource: give one of coordlib.txn.resources, for example "
                "PostgreSQL(name, conninfo)"
            )

        def register() -> None:
            if hasattr(resource, "open"):
                resource.open(cluster_tag(self._node.cluster_uuid))
            self._node.component(Coordinator).agent.register(cast("Resource", resource))

        if hasattr(resource, "attach"):
            resource.attach(self._find_transaction, lambda: innermost_scope() is not None)
        self._node.registrar.declare(Registration(resource, register))
        return resource

    def _find_transaction(self) -> AutoEnlister | None:
        """Return the caller's transaction, for a resource that takes part automatically."""
        return AutoEnlister.find(self._node)

    def is_ready(self) -> bool:
        """
        Whether this process has contact to a cluster with a leader. For the probes of a load balancer: neither waits nor
        raises. Starts the handle if necessary.
        """
        return self._node.is_ready()

    def asgi(self, *, token: str | None = None, read_only: bool = True) -> ASGIApp:
        """
        An ASGI application with /livez, /readyz, /metrics and a status page. Mount it in your own application.

        From now on, this handle measures its operations. Nothing is started. See docs/operate/monitoring.md.

        Args:
            token: The page and /metrics ask for it. By default COORDLIB_HTTP_TOKEN. Without one, only the probes work.
            read_only: False lets the users of the page break locks.

        Raises:
            ConfigError: The token is too short, or `coordlib[http]` is not installed.
        """
        with fork.importing_extra("http"):
            from coordlib.monitoring.web import make_application

        return make_application(self._node, self._stats, self.metrics(), token=token, read_only=read_only)

    def metrics(self) -> Collector:
        """
        The collector behind /metrics, for an application with its own Prometheus registry.

        From now on, this handle measures its operations. Nothing is started.

        Raises:
            ConfigError: `coordlib[http]` is not installed.
        """
        with fork.importing_extra("http"):
            from coordlib.monitoring.metrics import Metrics

        return cast(Metrics, self._node.instruments.setdefault(Metrics, Metrics(self._stats)))

    def trace(self, *, tracer_provider: TracerProvider | None = None) -> None:
        """
        From now on, make an OpenTelemetry span for each operation that runs within a span of the application.

        Args:
            tracer_provider: By default the global one.

        Raises:
            ConfigError: `coordlib[opentelemetry]` is not installed.
        """
        with fork.importing_extra("opentelemetry"):
            from coordlib.monitoring.tracing import Spans

        self._node.instruments[Spans] = Spans(tracer_provider)

    def _participant(
        self, name: str, directory: str | os.PathLike[str] | None, *, is_async: bool
    ) -> Callable[[R2], R2]:
        name = check_service_name(name)
        where = self._node.journal_directory
        if where is not None and directory is not None:
            where = os.fspath(directory)

        def declare(target: R2) -> R2:
            handler = target() if isinstance(target, type) else target
            operations_of(name, handler, is_async=is_async)  # raises if it cannot be hosted

            def register() -> None:
                self._node.component(Host).add(name, handler, where, is_async=is_async)

            self._node.registrar.declare(Registration(f"service {name!r}", register, is_service=True))
            if isinstance(target, type):
                remember_service_name(target, name)
            return target

        return declare

    def _stats(self) -> dict[str, Any]:
        each = [shard.driver.stats() for shard in self._node.shards]
        stats = {**each[0], "transactions_here": self._coordinator.agent.stats()}
        stats["stuck_consumers"] = self._node.component(Stalls).stats()
        return {**stats, "shards": each} if len(each) > 1 else stats


def _start_recovery(node: ClusterNode) -> None:
    node.component(Coordinator).agent.start()


def _client_node(settings: ClientSettings, *, closes_at_exit: bool = True) -> ClusterNode:
    """Create the node of a client. It talks to shard 0, unless the settings name one shard."""
    learnt = Learnt({})

    def make_driver(is_inherited: bool) -> NodeDriver:
        # Locks and maps rely on the number of shards that an earlier driver has learned.
        count = node.shard_count if settings.group is None else 0
        return ClientDriver(settings.for_shard(0, count) if count else settings, learnt=learnt)

    node: ClusterNode = ClusterNode(
        make_driver,
        settings.timing,
        name=f"{settings.cluster!r}, client",
        closes_at_exit=closes_at_exit,
        observer_settings=settings,
        shard_count=0 if settings.group is None else 1,
        make_shard=lambda index, count: _client_node(settings.for_shard(index, count), closes_at_exit=False),
    )
    return node


def _member_node(
    member: MemberSettings,
    index: int,
    count: int,
    isolation: str | None,
    name: str,
    journal_directory: str | None,
) -> ClusterNode:
    """The node for one shard of a handle that has a member. That of shard 0 has the others."""
    if member.log and count > 1:
        raise ConfigError("a member with its log in etcd has no shards: remove that setting")
    settings = member.for_shard(index, count)
    if isolation == "process" and settings.local_socket is None:
        raise ConfigError("isolation='process' needs transport='zmq', and a data_dir or the log in etcd")
    make_supervisor = _supervisor_maker(
        settings, in_thread=isolation == "thread" or not settings.local_socket
    )
    learnt = Learnt(dict(settings.members))
    last: list[Supervisor] = []  # that of the last driver, which may be the parent's

    def make_driver(is_inherited: bool) -> NodeDriver:
        current = settings.with_directory()
        supervisor = make_supervisor(
            current, has_run=any(earlier.has_run for earlier in last), is_inherited=is_inherited
        )
        last[:] = [supervisor]
        client = current.for_client(f"{settings.node or 'client'}.{os.getpid()}")
        return ClientDriver(client, supervisor=supervisor, learnt=learnt)

    node = ClusterNode(
        make_driver,
        settings.timing,
        name=name,
        journal_directory=journal_directory,
        is_local=settings.local_socket is None and not settings.log,
        observer_settings=settings.for_client(),
        closes_at_exit=index == 0,
        shard_count=1 if index else count,
        make_shard=lambda index, count: _member_node(member, index, count, isolation, name, ""),
    )
    node.shards  # noqa: B018  # raises if their ports do not fit
    return node


def _supervisor_maker(settings: MemberSettings, *, in_thread: bool) -> Callable[..., Supervisor]:
    """Imports now what the supervisor's thread needs. A member in its own process needs none of its code here."""
    with fork.importing:
        if settings.directory is None:
            from coordlib.node.process.memory_supervisor import MemoryDisk, MemorySupervisor

            return partial(MemorySupervisor, disk=MemoryDisk(settings))
        from coordlib.node.process.host_supervisor import HostSupervisor

        make_server = None
        if in_thread or settings.log:
            from coordlib.node.process.server import Server, driver_maker

            make_server = partial(Server, make=driver_maker(settings))  # raises if an extra is missing
    return partial(
        HostSupervisor,
        made_ms=system.monotonic_ms(),
        make_server=make_server if in_thread else None,
    )


def _check_secrets_and_transport(settings: MemberSettings | ClientSettings) -> None:
    # Only for the errors. The start derives the keys again: a handle that never starts must not keep them.
    is_client = isinstance(settings, ClientSettings)
    ClusterKeys.from_secrets(settings.secrets, settings.cluster, is_client=is_client).wipe()
    find_transport(settings.transport)
