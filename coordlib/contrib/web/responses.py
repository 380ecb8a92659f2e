"""
The HTTP responses of a request that has joined its caller's transaction.

The vote is a header of the response, but it is only known once the request's work has been prepared. So
`HeldASGIResponse` and `HeldWSGIResponse` *hold back* the application's response until then, and *release* it with the
vote added. A `MiddlewareResponse` is sent instead if the request cannot join, or if the handler raises an exception.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping
from contextlib import AsyncExitStack, ExitStack
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordlib.api.context.lookup import request_scope
from coordlib.api.context.scope import Scope, changed_context, current_context
from coordlib.api.transactions.callees.joining import AsyncCalleeTransaction, CalleeTransaction
from coordlib.contrib.web.after_vote import AfterVote, ResponseBody
from coordlib.contrib.web.callee import note_response
from coordlib.contrib.web.headers import REJECTED_VOTE, VOTE_HEADER
from coordlib.errors import AuthenticationError, TransactionAborted
from coordlib.patches.thread_pools import current_job

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

__all__ = ["HeldASGIResponse", "HeldWSGIResponse", "Message", "MiddlewareResponse", "Send"]

_ASGI_VOTE_HEADER: Final = VOTE_HEADER.lower().encode()
_BODY_TYPES: Final = ("http.response.body", "http.response.pathsend")  # the ASGI messages that carry a body
_HELD_BYTES_MAX: Final = 16 << 20  # how much of a response's body `HeldASGIResponse` holds back

Message = MutableMapping[str, Any]
Send = Callable[[Message], Awaitable[None]]


class MiddlewareResponse(NamedTuple):
    """An error response that the middleware sends on its own, in place of a response from the application."""

    status: HTTPStatus
    text: str
    vote: str

    @classmethod
    def refusal(cls, error: AuthenticationError | TransactionAborted) -> MiddlewareResponse:
        """Return the response to a request that could not join its transaction."""
        if isinstance(error, AuthenticationError):
            # A vote can only be signed for a caller that shares our secret. Any other caller gets `REJECTED_VOTE`.
            return cls(HTTPStatus.FORBIDDEN, str(error), error.details.get("vote", REJECTED_VOTE))
        if error.reason == "refused":  # the endpoint is not in `paths`
            return cls(HTTPStatus.FORBIDDEN, str(error), error.vote)
        # Either the transaction's time is up, or this process cannot serve it, for example because it is closing.
        status = HTTPStatus.FORBIDDEN if error.reason == "deadline" else HTTPStatus.SERVICE_UNAVAILABLE
        return cls(status, f"the transaction was aborted ({error.reason})", error.vote)

    @classmethod
    def failure(cls, vote: str) -> MiddlewareResponse:
        """Return the response to a request whose handler has raised an exception."""
        return cls(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal Server Error", vote)

    @property
    def headers(self) -> dict[str, str]:
        return {
            "Content-Type": "text/plain; charset=utf-8",
            "Content-Length": str(len(self.text.encode())),
            VOTE_HEADER: self.vote,
        }

    async def send(self, send: Send) -> None:
        """Send this response through ASGI."""
        headers = [(name.lower().encode(), value.encode()) for name, value in self.headers.items()]
        await send({"type": "http.response.start", "status": self.status.value, "headers": headers})
        await send({"type": "http.response.body", "body": self.text.encode()})

    def start(self, start_response: StartResponse) -> list[bytes]:
        """Start this response through WSGI, and return its body."""
        start_response(f"{self.status.value} {self.status.phrase}", list(self.headers.items()))
        return [self.text.encode()]


class HeldASGIResponse:
    """
    An ASGI response that makes the transaction vote just before the headers are sent, and adds the vote to them.

    FastAPI runs the code after a dependency's `yield`, which often commits a SQLAlchemy session, only after it has sent
    the response. So while a session has unfinished work, the response is held back until the application returns. It is
    released earlier if it outgrows `_HELD_BYTES_MAX` or the transaction's time is up, and uncommitted changes then
    abort the transaction.

    The same applies while a thread that has written is still running, because a mounted WSGI application sends its
    response from such a thread.

    Attributes:
        transaction_block: The transaction's `async with` block. Closing it makes the transaction vote.
        has_started: True once the start of the response is being passed to the server.
        has_ended: True once the last part of the body has been passed to the server.
    """

    def __init__(self, transaction: CalleeTransaction | AsyncCalleeTransaction, send: Send) -> None:
        self.transaction_block = AsyncExitStack()
        self.has_started = False
        self.has_ended = False
        self._transaction = transaction
        self._send_to_server = send
        self._held_messages: list[Message] = []
        self._held_bytes = 0
        self._serving_request = ExitStack()  # stays open after the vote, until `end_request`
        self._transaction_scope: Scope | None = None
        self._after_vote: AfterVote | None = None
        # The context of the outer middlewares, whose `send` is not subject to `_after_vote`.
        self._outer_block = current_context.get().block
        self._outer_job = current_job.get()

    async def enter_transaction(self) -> None:
        """
        Enter the transaction's block, and mark the request as being served until `end_request`.

        The mark keeps the objects that ORM sessions have loaded usable after the vote, for example by a streamed body.
        """
        # Hide the transaction of a test client, or the request would fall back into it after the vote.
        self._serving_request.enter_context(changed_context(block=None))
        await self.transaction_block.enter_async_context(self._transaction)
        self._transaction_scope = request_scope()
        assert self._transaction_scope is not None
        self._serving_request.enter_context(self._transaction_scope.serving_request())
        # The vote may take place in another task, so the guard has to be in the context before that is copied.
        self._after_vote = AfterVote(self._transaction_scope, has_begun=False)
        current_job.set(self._after_vote)
        self._serving_request.callback(current_job.set, self._outer_job)

    def end_request(self) -> None:
        self._serving_request.close()

    async def send(self, message: Message) -> None:
        """Take a message from the application, and either pass it on to the server or hold it back."""
        # Only the start of the response, and the messages that follow it, can be held back.
        is_part_of_response = bool(self._held_messages) or message["type"] == "http.response.start"
        if self.has_started or not is_part_of_response:
            await self._forward(message)
            return
        self._held_messages.append(message)
        self._held_bytes += len(message.get("body", b""))
        if not self._should_hold():
            await self.release()

    async def _forward(self, message: Message) -> None:
        job = current_job.get()
        current_job.set(self._outer_job)
        try:
            with changed_context(block=self._outer_block):
                await self._send_to_server(message)
        finally:
            current_job.set(job)
        if message["type"] in _BODY_TYPES and not message.get("more_body"):
            self.has_ended = True

    def _should_hold(self) -> bool:
        scope = self._transaction_scope
        return (
            scope is not None
            and (scope.has_unfinished_sessions() or scope.jobs.are_writing)
            and self._held_bytes <= _HELD_BYTES_MAX
            and self._transaction.remaining() > 0
        )

    async def release(self) -> None:
        """Vote, and send the messages that have been held back."""
        if not self._held_messages:
            if not self.has_started:  # the application has returned without responding
                self._transaction.fail("it sent no response")
            return
        start, *later_messages = self._held_messages
        self._held_messages = []
        app_headers = list(start.get("headers", ()))
        decoded = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in app_headers]
        note_response(self._transaction, start["status"], decoded)  # a status of 400 or above fails the transaction
        await self.transaction_block.aclose()  # the transaction votes here
        assert self._after_vote is not None
        self._after_vote.has_begun = True

        # Replace any vote that the application has passed on, because `note_response` has included it in ours.
        headers = [header for header in app_headers if header[0].lower() != _ASGI_VOTE_HEADER]
        self.has_started = True
        headers.append((_ASGI_VOTE_HEADER, self._transaction.vote.encode()))
        await self._forward({**start, "headers": headers})
        for message in later_messages:
            await self._forward(message)


class HeldWSGIResponse:
    """A WSGI response that is held back until the transaction's vote can be added to its headers."""

    def __init__(self) -> None:
        self.status = ""  # such as "200 OK", once the application has started its response
        self.headers: list[tuple[str, str]] = []
        self._body: Iterable[bytes] = ()
        self._early_chunks: list[bytes] = []  # what the application has already produced of the body
        self._later_chunks: Iterator[bytes] = iter(())
        self._is_released = False
        self._after_vote: ResponseBody | None = None

    def run(self, app: WSGIApplication, environ: WSGIEnvironment) -> None:
        """Call the application, and iterate over its body only as far as is needed to learn the status."""
        self._after_vote = ResponseBody.of_request()
        self._body = app(environ, self._record_start)
        self._later_chunks = iter(self._body)
        if not self.status:  # a generator starts its response before its first chunk
            self._early_chunks.extend(itertools.islice(self._later_chunks, 1))

    def _record_start(
        self, status: str, headers: list[tuple[str, str]], error: Any = None
    ) -> Callable[[bytes], object]:
        """Record the status and the headers. This is the `start_response` that the application gets."""
        if self._is_released and error is not None:
            _type, exception, _traceback = error
            raise exception  # too late to change the status, so PEP 3333 requires re-raising
        self.status = status
        self.headers = headers
        return self._early_chunks.append  # the `write` function of PEP 3333

    def release(self, start_response: StartResponse, vote: str) -> Iterable[bytes]:
        """Start the response with `vote` among its headers, and return its body."""
        self._is_released = True
        others = [(name, value) for name, value in self.headers if name.lower() != VOTE_HEADER.lower()]
        start_response(self.status, [*others, (VOTE_HEADER, vote)])
        return self

    def __iter__(self) -> Iterator[bytes]:
        assert self._after_vote is not None
        return itertools.chain(self._early_chunks, self._after_vote.iterate(self._later_chunks))

    def close(self) -> None:
        if self._after_vote is not None and hasattr(self._body, "close"):
            self._after_vote.close(self._body.close)  # this also runs Flask's `call_on_close` functions
