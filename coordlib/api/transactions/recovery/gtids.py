"""
The source of gtids, and this process's estimate of transaction time.

A gtid consists of the transaction time at which it was minted, the id of its process's session in the cluster, and a
counter. See `coordlib.txn.gtid`.

Asking the cluster for the time would cost each transaction a round trip. So a process asks once, and then advances the
answer with its own clock. Transaction time pauses while the cluster is down, which makes that estimate wrong. The
process therefore asks again in each new session, and whenever there is a sign that the estimate is off.
"""

from __future__ import annotations

import threading
from typing import Final

from coordlib.api.base import Node
from coordlib.errors import NoQuorum
from coordlib.operations.request import OpGen, Pause
from coordlib.txn.gtid import GtidMinter
from coordlib.txn.recovery_requests import Recovery, time_gen

__all__ = ["GtidSource"]

SESSION_POLL_SECONDS: Final = 0.02

_TIME_LEFT_RATIO_MIN: Final = 0.9
"""`time_until_gen` asks the cluster again if its estimate leaves less than this fraction of the expected time."""


class GtidSource:
    """
    A thread-safe source of gtids, which also estimates transaction time.

    The generator methods raise `NoQuorum` if the cluster does not respond in time.
    """

    def __init__(self, node: Node, recovery: Recovery) -> None:
        self._node = node
        self._recovery = recovery
        self._lock = threading.RLock()
        self._minter = GtidMinter()
        self._offset_ms = 0  # transaction time minus the local clock, or 0 until the time has been read
        # The cluster refuses to commit a gtid that was minted before its horizon, because it may have forgotten the
        # outcomes of transactions that old. `mint_gen` therefore never uses an earlier time.
        self._horizon_ms = 0
        # The session in which the offset and the horizon were read, or 0 if they have to be read again.
        self._synchronised_session = 0

    def mint_gen(self) -> OpGen[tuple[bytes, int]]:
        """Return a new gtid and the estimated transaction time."""
        session = yield from self.session_gen()
        if self._synchronised_session != session:
            yield from self._synchronise_gen(session)
        now_ms = self.estimate_ms()
        with self._lock:
            return self._minter.mint(max(now_ms, self._horizon_ms), session), now_ms

    def session_gen(self) -> OpGen[int]:
        """Wait until this process has a session, and return the session id, which is used to make gtids unique."""
        driver = self._node.driver
        if (claims := driver.read_only_claims) is not None:  # this process only has a read-only key
            raise claims.denial("a transaction with databases or services")
        if session := driver.view.session_id:
            return session  # the usual case, which needs no deadline
        deadline_ms = self._node.clock() + self._node.request_timeout_ms
        while True:
            if session := self._node.driver.view.session_id:
                return session
            if self._node.clock() >= deadline_ms:
                raise NoQuorum(
                    "this process has no session in the cluster at the moment; nothing was begun. "
                    "Check `coordlib status`"
                )
            yield Pause(SESSION_POLL_SECONDS)

    def time_until_gen(self, session: int, deadline_ms: int, expected_ms: int) -> OpGen[int]:
        """
        Return the milliseconds until `deadline_ms`, which is given in transaction time.

        A process uses this when it receives a request that is part of another process's transaction. `expected_ms` is
        the time that was left when that request was sent.
        """
        if self._synchronised_session != session:
            yield from self._synchronise_gen(session)
        else:
            left_ms = deadline_ms - self.estimate_ms()
            if left_ms < expected_ms * _TIME_LEFT_RATIO_MIN:
                # The estimate may have run ahead, which would make this process reject the request as late.
                yield from self._synchronise_gen(session)
        return deadline_ms - self.estimate_ms()

    def ensure_time_gen(self) -> OpGen[None]:
        """Fetch the transaction time from the cluster, unless a valid estimate already exists."""
        if not self._synchronised_session:
            yield from self._synchronise_gen(self._node.driver.view.session_id)

    def invalidate_time(self) -> None:
        """
        Mark the estimate of transaction time as stale, so that the next transaction fetches the time again.

        A wrong estimate can make the cluster reject transactions that are still within their timeout.
        """
        self._synchronised_session = 0

    def estimate_ms(self) -> int:
        """Return the estimated transaction time, or 0 if it has never been read."""
        if not self._offset_ms:
            return 0
        return self._offset_ms + self._node.clock()

    def _synchronise_gen(self, session: int) -> OpGen[None]:
        clock = yield from time_gen(self._recovery)
        self._horizon_ms = clock.horizon_ms
        # The reply took time to arrive, so the estimate is slightly behind and never ahead.
        self._offset_ms = clock.now_ms - self._node.clock()
        self._synchronised_session = session
