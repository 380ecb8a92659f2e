"""
The live sessions, and the stored replies that make it safe for a client to repeat a request.

When a session is closed or expires, everything that it holds is released. Its id is the log index of the command that
opened it.

A client that gets no reply sends its request again, and the request must not be executed twice. So a session numbers
its requests with a sequence, starting at 1. Each reply is stored, and is sent again if the request is repeated.

To let old replies be dropped, each request also carries the number `acknowledged`, which says that the client has the
replies to all lower sequences. The session's *mark* is the highest such number that has been applied. A request below
the mark is rejected, because its reply is gone, and so is a request whose session has ended.

The leader calls `lookup` and `check` before it appends a request to the log. Every member then calls `begin` before it
executes the request, and `finish` afterwards.

This module has no clock. The leader times the sessions, starting from the data in `live`, and logs `expire` when a TTL
runs out. If a session has been silent for a while, the leader also logs its remaining time as a *checkpoint*, so that a
new leader continues from there instead of granting the full TTL again.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, NamedTuple, TypeAlias

from coordlib.cbor import decode, encode
from coordlib.errors import Overloaded, RemoteProtocolError, SessionExpired, UsageError, invariant
from coordlib.machine.commands import (
    Identity,
    KeyRole,
    StaleRequest,
    Text,
    Uint,
    check_uint,
    command,
    encode_error,
    malformed,
)
from coordlib.machine.consequences import SessionEnded, SessionOpened
from coordlib.machine.kind import Context, Kind
from coordlib.machine.limits import Limits, exceeded
from coordlib.machine.table import Table

__all__ = ["LiveSession", "Session", "Sessions"]

_ID = struct.Struct(">Q")

# Once a session has `replies_max` stored replies, `begin` refuses its requests. Each refusal is stored as a reply too,
# so to bound their number, the session is ended when it has this multiple of the limit. A correct leader never lets
# that happen, because `check` rejects such requests before they reach the log.
OVERLOAD_FACTOR = 4


class LiveSession(NamedTuple):
    """The data that the leader needs to time a session out. `remaining_ms` is None if the session has its full TTL."""

    session: int
    ttl_ms: int
    remaining_ms: int | None
    owner: str


class Session:
    """The replicated state of one session, including its stored replies. Only `Sessions` may modify it."""

    __slots__ = ("id", "mark", "nonce", "opened_ms", "owner", "remaining_ms", "replies", "replies_bytes", "ttl_ms")

    def __init__(self, id: int, nonce: bytes, ttl_ms: int, owner: str, opened_ms: int) -> None:
        self.id = id
        self.nonce = nonce  # chosen by the client, so that a repeated `open` finds this session
        self.ttl_ms = ttl_ms
        self.owner = owner  # the name of the client's process, for display
        self.opened_ms = opened_ms
        self.remaining_ms: int | None = None  # the TTL that was left at the last checkpoint, or None for all of it
        self.mark = 0  # the replies to all lower sequences have been acknowledged
        self.replies: dict[int, bytes] = {}  # by sequence, which is never below the mark
        self.replies_bytes = 0


def _freeze(session: Session) -> bytes:
    """Encode a session for a snapshot. `Sessions.load` does the reverse."""
    flat_replies: list[int | bytes] = []  # sequences alternate with their replies
    for sequence, reply in sorted(session.replies.items()):
        flat_replies += (sequence, reply)
    return encode(
        (
            session.id,
            session.nonce,
            session.ttl_ms,
            session.owner,
            session.opened_ms,
            session.remaining_ms,
            session.mark,
            flat_replies,
        )
    )


def _check_ttl(value: Any, limits: Limits) -> None:
    check_uint(value, limits)
    if not limits.session_ttl_ms_min <= value <= limits.session_ttl_ms_max:
        raise UsageError(f"a TTL must be {limits.session_ttl_ms_min} to {limits.session_ttl_ms_max} ms, not {value}")


def _check_remaining(value: Any, limits: Limits) -> None:
    if type(value) is not int or not -1 <= value <= limits.session_ttl_ms_max:
        raise malformed("remaining time out of range")


Ttl: TypeAlias = Annotated[int, _check_ttl]
Remaining: TypeAlias = Annotated[int, _check_remaining]


class Sessions(Kind):
    """The replicated state of all live sessions."""

    TABLES = ("table",)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.table: Table[Session] = Table(context, _freeze)
        # The same sessions as in the table, keyed by int, so that each request need not pack the id into bytes.
        # Sort it before iterating, wherever the order matters.
        self._live: dict[int, Session] = {}
        self._nonces: dict[bytes, int] = {}  # the id of each live session, by its nonce
        self.replies_bytes = 0  # of all sessions
        self.is_alive = self._live.__contains__
        # The other kinds of state reach the sessions through the context.
        context.is_alive = self.is_alive
        context.owner_of = self.owner_of
        context.withdraw = self.withdraw

    def __len__(self) -> int:
        return len(self._live)

    # --- commands -----------------------------------------------------------------------------------------

    @command(1, KeyRole.CLIENT, needs_session=False)
    def open(self, nonce: Identity, ttl_ms: Ttl, owner: Text) -> tuple[int]:
        """
        Open a session and reply with its id.

        If a live session was opened with the same nonce, reply with its id instead.
        """
        context = self.context
        id = self._nonces.get(nonce)
        if id is None:
            self._check_open(nonce, ttl_ms, owner)
            id = context.index
            self._insert(Session(id, nonce, ttl_ms, owner, context.now_ms))
            context.consequences.append(SessionOpened(id, ttl_ms))
        return (id,)

    @open.before_append
    def _check_open(self, nonce: bytes, ttl_ms: int, owner: str) -> None:
        maximum = self.context.limits.sessions_max
        if len(self._live) >= maximum and nonce not in self._nonces:
            raise exceeded("sessions_max", maximum, len(self._live) + 1)

    @command(2, KeyRole.CLIENT)
    def close(self) -> tuple[()]:
        """Close the session that sent this command, and release everything that it holds."""
        self.end([self.context.session], "closed")
        return ()

    @command(3, KeyRole.MEMBER, is_internal=True)
    def expire(self, sessions: Sequence[Uint]) -> tuple[int]:
        """Expire the given sessions, and reply with the number that were still alive."""
        return (self.end(sessions, "expired"),)

    @command(4, KeyRole.MEMBER, is_internal=True)
    def checkpoint(self, remaining: Sequence[tuple[Uint, Remaining]]) -> tuple[()]:
        """Record the remaining TTL of sessions, given as (session, ms) pairs in which -1 means the full TTL."""
        for id, remaining_ms in remaining:
            session = self._live.get(id)
            if session is not None:
                self.table.touch(_ID.pack(id))
                session.remaining_ms = None if remaining_ms < 0 else min(remaining_ms, session.ttl_ms)
        return ()

    def end(self, ids: Sequence[int], reason: str) -> int:
        """End the given sessions and release everything that they hold. Return the number that were still alive."""
        context = self.context
        ended = [id for id in sorted(set(ids)) if id in self._live]
        for id in ended:
            session = self._live.pop(id)
            del self._nonces[session.nonce]
            self.replies_bytes -= session.replies_bytes
            self.table.delete(_ID.pack(id))
        # Release what the sessions hold only now that all of them are gone. Otherwise, a lock that one of them releases
        # could be granted to another that is about to end.
        for kind in context.kinds.values():
            kind.end_sessions(ended)
        context.consequences.extend([SessionEnded(id, reason) for id in ended])
        return len(ended)

    # --- requests -----------------------------------------------------------------------------------------

    def lookup(self, id: int, sequence: int) -> bytes | None:
        """
        Return the stored reply to a request, or None if the request has not been applied.

        Raises:
            SessionExpired: The session does not exist.
            StaleRequest: The session has already acknowledged the reply.
        """
        session = self._live.get(id)
        if session is None:
            raise _expired(id)
        if sequence < session.mark:
            raise _stale(id, sequence, session.mark)
        return session.replies.get(sequence)

    def check(self, id: int, sequence: int, acknowledged: int, pending: int) -> None:
        """
        Check that a request can be executed, before it is appended to the log.

        Args:
            pending: The number of this session's requests that are in the log but not yet applied.

        Raises:
            SessionExpired, StaleRequest: See `lookup`.
            Overloaded: The session has too many unacknowledged replies. The oldest unanswered request is exempt. The
                client cannot acknowledge any later reply until that request is answered, so refusing it would block
                the session for ever.
            RemoteProtocolError: The sequence or the acknowledgement is invalid.
        """
        session = self._live.get(id)
        if session is None:
            raise _expired(id)
        if sequence < 1 or acknowledged > sequence:
            raise _misnumbered(sequence, acknowledged)
        if sequence < session.mark:
            raise _stale(id, sequence, session.mark)
        if sequence == acknowledged:
            return  # the client has all earlier replies, so this is its oldest unanswered request
        limits = self.context.limits
        replies = session.replies
        if len(replies) + pending < limits.replies_max and session.replies_bytes < limits.replies_size_bytes_max:
            return
        # The session is at a limit. Count again without the replies that this request allows `begin` to drop.
        kept = [reply for number, reply in replies.items() if number >= acknowledged]
        if len(kept) + pending >= limits.replies_max:
            raise _overloaded("replies_max", limits.replies_max)
        if sum(map(len, kept)) >= limits.replies_size_bytes_max:
            raise _overloaded("replies_size_bytes_max", limits.replies_size_bytes_max)

    def begin(self, id: int, sequence: int, acknowledged: int) -> bytes | None:
        """
        Prepare to apply a request, discarding the stored replies that it acknowledges.

        Return the stored reply if the request is a duplicate, or None if the request should be executed.

        Raises:
            SessionExpired, StaleRequest, RemoteProtocolError: The request must not be executed, and no reply is stored.
            Overloaded: The request must not be executed. The caller stores this error as its reply, so that a retry is
                not executed either.
        """
        session = self._live.get(id)
        if session is None:
            raise _expired(id)
        if sequence < 1 or acknowledged > sequence:
            raise _misnumbered(sequence, acknowledged)
        if sequence < session.mark:
            raise _stale(id, sequence, session.mark)
        replies = session.replies
        stored_reply = replies.get(sequence)

        # Drop the replies that the client has newly acknowledged.
        if acknowledged > session.mark:
            if self.table.views:  # a snapshot in progress must get the session as it was
                self.table.touch(_ID.pack(id))
            numbers: Sequence[int] = range(session.mark, acknowledged)
            if len(numbers) > len(replies):  # the range may be huge, and then it is faster to go through the replies
                numbers = [number for number in replies if number < acknowledged]
            freed_bytes = 0
            for number in numbers:
                freed_bytes += len(replies.pop(number, b""))
            session.mark = acknowledged
            session.replies_bytes -= freed_bytes
            self.replies_bytes -= freed_bytes

        # Decide whether the request is a duplicate, may be executed, or exceeds the session's limits.
        if stored_reply is not None:
            return stored_reply
        if sequence == session.mark:
            return None  # the oldest unanswered request is exempt from the limits, as in `check`
        limits = self.context.limits
        if len(replies) < limits.replies_max and session.replies_bytes < limits.replies_size_bytes_max:
            return None
        if len(replies) >= OVERLOAD_FACTOR * limits.replies_max:
            self.end([id], "overloaded")
            raise _expired(id)
        raise _overloaded("replies_max", limits.replies_max)

    def finish(self, id: int, sequence: int, reply: bytes) -> None:
        """Store the reply to a request, unless the request has ended its own session."""
        session = self._live.get(id)
        if session is not None:
            if self.table.views:
                self.table.touch(_ID.pack(id))
            session.replies[sequence] = reply
            session.replies_bytes += len(reply)
            self.replies_bytes += len(reply)

    def withdraw(self, sequence: int) -> None:
        """
        Cancel the current session's request `sequence`, so that it is rejected if it arrives later.

        This works by storing an error as the request's reply, so that the request is treated as a duplicate. It has no
        effect if the request has already been applied.
        """
        id = self.context.session
        session = self._live.get(id)
        if session is not None and sequence >= session.mark and sequence not in session.replies:
            error = StaleRequest(
                f"request {sequence} of session {id} was withdrawn before it arrived", session=id, sequence=sequence
            )
            self.finish(id, sequence, encode_error(error))

    # --- for the node -------------------------------------------------------------------------------------

    def live(self) -> Iterator[LiveSession]:
        """Yield a `LiveSession` for each session, oldest first."""
        for id, session in sorted(self._live.items()):
            yield LiveSession(id, session.ttl_ms, session.remaining_ms, session.owner)

    def ttl_ms(self, id: int) -> int:
        """Return the TTL with which the live session `id` was opened."""
        return self._live[id].ttl_ms

    def owner_of(self, id: int) -> str:
        """Return the owner name with which a session was opened, or an empty string if the session has ended."""
        session = self._live.get(id)
        return "" if session is None else session.owner

    # --- state --------------------------------------------------------------------------------------------

    def load(self, table: str, key: bytes, record: bytes) -> None:
        id, nonce, ttl_ms, owner, opened_ms, remaining_ms, mark, flat_replies = decode(record)
        sequences = flat_replies[::2]
        replies = flat_replies[1::2]
        session = Session(id, nonce, ttl_ms, owner, opened_ms)
        session.remaining_ms = remaining_ms
        session.mark = mark
        session.replies = dict(zip(sequences, replies, strict=True))
        session.replies_bytes = sum(map(len, replies))
        self.replies_bytes += session.replies_bytes
        self._insert(session)

    def usage(self) -> dict[str, int]:
        return {"sessions_max": len(self._live)}

    def counters(self) -> dict[str, int]:
        return {"sessions": len(self._live), "replies_bytes": self.replies_bytes}

    def check_invariants(self) -> None:
        invariant(len(self.table) == len(self._live) == len(self._nonces), "sessions and their index differ")
        for session in self._live.values():
            size = sum(map(len, session.replies.values()))
            invariant(session.replies_bytes == size, "size of the replies of session %d", session.id)
            invariant(all(number >= session.mark for number in session.replies), "a reply below the mark")
        total = sum([session.replies_bytes for session in self._live.values()])
        invariant(self.replies_bytes == total, "size of all replies")

    def _insert(self, session: Session) -> None:
        self._live[session.id] = session
        self._nonces[session.nonce] = session.id
        self.table.put(_ID.pack(session.id), session)


def _expired(id: int) -> SessionExpired:
    return SessionExpired(f"session {id} has ended; what it held is free again. Open a new one", session=id)


def _stale(id: int, sequence: int, mark: int) -> StaleRequest:
    return StaleRequest(
        f"request {sequence} of session {id} was answered before (all below {mark} were)",
        session=id,
        sequence=sequence,
        acknowledged=mark,
    )


def _misnumbered(sequence: int, acknowledged: int) -> RemoteProtocolError:
    return RemoteProtocolError(f"sequence {sequence} with acknowledgement of all below {acknowledged}")


def _overloaded(limit: str, maximum: int) -> Overloaded:
    return Overloaded(f"{limit} ({maximum}) is reached: take in replies, then retry", limit=limit, maximum=maximum)
