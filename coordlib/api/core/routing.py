"""
How a handle reaches the shard of its name. See docs/adr/0015-shards.md.

A `ClusterNode` is the *root*: it talks to shard 0, and has a node for each other shard. A handle gets a `Shard` instead of
the root. In a cluster without shards it gets the root itself.

Invariant: a request for a name is sent only when the number of shards is known, and only to the shard of the name's tag.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from coordlib.api.core.base import AnyPart, Node, NodeDriver, Runner
from coordlib.errors import NoQuorum, UsageError
from coordlib.machine.transactions import Transactions
from coordlib.ops.request import Join, OpGen, Request, RequestDriver, Step, run, start, wake_all
from coordlib.sharding import EVENTS_TAG, shard_of, tag_of
from coordlib.wire.messages import RequestKind

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from coordlib.machine.maps import Maps

__all__ = [
    "Root",
    "Sender",
    "Shard",
    "count_gen",
    "each_shard_gen",
    "may_have_shards",
    "on_shard_gen",
    "relayed",
    "root_of",
    "routed",
    "shard_for",
    "stream_shard",
    "together",
]

N = TypeVar("N", bound=Node)
T = TypeVar("T")


class Root(Runner, Protocol):
    """A `ClusterNode`, as far as shards need it."""

    @property
    def shard_count(self) -> int: ...

    @property
    def shards(self) -> Sequence[Root]: ...

    def shard(self, index: int) -> Root: ...

    def send(self, request: Request) -> None: ...

    def enter_loop(self) -> None: ...


class Shard:
    """
    A `Runner` for the names with one tag. It shares everything but the driver with its root.

    Args:
        name: One of these names, for errors.
        apart: A name with another tag that the handle needs, too. That is an error as soon as the cluster is known to have
            shards.
    """

    def __init__(self, root: Root, name: str, tag: str, apart: str | None = None) -> None:
        self.root = root
        self.name = name
        self.tag = tag
        self.apart = apart
        self.request_timeout_ms = root.request_timeout_ms
        self.sequential_maps = root.sequential_maps
        self.background = root.background
        self._index: int | None = None

    @property
    def index(self) -> int:
        """Of the shard. It is 0 until the number of shards is known."""
        if self._index is None and self.root.shard_count:
            self._index = shard_of(self.tag, self.root.shard_count)
        return self._index or 0

    @property
    def node(self) -> Root:
        return self.root.shard(self.index)

    def send(self, request: Request) -> None:
        """See `ClusterNode.send`."""
        self.node.send(request)

    def sender(self) -> RequestDriver:
        """What runs its operations. Raises as `driver` does."""
        return self.driver if self.root.shard_count else Sender(self)

    # -- see `Runner`

    def clock(self) -> int:
        return self.root.clock()

    @property
    def driver(self) -> NodeDriver:
        first = self.root.driver  # the first use of a handle starts all shards of its member
        return self.node.driver if self.index else first

    @property
    def cluster_uuid(self) -> bytes:
        return self.root.cluster_uuid

    @property
    def maps(self) -> Maps:
        return self.driver.maps

    @property
    def fresh_ms(self) -> int | None:
        return self.driver.fresh_ms

    @property
    def kept_locks(self) -> OrderedDict[Any, Any]:
        return self.root.kept_locks

    @property
    def is_worker(self) -> bool:
        return self.root.is_worker

    @property
    def loop(self) -> AbstractEventLoop:
        return self.root.loop

    def grant_ended(self, grant: Any) -> None:
        self.node.grant_ended(grant)

    def submit(self, request: Request) -> None:
        self.node.submit(request)

    def measured(self, operation: OpGen[T]) -> OpGen[T]:
        return routed(self, self.root.measured(operation))

    def run(self, operation: OpGen[T]) -> T:
        return run(self.sender(), self.measured(operation))

    async def arun(self, operation: OpGen[T]) -> T:
        from coordlib.ops.tasks import arun  # a program without tasks does not load it

        sender = self.sender()
        self.root.enter_loop()
        return await arun(sender, self.measured(operation))

    def begin(self, operation: OpGen[None]) -> None:
        start(self.sender(), routed(self, operation))

    def part(self, kind: Callable[[Runner], AnyPart]) -> AnyPart:
        return self.root.part(kind)

    def register_now(self, what: object) -> None:
        self.root.register_now(what)


class Sender:
    """A `RequestDriver` that chooses the shard for each request anew."""

    def __init__(self, shard: Shard) -> None:
        self.clock = shard.root.driver.clock
        self.submit = shard.send


def may_have_shards(node: Node) -> bool:
    """Whether this is a root whose cluster has shards, or that does not know it yet."""
    return getattr(node, "shard_count", 1) != 1


def root_of(node: N) -> N:
    return cast(N, node.root) if isinstance(node, Shard) else node


def shard_for(node: N, name: str, default_tag: str = "") -> N:
    """The node for the handle of a name. A `Shard` stays as it is: so a recipe keeps all its derived names together."""
    if not may_have_shards(node) or not isinstance(name, str):  # the handle refuses what is no name
        return node
    return cast(N, Shard(cast(Root, node), name, tag_of(name, default_tag)))


def stream_shard(node: N, name: str) -> N:
    """`shard_for` a stream. All streams without braces are together, so their events keep one order."""
    return shard_for(node, name, EVENTS_TAG)


def together(node: N, other: Node) -> N:
    """
    The node for one log entry that has the names of both. The other one may belong to another handle of the cluster.

    It compares tags, not shards: names that share a shard by chance must not hide a mistake.

    Raises:
        UsageError: The cluster has shards, and the tags differ.
    """
    if not isinstance(other, Shard):
        return node
    if not isinstance(node, Shard):
        return shard_for(node, other.name, other.tag)
    if node.tag == other.tag or node.root.shard_count == 1:
        return node
    if node.root.shard_count > 1 or other.root.shard_count > 1:
        raise _apart(node.name, other.name)
    return cast(N, Shard(node.root, node.name, node.tag, other.name))


def _apart(one: str, other: str) -> UsageError:
    return UsageError(
        f"{one!r} and {other!r} cannot be used in one atomic step: this cluster has shards, and they may be on different "
        "ones. Give both names the same part in braces, as in '{order-17}' and '{order-17}-items'. Streams without braces "
        f"are together with '{{{EVENTS_TAG}}}'"
    )


def count_gen(node: Node, before: Request | None = None) -> OpGen[int]:
    """
    The number of shards. A client learns it from the first answer of a member.

    Args:
        before: The request that waits for this. The question has its deadline, and needs a leader only if it does.

    Raises:
        NoQuorum: The cluster does not answer.
    """
    root = cast(Root, root_of(node))
    if not may_have_shards(root):
        return 1
    if not root.shard_count:
        is_local = before is not None and before.kind in (RequestKind.LOCAL_QUERY, RequestKind.COPY_QUERY)
        deadline_ms = node.clock() + node.request_timeout_ms if before is None else before.deadline_ms
        kind = RequestKind.LOCAL_QUERY if is_local else RequestKind.QUERY
        yield Request(kind, Transactions.read.encode(), deadline_ms)
        if not root.shard_count:
            raise NoQuorum("the cluster has not formed yet; nothing was sent")
    return root.shard_count


def routed(node: Node, operation: OpGen[T]) -> OpGen[T]:
    """The operation, whose requests wait until the shard of the node is known."""
    if not isinstance(node, Shard) or (node.root.shard_count and node.apart is None):
        return operation

    held: list[Request] = []  # detached requests only undo others, so they wait until another is sent

    def step_gen(step: Step) -> OpGen[Any]:
        if not isinstance(step, Request) or isinstance(step, Join):
            return (yield step)
        if step.is_detached and not node.root.shard_count:
            held.append(step)
            return b""
        if not step.is_detached and (yield from count_gen(node, step)) > 1 and node.apart is not None:
            raise _apart(node.name, node.apart)
        while held:
            yield held.pop(0)
        return (yield step)

    return _through_gen(step_gen, operation)


def on_shard_gen(node: Node, index: int, operation: OpGen[T]) -> OpGen[T]:
    """Within another operation, run one on the shard with this index. The number of shards must be known."""
    root = cast(Root, root_of(node))
    return relayed(root.shard(index).send, operation) if may_have_shards(root) else operation


def relayed(send: Callable[[Request], None], operation: OpGen[T]) -> OpGen[T]:
    """The operation, whose requests go to `send`, whichever driver runs it."""

    def relay(request: Request, join: Request) -> None:
        def end() -> None:
            join.reply, join.error = request.reply, request.error
            wake_all([join])

        request.wake = end
        send(request)

    def step_gen(step: Step) -> OpGen[Any]:
        if not isinstance(step, Request):
            return (yield step)
        if step.is_detached:
            return send(step)
        join = Join(partial(relay, step), step.deadline_ms)
        join.kind = step.kind  # for `give_up`: a command may have taken effect
        return (yield join)

    return _through_gen(step_gen, operation)


def each_shard_gen(node: Node, operation: Callable[[], OpGen[T]]) -> OpGen[list[T]]:
    """Run an operation on one shard after the other, and return the results."""
    results = []
    for index in range((yield from count_gen(node))):
        results.append((yield from on_shard_gen(node, index, operation())))
    return results


def _through_gen(step_gen: Callable[[Step], OpGen[Any]], operation: OpGen[T]) -> OpGen[T]:
    """Run an operation, with `step_gen` in place of each of its steps."""
    go_on: Callable[[Any], Step] = operation.send
    result: Any = None
    while True:
        try:
            while True:  # as in `request.run`: the operation must hear of every interrupt
                go_on, result = operation.send, (yield from step_gen(go_on(result)))
        except BaseException as error:
            if cast(Any, operation).gi_frame is not None:
                go_on, result = operation.throw, error
            elif isinstance(error, StopIteration):
                return cast(T, error.value)
            else:
                result = None
                raise
