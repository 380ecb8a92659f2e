"""
Noticing that a run of a `@transactional` function has consumed one of its arguments.

A retry gets the same arguments. If one of them is a generator or a file that the first run has read, the retry would
find it empty, do nothing, and commit. So the conflict is raised instead, unless the argument is provably untouched.

Apart from the arguments themselves, this examines lists of iterators, and the files of the request that a view serves.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from functools import lru_cache
from io import IOBase

from coordlib.frameworks import iterator_attributes, upload_finders

__all__ = ["IteratorArguments"]


class IteratorArguments:
    """The iterators among the arguments of one call. This is true if there are any."""

    def __init__(self, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        self._consumed = ""
        self._starts: list[tuple[str, object, object]] = []  # the description, the iterator and its initial position
        for key, value in (*enumerate(args, 1), *kwargs.items()):
            for iterator in _iterators_in(value):
                self._starts.append((f"argument {key!r} ({type(value).__name__})", iterator, _position_of(iterator)))
        self._arguments = (*args, *kwargs.values())
        self._upload_starts = {id(file): _position_of(file) for file in self._find_uploads()}

    def __bool__(self) -> bool:
        return bool(self._starts or self._upload_starts)

    def find_consumed(self) -> str:
        """Return a description of an argument that may have been consumed, or "". Once found, it stays consumed."""
        # The function may have parsed the request itself, and its files then began at position 0.
        files = self._find_uploads()
        uploads = [("request's uploaded file", file, self._upload_starts.get(id(file), 0)) for file in files]
        for description, iterator, start in self._starts + uploads:
            if not self._consumed and (start is None or _position_of(iterator) != start):
                self._consumed = description
        return self._consumed

    def _find_uploads(self) -> list[object]:
        fields = [field for find in upload_finders for field in find(self._arguments)]
        return [iterator for iterator in map(_iterator_in, fields) if iterator is not None]


def _iterators_in(value: object) -> list[object]:
    """Return the iterators that `value` stands for. A list is only searched if its first item is one."""
    items: Sequence[object] = value if type(value) is list or type(value) is tuple else [value]
    if not items or _iterator_in(items[0]) is None:
        return []
    return [iterator for iterator in map(_iterator_in, items) if iterator is not None]


def _iterator_in(value: object) -> object | None:
    """Return the iterator that `value` is or stands for, if any."""
    # Only the class is examined, because looking up an attribute of a proxy or a lazy object runs arbitrary code.
    cls: type = type(value)
    is_iterator, attribute = _classify(cls)
    if attribute:
        return _iterator_in(vars(value).get(attribute))
    return value if is_iterator and not _is_output(value) else None


@lru_cache(maxsize=1024)
def _classify(cls: type) -> tuple[bool, str | None]:
    """Return whether instances of `cls` are iterators, and the attribute in which they hold one, if any."""
    for base in cls.__mro__:
        name = f"{base.__module__}.{base.__qualname__}"
        if name in iterator_attributes:
            return False, iterator_attributes[name]
    return issubclass(cls, Iterator | AsyncIterator), None


def _is_output(iterator: object) -> bool:
    """Return True for a file from which nothing can be read, such as a log."""
    return isinstance(iterator, IOBase) and not iterator.closed and not iterator.readable()


def _position_of(iterator: object) -> object | None:
    """Return a value that changes when `iterator` is consumed, or None if there is no such value."""
    if inspect.isgenerator(iterator):
        state = inspect.getgeneratorstate(iterator)
        return state if state in (inspect.GEN_CREATED, inspect.GEN_CLOSED) else None
    if not isinstance(iterator, IOBase):
        return None
    try:
        return "closed" if iterator.closed else iterator.tell()
    except OSError:  # it is a pipe, or a text file in the middle of a loop
        return None
