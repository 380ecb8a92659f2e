"""What all parts of the API need from a cluster: the handle's client.

Each handle (`Lock`, `Map`, `Ids`, ...) has a `Node`. `cluster.node.ClusterNode` is the real one, and `routing.Shard` is its
view for one shard. The simulator's processes have the part of it that operations use.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Never, NewType, Protocol, TypeVar, cast

from coordlib.config import ClientSettings, milliseconds
from coordlib.errors import CoordError, FlavourError, NoQuorum, Overloaded
from coordlib.machine import commands
from coordlib.node.client.copies import CopiedMaps
from coordlib.node.common.effects import InboundCall
from coordlib.ops.request import (
    FOREVER_MS,
    Destination,
    OpGen,
    Pause,
    Request,
    RequestDriver,
    SessionListener,
    SessionView,
)
from coordlib.wire.messages import RequestKind

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from coordlib.eventual.replica import Replica
    from coordlib.wire.keys import Claims

__all__ = [
    "ABSENT",
    "NOT_GIVEN",
    "RETRY_INTERVAL_SECONDS",
    "Absent",
    "AnyComponent",
    "AsyncBlock",
    "Background",
    "Component",
    "Node",
    "NodeDriver",
    "PersistentComponent",
    "Revision",
    "Stalls",
    "Token",
    "ask_gen",
    "deadline_of",
    "ensure_running",
    "retry_in_outage_gen",
]

T = TypeVar("T")
log = logging.getLogger("coordlib")
RETRY_INTERVAL_SECONDS: Final = 0.1


class _NotGiven:
    def __repr__(self) -> str:  # `help()` shows it in signatures
        return "<not given>"


NOT_GIVEN: Never = cast(Never, _NotGiven())
"""The default of an argument that may have any value, also None."""


class Absent:
    """No value. (None is a value.)"""

    __slots__ = ()

    def __repr__(self) -> str:
        return "coordlib.ABSENT"

    def __reduce__(self) -> str:
        return "ABSENT"


ABSENT: Final = Absent()

Revision = NewType("Revision", int)
"""Store-wide counter of changes: the log index of the change."""

Token = NewType("Token", int)
"""Fencing token: restore epoch (15 bits) above a replicated grant counter (48 bits)."""


class AsyncBlock:
    """A handle for `async with`. A plain `with` gets an error that says so."""

    __slots__ = ()

    if not TYPE_CHECKING:  # a type checker still finds the mistake

        def __enter__(self, *exception: object) -> None:
            raise FlavourError(f"{type(self).__name__} is for asyncio: use `async with` instead of `with`")

        __exit__ = __enter__


class Node(Protocol):
    """What a handle and its operations need from their cluster."""

    @property
    def request_timeout_ms(self) -> int: ...

    @property
    def drift_percent(self) -> int: ...

    @property
    def cluster_uuid(self) -> bytes:
        """
        The identity of its cluster.

        Raises:
            NoQuorum: It is not known yet.
        """

    def clock(self) -> int:
        """Now, in whole milliseconds. It never goes back. All deadlines are on it."""

    # -- sequential maps

    @property
    def maps(self) -> CopiedMaps:
        """The maps as this process has them, for every thread: see `Maps.peek`."""

    @property
    def fresh_ms(self) -> int | None:
        """Everything that was committed before this time is in `maps`. None: that is not known yet."""

    def submit(self, request: Request) -> None:
        """Send a request for which nobody waits, if the node runs in this process. It never blocks or raises."""

    # -- transactions

    def count_transaction(self, *, is_committed: bool) -> None:
        """Count a commit or an abort for the cluster's rates. It never blocks or raises."""

    # -- shards, for `routing`

    @property
    def shard_count(self) -> int:
        """0 until a client has learnt it. Then it never changes."""

    def shard(self, index: int) -> Node: ...

    def send(self, request: Request) -> None:
        """Send a request, also while the handle closes. It never raises: the request ends with the error."""

    # -- for handles only: no operation uses the rest

    @property
    def driver(self) -> NodeDriver:
        """
        Raises:
            ForkedError, ClusterClosed: It cannot be used (any more).
        """

    @property
    def loop(self) -> AbstractEventLoop:
        """
        The event loop whose tasks use this node; the first one, if there are several.

        Raises:
            UsageError: There is none.
        """

    def enter_loop(self) -> None:
        """Note the running event loop, if there is one."""

    def run(self, operation: OpGen[T]) -> T:
        """Run an operation on this thread. Raises as `driver` does."""

    async def arun(self, operation: OpGen[T]) -> T:
        """Run an operation in this task. Raises as `driver` does."""

    def measured(self, operation: OpGen[T]) -> OpGen[T]:
        """The operation, with its metrics and its span if the handle has any. `run` and `arun` call this themselves."""

    def run_in_background(self, operation: OpGen[None]) -> None:
        """Run an operation in the background, see `request.start`. Raises as `driver` does."""

    def component(self, kind: Callable[[Node], AnyComponent]) -> AnyComponent:
        """Return this process's instance of a component class, creating it on first use."""

    @property
    def observer_settings(self) -> ClientSettings | None:
        """The settings with which another client could reach the cluster, including its secrets."""

    @property
    def background(self) -> dict[Background, None]:
        """What must go on in a forked child and after a restart. Each adds and removes itself."""

    def register_now(self, subject: object) -> None:
        """Register a declared resource if that is still pending, and raise the error if it fails."""


