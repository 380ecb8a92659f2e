"""Several pieces of I/O share one thread, and can be interrupted."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from coordlib.ops import polling
from coordlib.ops.polling import READABLE, WRITABLE, Polled, Wait, poll, poll_all

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    left, right = socket.socketpair()
    for end in (left, right):
        end.setblocking(False)
    with left, right:
        yield left, right


@pytest.fixture(params=["poll", "select"])
def how(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test with `poll` and with `select`."""
    if request.param == "select":
        monkeypatch.delattr(select, "poll")


def receive(end: socket.socket) -> Polled[bytes]:
    yield Wait(end.fileno(), READABLE)
    return end.recv(100)


def send(end: socket.socket, data: bytes) -> Polled[None]:
    yield Wait(end.fileno(), WRITABLE)
    end.send(data)


@pytest.mark.usefixtures("how")
def test_generators_continue_when_their_files_are_ready(pair: Pair) -> None:
    """The generators wait for each other, so they would never end one after the other."""
    left, right = pair

    def answer() -> Polled[bytes]:
        question = yield from receive(right)
        yield from send(right, question.upper())
        return question

    def ask() -> Polled[bytes]:
        yield from send(left, b"a")
        return (yield from receive(left))

    assert poll_all([answer(), ask()]) == [(b"a", None), (b"A", None)]
    assert poll_all([]) == []


def test_each_generator_has_its_own_outcome(pair: Pair) -> None:
    """A generator that raises does not end the others."""
    left, right = pair

    def refuse() -> Polled[None]:
        raise ValueError("at once")
        yield

    def fail() -> Polled[None]:
        yield from receive(right)
        raise ValueError("later")

    outcomes = poll_all([refuse(), fail(), send(left, b"a")])
    assert [repr(error) for _, error in outcomes] == ["ValueError('at once')", "ValueError('later')", "None"]
    with pytest.raises(ValueError, match="at once"):
        poll(refuse())
    assert poll(send(left, b"b")) is None


def test_a_broken_file_counts_as_ready(pair: Pair) -> None:
    """The generator of a broken file continues, and gets the error when it uses the file."""
    left, right = pair
    right.close()
    assert poll(receive(left)) == b""


def interrupted(monkeypatch: pytest.MonkeyPatch, times: int) -> None:
    """Raise KeyboardInterrupt in the given number of next waits."""
    ready, left = polling._ready, [times]

    def replaced(waits: Any, until: float | None) -> list[int]:
        if left[0]:
            left[0] -= 1
            raise KeyboardInterrupt
        return ready(waits, until)

    monkeypatch.setattr(polling, "_ready", replaced)


def test_an_interrupt_is_raised_when_all_have_ended(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """
    The interrupt is thrown into each generator, which may go on until its connection is in a known state.
    """
    left, right = pair
    seen: list[Any] = []

    def careful() -> Polled[None]:
        try:
            yield Wait(right.fileno(), READABLE)
        except KeyboardInterrupt:
            left.send(b"end")
            seen.append((yield from receive(right)))

    interrupted(monkeypatch, 1)
    with pytest.raises(KeyboardInterrupt):
        poll_all([careful(), receive(right)])
    assert seen == [b"end"]


def test_a_generator_that_does_not_end_is_interrupted_again(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second interrupt comes from the user or after `INTERRUPTED_SECONDS`."""
    _, right = pair
    seen: list[str] = []

    def stubborn() -> Polled[None]:
        for time in ("first", "second"):
            try:
                yield Wait(right.fileno(), READABLE)
            except KeyboardInterrupt:
                seen.append(time)

    interrupted(monkeypatch, 2)
    with pytest.raises(KeyboardInterrupt):
        poll(stubborn())
    assert seen == ["first", "second"]
    interrupted(monkeypatch, 1)
    monkeypatch.setattr(polling, "INTERRUPTED_SECONDS", 0.0)
    with pytest.raises(KeyboardInterrupt):
        poll(stubborn())
    assert seen == ["first", "second"] * 2


def test_an_interrupt_of_a_running_generator_ends_it(pair: Pair) -> None:
    """An interrupt that one generator raises is raised to the caller when the others have ended."""
    left, right = pair
    seen: list[bytes] = []

    def runs() -> Polled[None]:
        left.send(b"a")
        raise KeyboardInterrupt
        yield

    def waits() -> Polled[None]:
        seen.append((yield from receive(right)))

    with pytest.raises(KeyboardInterrupt):
        poll_all([runs(), waits()])
    assert seen == [b"a"]
