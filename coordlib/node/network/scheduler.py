"""
How a member shares its time and memory among its clients. This module performs no I/O.

Work for a client runs immediately if `WorkScheduler.admits` it. Otherwise it waits in that client's queue, and the
queues are served round-robin. Work that does not fit into the queues, or has waited too long, is refused. Messages
between members and timers never wait here, and a keep-alive waits only for its frame to be decoded. There are three
budgets:

* Time. Work stops at the end of a `Slice`, so that the event loop can poll its sockets and run its timers.
* Replies. Their bytes count until the client confirms them with a *receipt*, because a transport does not reveal how
  much it has buffered.
* The log. Commands wait while too many earlier ones have not been applied.

A client whose work is waiting receives regular notices, so that it neither resends it nor switches to another member.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final, NamedTuple, TypeAlias

from coordlib import cbor
from coordlib.config.model import Tuning
from coordlib.errors import Overloaded
from coordlib.node.actions import Asker
from coordlib.node.timers import Timer
from coordlib.wire.messages import BUSY_MS, NOTICE_ID, Reply, ReplyStatus

__all__ = ["RECEIPT_BYTES", "SMALL_BYTES", "Slice", "WorkKind", "WorkScheduler"]

SLICE_MS: Final = 10
WAIT_MS_MAX: Final = 3000

SMALL_BYTES: Final = 512
"""The approximate overhead of a request. Commands and replies up to this size are limited only by their number."""

SHORT_QUEUE_BYTES: Final = 16 * SMALL_BYTES
"""Queues up to this size are served before the others."""

RECEIPT_BYTES: Final = 64 * 1024
"""How many bytes of replies a client receives before it is asked for a receipt."""

RECEIPT_MS_MAX: Final = 10_000
"""How long to wait for a receipt. The transport normally disconnects an unresponsive client sooner."""

DOUBTFUL_RECEIPT_MS_MAX: Final = 1000
"""How long to wait if the client has never sent this member a receipt, because it may be running version 0.1."""

BUSY_SHARE: Final = 8
"""
A client with unconfirmed replies gets no more once an eighth of the budget is in use.

