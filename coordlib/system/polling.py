"""Waiting for sockets on systems with or without poll(2) and epoll(7), and waking the thread that waits."""

from __future__ import annotations

import functools
import os
import select
import socket
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

POLLIN: Final[int] = getattr(select, "POLLIN", 1)
POLLOUT: Final[int] = getattr(select, "POLLOUT", 4)


def open_poll() -> Any:
    """Return a `select.poll` object, or an emulation if the system has none. Its timeouts are in milliseconds."""
    return select.poll() if hasattr(select, "poll") else _PollBySelect()


def open_selector() -> Any:
    """Return a `select.epoll` object, or an emulation if the system has none. Its timeouts are in seconds."""
    return select.epoll() if hasattr(select, "epoll") else _EpollByPoll()


def is_readable(descriptor: int) -> bool:
    """Return True if a socket has unread data, or its peer has closed it."""
    poller = open_poll()
    poller.register(descriptor, POLLIN)
    return any(events & POLLIN for _, events in poller.poll(0))


class _PollBySelect:
    """
    A minimal emulation of `select.poll` using select(2).

    `poll` reports a ready descriptor with all of its registered events, not just those that occurred.
    """

    def __init__(self) -> None:
        self._events: dict[int, int] = {}  # descriptor -> the mask of events to wait for
        self.register = self._events.__setitem__  # register(descriptor, events)
        self.unregister = self._events.__delitem__  # unregister(descriptor)

    def poll(self, timeout_ms: float | None) -> list[tuple[int, int]]:
        readers = [file for file, events in self._events.items() if events & POLLIN]
        writers = [file for file, events in self._events.items() if events & POLLOUT]
        timeout_seconds = None if timeout_ms is None else timeout_ms / 1000
        readable, writable, broken = select.select(readers, writers, list(self._events), timeout_seconds)
        return [(file, self._events[file]) for file in {*readable, *writable, *broken}]


class _EpollByPoll:
    """A minimal emulation of `select.epoll` using poll(2) or select(2)."""

    def __init__(self) -> None:
        self._poll = open_poll()
        self.register = self._poll.register
        self.unregister = self._poll.unregister

    def poll(self, timeout_seconds: float) -> Any:
        return self._poll.poll(timeout_seconds * 1000)

    def close(self) -> None:
        """Do nothing, because the emulation has no file descriptor to close."""


class Waker:
    """
    An object that lets other threads interrupt a poll. Repeated wake-ups are coalesced into one system call.

    Its file descriptor is readable from `wake` until `clear`. The descriptor is closed only when the object is garbage
    collected, because another thread may call `wake` while the owner is shutting down. If the descriptor were closed by
    then, its number could have been reused, and `wake` would write to an unrelated file.
    """

    def __init__(self) -> None:
        self._is_pending = False  # True from `wake` until `clear`
        self._write: Callable[[], object]
        self._read: Callable[[], object]
        closing = ExitStack()
        if hasattr(os, "eventfd"):
            self.fileno = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            closing.callback(os.close, self.fileno)
            self._write = functools.partial(os.eventfd_write, self.fileno, 1)
            self._read = functools.partial(os.read, self.fileno, 8)  # reading the 8-byte counter resets it
        else:  # use sockets instead of a pipe, because Windows can wait only for sockets
            reader, writer = socket.socketpair()
            closing.enter_context(reader)
            closing.enter_context(writer)
            for end in (reader, writer):
                end.setblocking(False)
            self.fileno = reader.fileno()
            self._write = functools.partial(writer.send, b"\1")
            self._read = functools.partial(reader.recv, 64)  # racing threads may have written several bytes
        finalizer = weakref.finalize(self, closing.close)
        finalizer.atexit = False  # other threads may still call `wake` while the interpreter exits

    def wake(self) -> None:
        """Wake the polling thread by making the descriptor readable. This may be called from any thread."""
        # Two threads may both see False. An extra write does no harm.
        if not self._is_pending:
            self._is_pending = True
            self._write()

    def clear(self) -> None:
        """
        Consume pending wake-ups, so that the descriptor is no longer readable.

        Only the polling thread may call this, and it must check for queued work afterwards.
        """
        # Reset the flag after the read. Otherwise the read could consume a new wake-up and leave the flag set, so that
        # no later `wake` would write. In this order, a `wake` just before the reset writes nothing. That is safe,
        # because its caller has already queued its work, and the polling thread is about to check the queue.
        try:
            self._read()
        except BlockingIOError:
            pass
        self._is_pending = False
