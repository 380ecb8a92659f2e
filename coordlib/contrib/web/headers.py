"""The two HTTP headers through which a caller and a callee share a transaction, and their special values."""

from __future__ import annotations

from typing import Final

__all__ = ["ENVIRON_KEY", "HEADER", "JOINED_PREFIX", "REJECTED_VOTE", "VOTE_HEADER"]

HEADER: Final = "Coordlib-Transaction"
VOTE_HEADER: Final = "Coordlib-Vote"
ENVIRON_KEY: Final = "HTTP_COORDLIB_TRANSACTION"  # the name of `HEADER` in a WSGI environ

REJECTED_VOTE: Final = "rejected"
"""What a callee sends in place of a vote if it cannot verify the header. It only affects the caller's error message."""

JOINED_PREFIX: Final = "joined "
"""
The prefix that the middleware puts on the transaction header before the application sees it.

Handlers often copy their request's headers to another service. If that service joined, its vote would never reach the
caller, and its work would be rolled back even though the transaction commits. The prefix makes it refuse the request
instead.
"""
