"""UUIDs of version 7: their form, their order, and the effects of clocks and forks."""

from __future__ import annotations

import os
import threading
import uuid
from datetime import UTC, datetime
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.errors import IdOverflow, UsageError
from coordlib.ids import uuid7, uuid7_time
from coordlib.ids.uuid7 import Source
from tests.support.forking import in_child
from tests.support.harnesses.ids import needs_fork, run_in_threads


def counter(value: uuid.UUID) -> int:
    """Time and counter as one number."""
    return (value.int >> 80) << 42 | (value.int >> 64 & 0xFFF) << 30 | (value.int >> 32 & 0x3FFF_FFFF)


def test_the_time_of_the_rfcs_example() -> None:
    """RFC 9562, A.6: 2022-02-22 14:22:22 in a time zone five hours behind UTC."""
    example = uuid.UUID("017F22E2-79B0-7CC3-98C4-DC0C0C07398F")
    assert uuid7_time(example) == datetime(2022, 2, 22, 19, 22, 22, tzinfo=UTC)


def test_a_uuid_has_version_variant_and_time() -> None:
    """With random bits of all ones and all zeros, each bit is in the place that RFC 9562 gives."""
    source = Source(lambda: 1_645_557_742_000_999_999, lambda n: b"\xff" * n)
    value = source()
    # The counter's top bit is zero.
    assert str(value) == "017f22e2-79b0-77ff-bfff-ffffffffffff"
    assert (value.version, value.variant) == (7, uuid.RFC_4122)
    assert uuid7_time(value) == datetime(2022, 2, 22, 19, 22, 22, tzinfo=UTC)
    low = Source(lambda: 1_645_557_742_000_000_000, bytes)()
    assert str(low) == "017f22e2-79b0-7000-8000-000000000000"


def test_uuid7_has_the_current_time() -> None:
    before = datetime.now(UTC).replace(microsecond=0)
    value = uuid7()
    assert value.version == 7
    # The counter carries into the time only after 2**41 UUIDs.
    assert uuid7_time(value) >= before


@given(st.lists(st.integers(-5, 5_000_000_000_000), max_size=60))
def test_uuids_rise_strictly_under_arbitrary_clocks(readings: list[int]) -> None:
    """The clock stands still, steps back, or is before 1970. The time in the UUIDs never goes back."""
    clock = iter(readings)
    source = Source(lambda: next(clock) * 1_000_000)
    values = [source() for _ in readings]
    assert all(a < b for a, b in pairwise(values))
    latest = 0
    for reading, value in zip(readings, values, strict=True):
        latest = max(latest, reading)
        assert value.int >> 80 == latest


def test_a_full_counter_carries_into_the_time() -> None:
    source = Source(lambda: 1_000_000_000, lambda n: b"\xff" * n)
    first = source()
    source._last |= (1 << 42) - 1
    carried = source()
    assert carried > first
    assert (carried.int >> 80, counter(carried) & (1 << 42) - 1) == (1001, 0)


def test_times_beyond_48_bits_are_refused() -> None:
    source = Source(lambda: ((1 << 48) - 1) * 1_000_000)
    assert source().int >> 80 == (1 << 48) - 1
    source._last |= (1 << 42) - 1
    with pytest.raises(IdOverflow):
        source()
    with pytest.raises(UsageError, match="9999"):
        uuid7_time(uuid.UUID(int=(1 << 48) - 1 << 80 | 7 << 76 | 2 << 62))


@pytest.mark.parametrize("value", [uuid.uuid4(), uuid.UUID(int=7 << 76), "017F22E2-79B0-7CC3-98C4-DC0C0C07398F"])
def test_the_time_of_another_uuid_is_refused(value: uuid.UUID) -> None:
    """Another version, another variant, or a text."""
    with pytest.raises(UsageError, match="version 7"):
        uuid7_time(value)


def test_threads_never_get_the_same_counter() -> None:
    """Each thread sees its own UUIDs rise."""
    source = Source(lambda: 1_000_000_000)
    lists = run_in_threads(lambda: [source() for _ in range(150)])
    assert all(a < b for values in lists for a, b in pairwise(values))
    counters = [counter(value) for values in lists for value in values]
    assert len(set(counters)) == len(counters) == 8 * 150


@needs_fork
def test_a_forked_child_starts_with_another_counter() -> None:
    """
    It is above the parent's, and not the parent's next one. It works even if another thread held the lock
    during the fork.
    """
    source = Source(lambda: 1_000_000_000)
    last = source()
    reader, writer = os.pipe()

    def child() -> None:
        os.write(writer, source().bytes)

    holder = threading.Thread(target=source._lock.acquire)
    holder.start()
    holder.join()
    in_child(child)
    of_child = uuid.UUID(bytes=os.read(reader, 16))
    os.close(reader)
    os.close(writer)
    assert of_child > last
    assert counter(of_child) != counter(last) + 1


def test_a_call_that_interrupts_another_one_is_refused() -> None:
    """A signal handler or finalizer in the same thread must not wait forever."""
    caught: list[UsageError] = []

    def clock() -> int:
        if not caught:
            try:
                source()
            except UsageError as error:
                caught.append(error)
        return 1_000_000_000

    source = Source(clock)
    source()
    assert "outside the handler" in str(caught[0])
