"""
What a transaction has read, and the conditions under which those reads are still valid.

Transactions take no locks when they read. Instead, `write_buffer` records each read here, and the cluster checks at the
commit that none of the results has changed. The check for one read is its *condition*. There are three kinds of reads:

* A single key of a map.
* A *scan* of a range of keys.
* A *question*, which here means a query about a counter or a stream.

Queries and conditions are `Part` tuples: the number of a method of the replicated state, followed by its arguments. For
example, `Maps.get_versioned.part(name, key)` is `(Maps.get_versioned.number, name, key)`. The query that reads a key, a
counter or a stream also serves to identify it, and is then called its *subject*.

Names and keys are already encoded as bytes.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections import defaultdict
from typing import Final

from coordlib.api.encoding.codec import EVERYTHING, Span, decode_key
from coordlib.machine.commands import Part
from coordlib.machine.counters import Counters
from coordlib.machine.maps import Maps
from coordlib.machine.streams import Streams, version_query

__all__ = ["ReadSet", "Scan", "describe_read", "is_about_stream", "subject_of_stream_condition"]

Scan = tuple[bytes, Span, int | None]  # the name of a map, a range of keys, and a limit

KEY_LENGTH_SHOWN: Final = 40


def describe_read(subject: Part) -> tuple[str, str]:
    """
    Describe a read for the message of a conflict. `subject` may also be a `Scan`, or the condition of a scan.

    Return one description that omits the key and one that includes it, such as "a key of map 'stock'" and
    "key 'apple' of map 'stock'". They are the same unless a single key was read.
    """
    if isinstance(subject[0], bytes):  # a `Scan` starts with the map's name, and a `Part` with a method's number
        source = f"map {_text(subject[0])!r}"
        return source, source
    number, name, *arguments = subject
    if number == Maps.get_versioned.number:
        key = repr(decode_key(arguments[0]))
        if len(key) > KEY_LENGTH_SHOWN:
            key = f"{key[:KEY_LENGTH_SHOWN]}..."
        return f"a key of map {_text(name)!r}", f"key {key} of map {_text(name)!r}"
    if number == Maps.range_is_at.number:
        kind = "map"
    elif number == Counters.value.number:
        kind = "counter"
    else:
        kind = "stream"
    source = f"{kind} {_text(name)!r}"
    return source, source


def is_about_stream(question: Part) -> bool:
    return question[0] in (Streams.read.number, Streams.receipt.number)


def subject_of_stream_condition(condition: Part) -> Part:
    """Return the read of a stream's version, or of an append's receipt, that `condition` checks."""
    number, stream, *arguments = condition
    return version_query(stream) if number == Streams.is_at.number else Streams.receipt.part(stream, arguments[0])


def _text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")


class _Spans:
    """A set of key ranges, which may overlap. Only their sorted starts and stops are kept, without pairing them."""

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._stops: list[bytes] = []

    def add(self, start: bytes, stop: bytes | None) -> None:
        insort(self._starts, start)
        if stop is not None:
            insort(self._stops, max(start, stop))  # a reversed range is empty, and must not cancel out another range

    def __contains__(self, key: bytes) -> bool:
        """Return True if `key` is in any range, which is so if more ranges have started than stopped by that key."""
        return bisect_right(self._starts, key) > bisect_right(self._stops, key)


class ReadSet:
    """The conditions of one transaction's reads. The set only grows, and `len()` gives the number of reads."""

    def __init__(self) -> None:
        self._scans: dict[Scan, Part] = {}  # the condition of each scan
        self._spans: defaultdict[bytes, _Spans] = defaultdict(_Spans)  # the ranges that scans have covered, by map
        self._keys: dict[tuple[bytes, bytes], int] = {}  # the revision of each (map, key)
        self._questions: dict[Part, Part] = {}  # the condition of each question

    def __len__(self) -> int:
        return len(self._scans) + len(self._keys) + len(self._questions)

    def add_key(self, name: bytes, key: bytes, revision: int) -> None:
        """Add a key that was last changed at `revision`, which is 0 if the key is missing."""
        self._keys[name, key] = revision

    def add_scan(self, scan: Scan, condition: Part) -> None:
        """Add a scan, whose `condition` is a `Maps.range_is_at` for the keys that it has covered."""
        _number, name, _revision, start, stop = condition
        self._scans[scan] = condition
        self._spans[name].add(start, stop)

    def add_question(self, question: Part, condition: Part) -> None:
        self._questions[question] = condition

    def has_whole_map(self, name: bytes) -> bool:
        """Return True if a scan without bounds or a limit has covered the map `name`."""
        return (name, EVERYTHING, None) in self._scans

    def depends_on(self, subject: Part) -> bool:
        """Return True if a change to the key, counter or stream that `subject` identifies may invalidate a read."""
        is_key = subject[0] == Maps.get_versioned.number
        if not is_key:
            return subject in self._questions
        _number, name, key = subject
        return (name, key) in self._keys or key in self._spans.get(name, ())

    def stream_conditions(self) -> dict[Part, Part]:
        return {question: condition for question, condition in self._questions.items() if is_about_stream(question)}

    def conditions(self) -> dict[Part, Part]:
        """Map each read to the check that confirms that its result has not changed."""
        keys = {
            Maps.get_versioned.part(name, key): Maps.key_is_at.part(name, key, revision)
            for (name, key), revision in self._keys.items()
            if not self.has_whole_map(name)  # otherwise the scan's condition covers the key
        }
        return self._scans | keys | self._questions
