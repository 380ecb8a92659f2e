"""
Runs a member's etcd operations concurrently, each with at most one request in flight. This module performs no I/O.

An operation, such as renewing a lease or saving a snapshot, is a generator that yields requests for etcd and is
resumed with their replies. `EtcdLog` has one `Job` for each kind of operation. It calls `Job.run` when the job's
`deadline` arrives, and `Job.replied` with each reply.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.node.etcd_log.keyring import DamagedValue
from coordlib.node.etcd_log.layout import EtcdGen
from coordlib.node.etcd_log.requests import EtcdReply, EtcdRequest, Failed
from coordlib.node.timers import NEVER
from coordlib.operations.backoff import backoff

__all__ = ["AT_ONCE", "Job"]

AT_ONCE: Final = 0  # a time in ms that has always passed
RETRY_MS_MIN: Final = 20
RETRY_MS_MAX: Final = 320


class Job:
    """
    A multi-step etcd operation that is started whenever it becomes due.

    If a request fails, or if the operation finds a value in etcd that no member wrote (`DamagedValue`), the job backs
    off and then starts again from the beginning.

    Args:
        send: A function that sends a request and returns its number.
        on_damage: Called with the error when a value is damaged. It may raise that error.
        due_ms: A function that returns when the job should start: a time, `AT_ONCE`, or `NEVER` if it has no work.
        begin: A function that returns a new generator for the operation.
        is_long: If True, resend a failed request instead of restarting the whole operation. The operation's requests
            must then be safe to repeat.

    Attributes:
        request_number: The number of the request in flight, or 0 if there is none.
        problem: The reason for the last failure, or "" if the operation has finished or was cancelled since.
    """

    def __init__(
        self,
        send: Callable[[EtcdRequest], int],
        on_damage: Callable[[DamagedValue], None],
        due_ms: Callable[[], int],
        begin: Callable[[], EtcdGen[None]],
        *,
        is_long: bool = False,
    ) -> None:
        self.request_number = 0
        self.problem = ""
        self._send = send
        self._on_damage = on_damage
        self._due_ms = due_ms
        self._begin = begin
        self._is_long = is_long
        self._operation: EtcdGen[None] | None = None  # None while the job is idle
        self._request: EtcdRequest | None = None  # the request whose reply `_operation` is waiting for
        self._failures = 0  # the number of failures since an operation last finished
        self._paused_until_ms = 0

    @property
    def deadline(self) -> int:
        """The time at which `run` should next be called."""
        if self.request_number:
            return NEVER  # the reply will continue the job
        if self._request is not None:
            return self._paused_until_ms  # the request failed, and is resent after the pause
        return max(self._paused_until_ms, self._due_ms())

    def run(self, now: int) -> None:
        """Start the operation, or resend the request that failed."""
        if self._request is None:
            self._step(self._begin(), None, now)
        else:
            self.request_number = self._send(self._request)

    def replied(self, reply: EtcdReply, now: int) -> None:
        """Continue the operation with the reply to the request in flight, or back off if that request failed."""
        assert self._operation is not None
        self.request_number = 0
        if isinstance(reply, Failed):
            if not self._is_long:
                self.cancel()
            self._pause(reply.reason, now)
        else:
            self._step(self._operation, reply, now)

    def _pause(self, problem: str, now: int) -> None:
        self.problem = problem
        self._paused_until_ms = now + backoff(self._failures, RETRY_MS_MIN, RETRY_MS_MAX)
        self._failures += 1

    def cancel(self) -> None:
        """Abandon the running operation. etcd may still execute its last request."""
        if self._operation is not None:
            self._operation.close()
        self._operation = None
        self._request = None
        self.request_number = 0
        self.problem = ""

    def _step(self, operation: EtcdGen[None], reply: EtcdReply | None, now: int) -> None:
        """Resume `operation` with `reply`, or start it if `reply` is None, and send its next request if it has one."""
        # The job is idle unless the operation yields another request.
        self._operation = None
        self._request = None
        try:
            request = operation.send(reply)
        except StopIteration:
            self.problem = ""
            self._failures = 0
        except DamagedValue as error:
            self._on_damage(error)
            self._pause(error.message, now)
        else:
            self.request_number = self._send(request)
            self._operation = operation
            self._request = request
