"""
Exporting a transaction with a request, for example over HTTP: the header, the vote, and the caller's side.

::

    caller ──request with a header──▶ any process of the callee: runs its handler, prepares
           ◀──response with a vote───
           ──DECIDE──▶ the log
           ──COMMIT or ABORT, as to a service──▶ the process that has voted

A proxy may deliver a request twice, late, or without its response, so each *execution* of a request gets a random
number, which is part of its branches' names. Such a branch commits only if the decision lists it (see
`coordlib.txn.recovery`).

On the wire, a header or a vote is ``base64url(CBOR array) "." base64url(MACs)``. There is one MAC for each secret of
the sender, so the secret can be rotated without downtime. A header's MAC also covers the name of its call, which for
HTTP is only the method. A vote's MAC covers its header, whose nonce ties the vote to one call.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from coordlib.cbor import decode_untrusted, encode
from coordlib.errors import AuthenticationError
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import Do, Request, StepResult, Success
from coordlib.txn.branches import Branch, BranchFailed, Finish, PreparedBranch, Recoverable, Vote
from coordlib.txn.gtid import BranchName, with_evidence
from coordlib.txn.outcomes import ALL_OUTCOMES
from coordlib.txn.participants import FinishResult, PrepareResult
from coordlib.txn.service import RemoteParticipant, ServiceReply
from coordlib.wire.cose import MACKey
from coordlib.wire.messages import RequestKind

__all__ = ["LISTENERS", "Callee", "CalleeVote", "Header", "Listener", "seal", "unseal"]

FORMAT: Final = 1
MAC_SIZE: Final = 16

_NAME_PREFIX: Final = "2\0"  # the version of the header, which its MAC covers
_HAS_RANK: Final = 1 << 62  # the nonces of versions before 0.3 are smaller
_RANK_MAX: Final = 0xFFFF


class Header(NamedTuple):
    """The description of a transaction that a caller sends along with a request."""

    cluster_tag: bytes
    gtid: bytes
    deadline_ms: int  # in transaction time
    remaining_ms: int  # the time left when the header was created
    nonce: int  # distinguishes identical calls within one transaction

    def with_rank(self, rank: int) -> Header:
        """Return a header that carries `Work.rank` in its nonce, because older callees accept no further fields."""
        return self._replace(nonce=_HAS_RANK | (self.nonce & ~_RANK_MAX) | min(rank, _RANK_MAX))

    @property
    def rank(self) -> int:
        """The rank of the call, or 0 if the caller's version is older than 0.3."""
        return self.nonce & _RANK_MAX if self.nonce & _HAS_RANK else 0


class CalleeVote(NamedTuple):
    """
    The vote that a called application returns with its response.

    `status`, `payload` and `databases_read` are the same as in a service's reply to PREPARE. `session` and `execution`
    identify the process and the branch to which the caller must send the outcome.
    """

    status: int
    payload: Any
    session: int = 0
    execution: int = 0
    databases_read: Sequence[str] = ()


def seal(keys: Sequence[MACKey], message: Header | CalleeVote, context: str) -> str:
    """
    Encode a header or a vote as text, and sign it with each of `keys`.

    The `context` is covered by the signature. For a header it is the name of the call, and for a vote it is the
    request's header.
    """
    omits_last = isinstance(message, CalleeVote) and not message.databases_read
    body = encode(message[:-1] if omits_last else tuple(message))
    macs = b"".join(_mac(key, type(message), context, body) for key in keys)
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (body, macs))


def unseal(keys: Sequence[MACKey], kind: type, text: str, context: str) -> list[Any]:
    """
    Verify a message produced by `seal`, and return its fields. Nothing is decoded until it has been authenticated.

    Raises:
        AuthenticationError: The message was not signed for this `context` with any of `keys`.
    """
    try:
        body, macs = (base64.b64decode(part + "=" * (-len(part) % 4), b"-_", True) for part in text.split("."))
    except ValueError:
        body = macs = b""
    for expected in [_mac(key, kind, context, body) for key in keys]:
        if any(hmac.compare_digest(expected, macs[at : at + MAC_SIZE]) for at in range(0, len(macs), MAC_SIZE)):
            return list(decode_untrusted(body))
    raise AuthenticationError(
        "the transaction's header is not authentic, so nothing was done. Caller and callee need the same cluster, "
        "secret and name for the call, and a proxy must not change the method. A caller with coordlib 0.1 must be "
        "upgraded"
    )