The rest is for other clients.
"""


class WorkKind(IntEnum):
    """
    The kinds of work.

    A client has a queue for each, so that its lock release does not wait behind its large reads.
    """

    FRAME = 0  # decoding a batch of messages, which needs only time
    COMMAND = 1  # appending to the log
    ANSWER = 2  # building a reply


_QueueKey: TypeAlias = tuple[WorkKind, Asker]


class Slice:
    """A period of work, which begins when it is first used and ends after a time or a number of bytes."""

    def __init__(self, clock: Callable[[], int], duration_ms: int, size_bytes: int = 1) -> None:
        self._clock = clock
        self._duration_ms = duration_ms
        self._size_bytes = size_bytes
        self.renew()

    def renew(self) -> None:
        self._end_ms: int | None = None
        self.left_bytes = self._size_bytes

    def has_room(self) -> bool:
        if self._end_ms is None:
            self._end_ms = self._clock() + self._duration_ms
            return True
        return self.left_bytes > 0 and self._clock() < self._end_ms


class _Task(NamedTuple):
    run: Callable[[int], None]
    refuse: Callable[[Overloaded], None] | None  # None for a frame
    size_bytes: int
    queued_ms: int


class _Unconfirmed(NamedTuple):
    """Replies for which a receipt has been requested."""

    number: int
    size_bytes: int
    sent_ms: int


class WorkScheduler:
    """
    Decides when a member does the work that its clients request.

    Attributes:
        clock: Returns the monotonic time in ms. Unlike `now`, it advances during an iteration of the loop.
        log_has_room: Returns True if a command of the given size may be appended now.
        notices: The notices to send, after all replies that have been charged. The sender removes them.
        timers: The timers and their callbacks, to be added to the kernel's.
    """

    def __init__(self, node_id: str, tuning: Tuning, clock: Callable[[], int]) -> None:
        self.clock = clock
        self.log_has_room: Callable[[int], bool] = lambda size_bytes: True
        self.notices: list[tuple[Asker, Reply]] = []
        self.counters = {"work_deferred": 0, "work_refused": 0}
        self._node_id = node_id
        self._tuning = tuning
        self._slice = Slice(clock, SLICE_MS, tuning.slice_size_bytes)
        self._queues: OrderedDict[_QueueKey, deque[_Task]] = OrderedDict()  # the next one first
        self._queue_bytes: Counter[_QueueKey] = Counter()
        self._kind_bytes = [0] * len(WorkKind)
        self._recent_bytes: dict[Asker, int] = {}  # sent since the last request for a receipt
        self._unconfirmed: dict[Asker, deque[_Unconfirmed]] = {}
        self._unconfirmed_bytes = self._last_number = 0
        self._confirming: set[bytes] = set()  # the routes of the clients that are known to send receipts
        self._wake_timer = Timer()
        self._review_timer = Timer()
        self.timers: dict[Timer, Callable[[int], None]] = {
            self._wake_timer: lambda now: None,  # the kernel calls `serve` in every iteration
            self._review_timer: self._review,
        }

    # -- work ----------------------------------------------------------------------------------------------

    def admits(self, kind: WorkKind, client: Asker, size_bytes: int = 0) -> bool:
        """Return True if the caller may do this work now. Otherwise it must call `defer`."""
        # A large request must not take the room that others have been waiting for.
        if self._kind_bytes[kind] and (size_bytes > SMALL_BYTES or (kind, client) in self._queues):
            return False
        if not (self._has_memory(kind, client, size_bytes) and self._slice.has_room()):
            return False
        self._slice.left_bytes -= size_bytes
        return True

    def _has_memory(self, kind: WorkKind, client: Asker, size_bytes: int) -> bool:
        if kind is WorkKind.ANSWER:
            share = BUSY_SHARE if client in self._unconfirmed else 1
            return self._unconfirmed_bytes * share < self._tuning.unconfirmed_size_bytes_max
        return kind is WorkKind.FRAME or self.log_has_room(size_bytes)

    def defer(
        self,
        kind: WorkKind,
        client: Asker,
        size_bytes: int,
        run: Callable[[int], None],
        refuse: Callable[[Overloaded], None],
    ) -> None:
        """
        Queue work for a request of `size_bytes`.

        Either `run` or `refuse` is called, unless the client disconnects.
        """
        key = (kind, client)
        if self._is_full(key) and (key in self._queues or size_bytes > SMALL_BYTES):
            self._refuse(refuse)
        else:
            self._push(key, _Task(run, refuse, size_bytes, self.clock()))

    def defer_frame(self, route: bytes, size_bytes: int, run: Callable[[int], None]) -> None:
        """
        Queue the decoding of a frame.

        If the queues are full, decode the client's oldest frames immediately, because only decoded requests can be
        refused.
        """
        key = (WorkKind.FRAME, route)
        now = self.clock()
        self._push(key, _Task(run, None, size_bytes, now))
        while key in self._queues and self._is_full(key):
            self._pop(key).run(now)

    def finish_frames(self, route: bytes) -> None:
        """Decode the last frames of a client that has disconnected, because they may contain its answers to calls."""
        key = (WorkKind.FRAME, route)
        now = self.clock()
        while key in self._queues:
            self._pop(key).run(now)

    def _is_full(self, key: _QueueKey) -> bool:
        return max(self._kind_bytes[key[0]], 2 * self._queue_bytes[key]) >= self._tuning.queued_size_bytes_max

    def _push(self, key: _QueueKey, task: _Task) -> None:
        self.counters["work_deferred"] += 1
        self._queues.setdefault(key, deque()).append(task)
        self._queue_bytes[key] += task.size_bytes + SMALL_BYTES
        self._kind_bytes[key[0]] += task.size_bytes + SMALL_BYTES
        self._review_timer.no_later_than(task.queued_ms + BUSY_MS)

    def _refuse(self, refuse: Callable[[Overloaded], None]) -> None:
        self.counters["work_refused"] += 1
        refuse(Overloaded(f"member {self._node_id!r} has too much work. Nothing was changed; back off and retry"))

    def serve(self, now: int) -> None:
        """
        Serve the short queues for one slice, and then all queues for another.

        This way, light clients are answered quickly.
        """
        if self._queues:
            self._serve_slice([key for key in self._queues if self._queue_bytes[key] <= SHORT_QUEUE_BYTES], now)
            self._serve_slice(self._queues, now)
        self._slice.renew()

    def _serve_slice(self, keys: Iterable[_QueueKey], now: int) -> None:
        """Serve these queues round-robin. A blocked queue keeps its place, so it is the first to get free memory."""
        self._slice.renew()
        rotation = deque(keys)
        while rotation and self._slice.has_room():
            if self._serve_queue(key := rotation.popleft(), now):
                rotation.append(key)

    def _serve_queue(self, key: _QueueKey, now: int) -> bool:
        """Give a queue up to a millisecond, or one large task. Return False if it could do nothing."""
        began_ms = self.clock()
        left_bytes = self._slice.left_bytes
        has_worked = False
        while key in self._queues and self._is_due(key, now):
            has_worked = True
            task = self._pop(key)
            # A frame runs however late it is, because it may contain a keep-alive.
            if task.refuse is None or now - task.queued_ms < WAIT_MS_MAX:
                self._slice.left_bytes -= task.size_bytes
                task.run(now)
            else:
                self._refuse(task.refuse)
            if self.clock() > began_ms or self._slice.left_bytes <= max(0, left_bytes - RECEIPT_BYTES):
                break
        return has_worked

    def _is_due(self, key: _QueueKey, now: int) -> bool:
        task = self._queues[key][0]
        return now - task.queued_ms >= WAIT_MS_MAX or self._has_memory(*key, task.size_bytes)

    def _pop(self, key: _QueueKey) -> _Task:
        queue = self._queues[key]
        task = queue.popleft()
        self._kind_bytes[key[0]] -= task.size_bytes + SMALL_BYTES
        self._queue_bytes[key] -= task.size_bytes + SMALL_BYTES
        self._queues.move_to_end(key)
        if not queue:
            del self._queues[key], self._queue_bytes[key]
        return task

    def end_turn(self, now: int) -> None:
        """Prepare for the next iteration of the node's loop, and request it at once if waiting work can continue."""
        self._slice.renew()
        if self._queues and any(self._is_due(key, now) for key in self._queues):
            self._wake_timer.set(now)

    def forget(self, route: bytes) -> None:
        """Discard the work of a client that has disconnected, and stop counting its replies."""
        for kind in WorkKind:
            self._queues.pop((kind, route), None)
            self._kind_bytes[kind] -= self._queue_bytes.pop((kind, route), 0)
        self._release(route, self._last_number)
        self._confirming.discard(route)

    # -- replies -------------------------------------------------------------------------------------------

    def charge(self, client: Asker, size_bytes: int) -> None:
        """Count a reply that is about to be sent to `client`."""
        if size_bytes <= SMALL_BYTES:
            return
        now = self.clock()
        self._slice.left_bytes -= size_bytes
        self._review_timer.no_later_than(now + BUSY_MS)
        size_bytes += self._recent_bytes.pop(client, 0)
        if size_bytes < min(RECEIPT_BYTES, self._tuning.unconfirmed_size_bytes_max // BUSY_SHARE):
            self._recent_bytes[client] = size_bytes
            return
        self._last_number += 1
        self._unconfirmed.setdefault(client, deque()).append(_Unconfirmed(self._last_number, size_bytes, now))
        self._unconfirmed_bytes += size_bytes
        self._request_receipt(client)

    def admits_call(self, callee: bytes, size_bytes: int) -> bool:
        """Count a relayed call like a reply and return True, unless `callee` is behind and half the budget is used."""
        if callee in self._unconfirmed and 2 * self._unconfirmed_bytes >= self._tuning.unconfirmed_size_bytes_max:
            return False
        self.charge(callee, size_bytes)
        return True

    def _request_receipt(self, client: Asker) -> None:
        body = cbor.encode((0, self._node_id, self._last_number))
        self.notices.append((client, Reply(NOTICE_ID, ReplyStatus.WANTS_RECEIPT, body)))

    def take_receipt(self, client: Asker, number: int) -> None:
        """Stop counting the replies that `client` received before the request for the receipt `number`."""
        if isinstance(client, bytes):
            self._confirming.add(client)
        self._release(client, number)

    def _release(self, client: Asker, number: int) -> None:
        replies = self._unconfirmed.get(client)
        while replies and replies[0].number <= number:
            self._unconfirmed_bytes -= replies.popleft().size_bytes
        if not replies:
            self._unconfirmed.pop(client, None)

    def _review(self, now: int) -> None:
        """Notify the clients whose work is waiting, and repeat or give up the requests for overdue receipts."""
        self._recent_bytes.clear()
        for client in dict.fromkeys(client for _, client in self._queues):
            self.notices.append((client, Reply(NOTICE_ID, ReplyStatus.BUSY, cbor.encode((0,)))))
        for client, replies in list(self._unconfirmed.items()):
            patience_ms = RECEIPT_MS_MAX if client in self._confirming else DOUBTFUL_RECEIPT_MS_MAX
            while replies and now - replies[0].sent_ms >= patience_ms:
                self._release(client, replies[0].number)
            if replies and now - replies[-1].sent_ms >= BUSY_MS:
                self._request_receipt(client)
        if self._queues or self._unconfirmed:
            self._review_timer.set(now + BUSY_MS)
