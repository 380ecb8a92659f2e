"""Run several pieces of I/O at once on one thread. Each is a generator that yields the file it waits for.

A thread for each would be slower than most databases: switching threads takes long while the interpreter's lock is busy.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from time import monotonic
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, cast

from coordlib import system

__all__ = ["READABLE", "WRITABLE", "Polled", "Wait", "poll", "poll_all"]

T = TypeVar("T")
READABLE: Final = system.POLLIN
WRITABLE: Final = system.POLLOUT

INTERRUPTED_SECONDS: Final = 5.0
"""How long interrupted generators may take to end. Then they are interrupted again."""


class Wait(NamedTuple):
    """Wait until a file is ready for these events, or broken."""

    file: int
    events: int  # READABLE, WRITABLE or both


Polled: TypeAlias = Generator[Wait, None, T]
"""
A generator that never blocks. An interrupt of the thread (Ctrl-C) is thrown into it. It may then still yield, to bring
its connection into a known state. At the second interrupt it must end.
"""


class _Ended(NamedTuple):
    value: Any
    error: Exception | None


def poll(polled: Polled[T]) -> T:
    """Run one. Returns its result, or raises its error."""
    run = _Run([polled])
    try:
        run.waits[0] = next(polled)
    except StopIteration as stop:  # it had nothing to wait for
        return cast(T, stop.value)
    ((value, error),) = run.to_the_end()
    if error is not None:
        raise error
    return cast(T, value)


def poll_all(several: Iterable[Polled[Any]]) -> list[tuple[Any, Exception | None]]:
    """
    Run several at once. Returns the result and the error of each, in the order given, when all have ended.

    Raises:
        BaseException: What interrupted this thread, after all have ended.
    """
    run = _Run(list(several))
    for place in range(len(run.several)):
        run.go_on(place)
    return run.to_the_end()


class _Run:
    def __init__(self, several: list[Polled[Any]]) -> None:
        self.several = several
        self.waits: dict[int, Wait] = {}
        self.ended: list[_Ended] = [_Ended(None, None)] * len(several)
        self.interrupted: BaseException | None = None
        self.until: float | None = None

    def to_the_end(self) -> list[tuple[Any, Exception | None]]:
        while self.waits:
            try:
                ready = _ready(self.waits, self.until)
            except BaseException as error:
                self.interrupt(error)
                continue
            if not ready and self.interrupted is not None:
                self.interrupt(self.interrupted)  # INTERRUPTED_SECONDS are over
            for place in ready:
                self.go_on(place)
        if self.interrupted is not None:
            raise self.interrupted
        return list(self.ended)

    def go_on(self, place: int, error: BaseException | None = None) -> None:
        polled = self.several[place]
        try:
            self.waits[place] = next(polled) if error is None else polled.throw(error)
            return
        except StopIteration as stop:
            self.ended[place] = _Ended(stop.value, None)
        except Exception as failure:
            self.ended[place] = _Ended(None, failure)
        except BaseException as failure:
            # The interrupt came while it ran, or was thrown into it.
            if self.interrupted is None:
                self.interrupted = failure
                self.until = monotonic() + INTERRUPTED_SECONDS
        self.waits.pop(place, None)

    def interrupt(self, error: BaseException) -> None:
        self.interrupted = error
        self.until = monotonic() + INTERRUPTED_SECONDS
        for place in list(self.waits):
            self.go_on(place, error)


def _ready(waits: dict[int, Wait], until: float | None) -> list[int]:
    """The places whose files are ready. Empty if none is until then."""
    poller = system.open_poll()
    for one in waits.values():
        poller.register(one.file, one.events)
    found = dict(poller.poll(None if until is None else max(0.0, until - monotonic()) * 1000))
    return [place for place, one in waits.items() if one.file in found]
