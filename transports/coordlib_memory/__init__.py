"""
An in-process transport that needs no sockets, for `coordlib.local()` and for tests.

Endpoints have the form `memory://name`. `MemoryTransport` implements the whole contract of `coordlib.wire.transport`,
including bounded queues, connection events, routes that end, and key checks.
"""

from coordlib_memory.transport import MemoryTransport

__all__ = ["MemoryTransport"]