def _mac(key: MACKey, kind: type, context: str, body: bytes) -> bytes:
    text = _NAME_PREFIX + context if kind is Header else context
    return key.mac(encode((FORMAT, kind is Header, text.encode(errors="backslashreplace"), body)))[:MAC_SIZE]


async def _nothing() -> None:
    pass


_NOTHING: Final = Do(lambda: None, _nothing)


class Callee(RemoteParticipant):
    """
    The caller's record of an outgoing call, such as an HTTP request, that takes part in its transaction.

    It joins the transaction as soon as the call is exported, so that the transaction aborts if the vote is lost.
    """

    def __init__(self, name: str, gtid: bytes) -> None:
        super().__init__("", 0, gtid, 0, 0)
        self.label = f"the callee of {name.partition('?')[0]}"  # a URL's query may contain secrets
        self.vote: PrepareResult | None = None
        self.silence = f"{self.label} has not answered"  # the explanation if there is no vote
        # True if the last `finish` sent a message, so that there is a reply to read.
        self._awaits_reply = False

    def __repr__(self) -> str:
        return f"<{self.label}>"

    def take(self, vote: CalleeVote) -> PrepareResult:
        """Record the vote that arrived with the callee's response, and return it as a `PrepareResult`."""
        self.target, self._call = vote.session, self._call._replace(branch_number=vote.execution)
        self._was_asked_to_prepare = True
        reply = ServiceReply(vote.status, vote.payload, vote.databases_read)
        self.vote = super().read_vote(Success(reply.encode()))
        return self.vote

    def prepare(self, deadline_ms: int) -> None:
        """Send nothing, because the vote comes with the response."""

    def read_vote(self, outcome: StepResult) -> PrepareResult:
        return self.vote or PrepareResult(error=BranchFailed(self.silence), is_uncertain=True)

    def finish(self, commit: bool, deadline_ms: int) -> Request | Do:
        if self.vote is None:
            # The callee may have prepared, but we have no address for it. Recording the abort in the log saves it from
            # waiting until the deadline.
            body = Transactions.resolve.encode(self._call.gtid)
            return Request(RequestKind.COMMAND, body, deadline_ms, to=ALL_OUTCOMES)
        self._awaits_reply = bool(self.prepared)
        return super().finish(commit, deadline_ms) if self._awaits_reply else _NOTHING

    def read_finish(self, commit: bool, outcome: StepResult) -> FinishResult:
        return super().read_finish(commit, outcome) if self._awaits_reply else FinishResult(True)


class _Listeners(Recoverable):
    """The placeholder resource that all `Listener` branches belong to. It stores nothing."""

    def prepared(self) -> list[PreparedBranch]:
        return []

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        return Finish.ALREADY


LISTENERS: Final = _Listeners("coordlib.listeners")


class Listener(Branch[None]):
    """
    An empty branch that subscribes a called application (the callee) to the outcome of a transaction.

    It always votes YES. A callee that wrote nothing would otherwise never receive the outcome, which it needs in order
    to run its hooks and release its locks.

    The branch exists only in the callee's memory. Its bqual contains the callee's session, and once that session has
    ended, any process may remove the branch from the log (see `recovery.sweep_gen`). An extra byte before the session
    tells the caller that the callee holds no locks, so that a further call cannot end up waiting for this one.
    """

    def __init__(self, bqual: bytes, session: int, *, has_locks: bool = True) -> None:
        super().__init__(LISTENERS, with_evidence(bqual, session.to_bytes(8 if has_locks else 9)), None)

    @staticmethod
    def has_locks(bqual: bytes) -> bool:
        name = BranchName.unpack(bqual)
        return name is None or len(name.evidence) == 8

    @staticmethod
    def session_of(bqual: bytes) -> int:
        return int.from_bytes(bqual[-8:])

    def prepare(self) -> Vote:
        return Vote.YES

    def commit(self) -> None:
        """Do nothing, because a listener has no changes to commit or roll back."""

    commit_one_phase = rollback = commit