class NodeDriver(RequestDriver, Protocol):
    """The node thread, as the API uses it. `ClientDriver` is the real one; the simulator has another."""

    start_error: CoordError | None
    """Why it could not start."""
    fatal: CoordError | None
    """What has stopped it since."""
    replica: Replica
    """Of the eventual maps. It can be replaced until `begin`."""
    read_only_claims: Claims | None
    """Those of its key, if that is read-only."""

    @property
    def view(self) -> SessionView: ...

    @property
    def cluster_uuid(self) -> bytes: ...

    @property
    def shard_count(self) -> int:
        """0 until it is known."""

    def begin(self) -> None:
        """Begin to start, and return at once."""

    def start(self) -> None:
        """Begin, if necessary, and wait until it has started."""

    def stop(self, timeout_seconds: float) -> None: ...

    @property
    def maps(self) -> CopiedMaps: ...

    @property
    def fresh_ms(self) -> int | None: ...

    def add_listener(self, listener: SessionListener) -> None: ...

    def set_call_handler(self, handler: Callable[[InboundCall], None] | None) -> None: ...

    def answer(self, inbound: InboundCall, status: int, body: bytes) -> None: ...

    def stats(self) -> dict[str, Any]: ...


class Component(Protocol):
    """A helper object that exists once per cluster object and process, such as the transaction coordinator."""

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Clean up, without raising. The cluster object already refuses operations, so run them with `run`."""


class Stalls:
    """
    A `Component`: why the projections and consumer groups of this process are stuck.

    Attributes:
        sources: For each worker that runs: its kind, its name, and a function that returns its error.
    """

    def __init__(self, node: Node) -> None:
        self.sources: dict[object, tuple[str, str, Callable[[], Exception | None]]] = {}

    def stats(self) -> list[tuple[str, str, str]]:
        """Kind, name and the class of the error, for each one that is stuck."""
        errors = [(kind, name, error()) for kind, name, error in list(self.sources.values())]
        return sorted(
            {(kind, name, type(error).__name__) for kind, name, error in errors if error is not None}
        )

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """The workers end by themselves."""


class PersistentComponent(Component, Protocol):
    """A component that survives forks and `close()`, because the application holds references to its objects."""

    def restart(self) -> None:
        """Become usable again, because the cluster object is being restarted after `close()`."""


class Background(Protocol):
    """Work that runs beside the application for as long as the handle does, for example a watch with a callback."""

    @property
    def needs_loop(self) -> bool:
        """Whether it runs in a task."""

    @property
    def _was_cancelled(self) -> bool:
        """Whether its task has ended with its event loop. It then goes on in the next loop that uses the handle."""

    def resume(self) -> None:
        """The handle has a new driver: go on there. Must not wait. With `needs_loop`, it is called in the event loop."""


AnyComponent = TypeVar("AnyComponent", bound=Component)


def ensure_running(node: Node) -> NodeDriver:
    """Start the node, unless it runs. Raises as `Node.driver` does."""
    return node.driver


def ask_gen(
    node: Node, kind: RequestKind, body: bytes, sequence: int = 0, to: Destination = None
) -> OpGen[list[Any]]:
    """Ask the cluster within the node's request timeout. Returns the fields of the reply. For the rest, see `Request`."""
    reply = yield Request(kind, body, node.clock() + node.request_timeout_ms, sequence=sequence, to=to)
    return commands.decode_reply(reply)


def deadline_of(node: Node, timeout: float | None) -> int:
    """When a wait ends that begins now. It is never shorter than `timeout`, although the clock rounds down."""
    if timeout is None:
        return FOREVER_MS
    wait_ms = milliseconds(timeout, "timeout", low=0, high=10**12)
    return node.clock() + (wait_ms + 1 if timeout else 0)


def retry_in_outage_gen(node: Node, deadline_ms: int, attempt: Callable[[], OpGen[T]]) -> OpGen[T]:
    """
    Run one step of a waiting method, and retry it for as long as the cluster is unavailable.

    Each attempt gets the full request timeout, even if that extends beyond the deadline.

    Raises:
        NoQuorum, Overloaded: The deadline has passed, and the cluster has not answered.
    """
    while True:
        try:
            return (yield from attempt())
        except (NoQuorum, Overloaded) as error:
            if node.clock() >= deadline_ms:
                raise
            log.warning("a wait goes on: %s", error, extra={"event": "wait.stalled"})
        yield Pause(RETRY_INTERVAL_SECONDS)
