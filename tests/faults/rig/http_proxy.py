"""An HTTP proxy that injects faults. It can drop a response, duplicate a request, or delay a request or response."""

from __future__ import annotations

import asyncio
import random
import re
from collections import deque
from contextlib import suppress
from typing import Final

__all__ = ["HTTPProxy"]

DELAY_SECONDS: Final = (0.5, 7.0)  # the longer delays exceed the transaction timeout


class HTTPProxy:
    """
    Forwards each request to a local port over a new connection.

    Attributes:
        due: A queue of faults to inject ("lose", "double" or "delay"). Each request consumes one fault.
    """

    def __init__(self, port: int, rng: random.Random) -> None:
        self.due: deque[str] = deque()
        self._port = port
        self._rng = rng
        self._tasks: set[object] = set()  # the event loop keeps only weak references

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one client connection. This is the callback for `asyncio.start_server`."""
        self._tasks.add(asyncio.current_task())
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            head = await reader.readuntil(b"\r\n\r\n")
            size = re.search(rb"(?i)content-length: (\d+)", head)
            body = await reader.readexactly(int(size[1]) if size else 0)
            request = head.replace(b"keep-alive", b"close") + body
            match self.due.popleft() if self.due else None:
                case "lose":
                    await self._exchange(request)
                case "double":
                    await self._double(request, writer)
                case "delay":
                    before, after = self._rng.sample([0, self._rng.uniform(*DELAY_SECONDS)], 2)
                    await asyncio.sleep(before)
                    writer.write(await asyncio.sleep(after, await self._exchange(request)))
                case None:
                    writer.write(await self._exchange(request))
        writer.close()
        self._tasks.remove(asyncio.current_task())

    async def _double(self, request: bytes, writer: asyncio.StreamWriter) -> None:
        """
        Send a request to the server twice, and forward whichever response arrives first.

        The duplicate is sent either immediately or after a random delay.
        """

        async def deliver(pause_seconds: float) -> None:
            await asyncio.sleep(pause_seconds)
            response = await self._exchange(request)
            if not writer.is_closing():
                writer.write(response)
                writer.close()

        pause_seconds = self._rng.choice((0, self._rng.uniform(*DELAY_SECONDS)))
        await asyncio.gather(deliver(0), deliver(pause_seconds), return_exceptions=True)

    async def _exchange(self, request: bytes) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            writer.write(request)
            return await reader.read()
        finally:
            writer.close()
