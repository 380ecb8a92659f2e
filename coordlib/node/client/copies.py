"""
A client's copy of the sequential maps, which its application reads locally. Sans-I/O.

The copy is a `Maps`, as in the members. Each map is loaded page by page, and published when it is complete. Then one long poll
follows the log for all maps together, from the last revision that it has seen. Each reply is applied as a whole, so nobody
reads half of a transaction.

Other threads read the copy without a lock: see `Maps.peek`. Invariant: whoever looks something up, and *then* finds
`Context.is_readable` true, has not read a part of a change. The interpreter runs one thread at a time. So the change that made
the value had ended when the reader looked at the mark, and every later lookup finds all of it.

If the members no longer know all changes since the last query, all maps are loaded anew. Until that has ended, the copy shows
the old state.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.errors import CoordError, NoQuorum, Overloaded, RevisionCompacted
from coordlib.machine import Machine, commands
from coordlib.machine.limits import exceeded
from coordlib.machine.maps import Maps
from coordlib.machine.table import BytesTable
from coordlib.machine.transactions import Transactions
from coordlib.node.client.local_queries import LocalClient
from coordlib.node.common.effects import Effects
from coordlib.ops.request import Interruption, OpGen, Request, start
from coordlib.wire.messages import RequestKind

__all__ = ["Copies"]

PAGE_BYTES: Final = 1024 * 1024
AGAIN_MS: Final = 100
"""After an error, for example of an overloaded member, the next attempt comes after this time."""

_NEVER: Final = 1 << 62


class Copies:
    """
    See the module's docstring. Owned by the node thread; only `maps` is read by others.

    Attributes:
        maps: The copy. Its `context.index` is the revision that it shows.
        next_ms: When `tick` must be called at the latest.
    """

    def __init__(self, out: Effects, local: LocalClient, pending_max: int) -> None:
        self._machine = Machine()
        self.maps = self._machine.kind(Maps)
        self.next_ms = _NEVER
        self._out = out
        self._local = local
        self._pending_max = pending_max
        self._now = 0
        self._waiting: list[tuple[bytes, Request]] = []  # queries of the application, with their maps
        self._shown: set[bytes] = set()
        self._wanted: dict[bytes, None] = {}
        self._loading: set[bytes] = set()
        self._loaded: dict[bytes, tuple[BytesTable, int]] = {}  # with their revisions; not shown yet
        self._since: dict[bytes, int] = {}  # loaded maps, and up to which revision their changes are known
        self._changes: list[Any] = []  # known and not shown yet
        self._is_following = False
        self.reloads = 0  # because changes were missed
        self._idle: Request | None = None  # the query of the chain that waits for news

    # -- queries of the application ------------------------------------------------------------------------

    def read(self, request: Request, now: int) -> None:
        """Take a COPY_QUERY. It is answered when its map is shown at `request.sequence` or later."""
        self._now = now
        try:
            if len(self._waiting) >= self._pending_max:
                raise Overloaded(
                    f"{self._pending_max} reads of this process are waiting already; back off and retry"
                )
            name = commands.decode_query(request.body, self._machine.limits)[1][0]
            maps_max = self._machine.limits.maps_max
            if name not in self._wanted and len(self._wanted) >= maps_max:
                raise exceeded("maps_max", maps_max, maps_max + 1)  # one query follows all of them
        except CoordError as error:
            request.error = error
            self._out.completed.append(request)
            return
        self._wanted[name] = None
        self._waiting.append((name, request))
        self.next_ms = min(self.next_ms, request.deadline_ms)
        self._go_on()
        if request.sequence > self.maps.context.index and self._idle is not None:
            # The log may have reached this revision without a change of our maps. Ask for that, and do not wait for news.
            self._local.submit(Interruption(self._idle), now)

    def settle(self, now: int) -> None:
        """Answer the queries that need not wait any more."""
        waiting, self._waiting = self._waiting, []
        for name, request in waiting:
            if name in self._shown and request.sequence <= self.maps.context.index:
                reply = self._machine.query(request.body)
                request.reply, request.error = reply, commands.error_reply(reply)
            elif now >= request.deadline_ms:
                text = "no member has sent the map in time; nothing was changed. Look at `coordlib status`"
                request.error = NoQuorum(text)
            else:
                self._waiting.append((name, request))
                continue
            self._out.completed.append(request)

    def status(self) -> dict[str, int]:
        """For statistics: the number of maps, their size, and how often all were loaded anew."""
        return {"maps": len(self._shown), "size_bytes": self.maps.context.size_bytes, "reloads": self.reloads}

    def fail_all(self, error: CoordError) -> None:
        """The node stops. Threads that read the maps themselves notice it, too."""
        self.maps.context.is_readable = False
        for _, request in self._waiting:
            request.error = error
            self._out.completed.append(request)
        self._waiting.clear()

    # -- keeping the copy: operations that run in the node thread ------------------------------------------

    def clock(self) -> int:
        return self._now

    def submit(self, request: Request) -> None:
        self._local.submit(request, self._now)

    def tick(self, now: int) -> None:
        self._now = now
        self.settle(now)
        self.next_ms = min([request.deadline_ms for _, request in self._waiting], default=_NEVER)
        self._go_on()

    def _go_on(self) -> None:
        """Load the maps that are missing. Follow the log with the others, unless one of those that are shown is missing."""
        for name in self._wanted:
            if name not in self._since and name not in self._loading:
                self._loading.add(name)
                start(self, self._load_gen(name))
        if not self._is_following and self._since and self._shown <= self._since.keys():
            self._is_following = True
            start(self, self._follow_gen())

    def _load_gen(self, name: bytes) -> OpGen[None]:
        table, since, start, revision = BytesTable(self.maps.context), 0, b"", None
        is_more = True
        while is_more:
            page = Maps.scan.part(name, start, None, None, PAGE_BYTES, revision, False, True)
            body = Transactions.read.encode((), page)
            try:
                reply = yield Request(RequestKind.LOCAL_QUERY, body, sequence=self.maps.context.index)
            except RevisionCompacted:  # of the first pages: begin again
                table, since, start, revision = BytesTable(self.maps.context), 0, b"", None
                continue
            except CoordError:
                self._loading.discard(name)
                self.next_ms = min(self.next_ms, self._now + AGAIN_MS)
                return
            _, index, revision, is_more, flat = commands.decode_reply(reply)
            since = since or index  # at the first page, the map was as all pages show it
            for key, record in zip(flat[::2], flat[1::2], strict=True):
                table.put(key, record)
                start = key + b"\0"
        self._loading.discard(name)
        self._loaded[name] = table, revision or 0
        self._since[name] = since
        if self._idle is not None:
            self._local.submit(Interruption(self._idle), self._now)  # to follow this map as well
        self._go_on()

    def _follow_gen(self) -> OpGen[None]:
        while True:
            names = list(self._since)
            query = ([(name, self._since[name], b"", None) for name in names], PAGE_BYTES)
            shown = self.maps.context.index
            # Maps that were just loaded may be ahead of the others.
            awaited = max([*self._since.values(), *[request.sequence for _, request in self._waiting]])
            is_urgent = awaited > shown or bool(self._loaded)
            if is_urgent:
                body = Transactions.read.encode((), Maps.changes.part(*query))
            else:
                body = Maps.changes.encode(*query)
            request = Request(RequestKind.LOCAL_QUERY, body, sequence=awaited)
            self._idle = None if is_urgent else request
            try:
                reply = yield request
            except CoordError as error:
                if isinstance(error, RevisionCompacted):
                    self.reloads += 1
                    self._since.clear()
                    self._loaded.clear()
                    self._changes.clear()
                self._is_following = False
                self.next_ms = min(self.next_ms, self._now + AGAIN_MS)
                return
            finally:
                self._idle = None
            if not reply:
                continue  # it was interrupted
            *_, up_to, changes = commands.decode_reply(reply)
            self._changes += [(names[place], *change) for place, *change in changes]
            self._since.update({name: max(self._since[name], up_to) for name in names})
            if up_to >= shown and all(since == up_to for since in self._since.values()):
                self._show(up_to)

    def _show(self, revision: int) -> None:
        """Show everything that is known. All maps have reached this revision."""
        maps = self.maps
        maps.context.is_readable = False
        for name, (table, at) in self._loaded.items():
            maps.maps[name], maps.revisions[name] = table, at
        for name, at, time_ms, key, record, _ in self._changes:
            self._machine.log_time_ms = maps.context.now_ms = time_ms
            if name not in maps.maps:
                maps.maps[name] = BytesTable(maps.context)
            if record is None:
                maps.maps[name].delete(key)
            else:
                maps.maps[name].put(key, record)
            maps.revisions[name] = at
        for name in self._since:
            if name in maps.maps and not len(maps.maps[name]):
                del maps.maps[name], maps.revisions[name]  # a map exists while it has a key
        maps.context.index = revision
        maps.context.is_readable = True
        self._shown.update(self._since)
        self._loaded.clear()
        self._changes.clear()
        self._machine.free_slice()  # what scans of the application have left
